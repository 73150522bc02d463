"""DSSUsers: their Secrets, rotation, revocation and namespaces, and the generated tokens."""

import json
import random

import pytest
from msgspec.structs import replace

from dss.server.config.scopes import Rule
from dss.server.config.tokens import parse_tokens
from dss_operator.changes.tokens import Capacity
from dss_operator.plan.plan import decoded_secret
from helpers.in_process.operator.changes import scenario
from helpers.in_process.operator.reconciler import NS
from helpers.in_process.operator.resources import resources_lab

USERS = "dssusers"
TEAM = {"namespaces": [{"name": "team", "prefixes": ["team/"]}]}


def scope(*prefixes):
    return [{"actions": ["queue.*"], "prefixes": list(prefixes)}]


def entries(lab):
    tokens, faults = parse_tokens(lab.nodes.mounted)
    assert faults == []
    return [token for token in tokens if token.name.startswith("user.")]


async def with_user(**spec):
    lab = await resources_lab()
    lab.declare(USERS, "shop", **spec)
    await lab.steps()
    assert lab.ready(USERS, "shop").reason == "AsDeclared"
    return lab


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_user__gets_a_scoped_token_and_loses_it_when_deleted():
    lab = await with_user(allow=scope("shop/"))
    token = lab.token("shop")
    assert [each.allow for each in entries(lab)] == [(Rule(("queue.*",), ("shop/",)),)]
    assert token not in json.dumps([lab.api.events, lab.api.get(USERS, "shop")])
    lab.api.forget_calls()
    lab.process()
    await lab.steps(every_s=40)
    assert lab.api.writes == []
    lab.api.remove(USERS, "shop")
    lab.declare(USERS, "shop")
    await lab.steps(2)
    assert not lab.nodes.accepts(token)
    assert (lab.api.evictions, lab.event_messages("Repaired")) == ([], [])


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("restarts", [True, False])
@scenario
async def test_rotation__keeps_the_old_token_while_a_pod_has_it(restarts):
    lab = await with_user(rotation={"restartWorkloads": restarts})
    old = lab.start_pod("web", "shop", "Deployment")
    lab.rotate("shop")
    await lab.steps(6, every_s=400)
    assert lab.start_pod("new", "shop") != old
    assert bool(lab.api.get("deployments", "web")["spec"]) == restarts
    assert "replaced: web. The previous token stays valid" in lab.ready(USERS, "shop").message
    assert lab.nodes.accepts(old)
    lab.api.remove("pods", "web")
    await lab.steps(2)
    assert (lab.nodes.accepts(old), lab.ready(USERS, "shop").reason) == (False, "AsDeclared")


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_rotation__lasts_for_the_overlap_and_zero_ends_it_despite_pods():
    lab = await with_user()
    first = lab.token("shop")
    lab.rotate("shop")
    await lab.steps(6, every_s=60)
    assert (lab.nodes.accepts(first), lab.ready(USERS, "shop").reason) == (True, "Rotating")
    second = lab.start_pod("job", "shop")
    lab.change(USERS, "shop", rotation={"overlapSeconds": 0})
    lab.rotate("shop")
    await lab.steps()
    assert [*map(lab.nodes.accepts, (first, second, lab.token("shop")))] == [False, False, True]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
@scenario
async def test_any_rotations_crashes_and_api_errors__no_token_in_use_is_ever_refused(seed):
    rng, lab, pods = random.Random(seed), await with_user(rotation={"overlapSeconds": 1}), {}
    load = lab.nodes.work
    for step in range(60):
        if rng.random() < 0.3:
            lab.rotate("shop")
        if rng.random() < 0.3:
            pods[f"app{step}"] = lab.start_pod(f"app{step}", "shop")
        if pods and rng.random() < 0.3:
            lab.api.remove("pods", name := rng.choice(list(pods)))
            del pods[name]
        if rng.random() < 0.2:
            lab.api.kill_at = 2 * len(lab.api.calls) + rng.randint(1, 16)
        fault = rng.choice([None] * 6 + [403, 404, 500, "lost"])
        lab.api.fault_by = lambda c, f=fault: (
            f if c.plural == USERS or (f == "lost" and c.name == "shop") else None
        )
        lab.nodes.work = rng.choice([load, load, lambda: None])  # the kubelets may lag
        await lab.steps(1)
        assert all(map(lab.nodes.accepts, [lab.token("shop"), *pods.values()])), step
    lab.api.kill_at, lab.api.fault_by, lab.nodes.work = 0, lambda call: None, load
    for name in pods:
        lab.api.remove("pods", name)
    await lab.steps(8, every_s=40)
    assert (len(entries(lab)), lab.ready(USERS, "shop").reason) == (1, "AsDeclared")


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_secret_deleted__is_a_rotation():
    lab = await with_user()
    old = lab.start_pod("web", "shop", "DaemonSet")
    lab.api.remove("secrets", "shop")
    for _ in range(4):
        await lab.steps(1, every_s=700)
        assert lab.nodes.accepts(old)
    assert lab.token("shop") != old
    assert lab.api.get("daemonsets", "web")["spec"]


@scenario
async def test_tls_turned_on__the_secret_follows_and_the_workload_restarts():
    lab = await with_user()
    token, view = lab.start_pod("web", "shop", "Deployment"), lab.cluster.view
    lab.cluster.view = replace(view, ref=replace(view.ref, https=True), ca_bundle="PEM")
    await lab.poll()
    values = decoded_secret(lab.api.get("secrets", "shop"))
    assert values.pop("DSS_ENDPOINTS").startswith("https://demo-lock.ns.svc:8000,")
    assert values == {"DSS_TOKEN": token, "DSS_CA_PEM": "PEM"}
    assert lab.api.get("deployments", "web")["spec"]


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_secret_of_another_owner__is_never_written():
    lab = await with_user()
    lab.api.add("secrets", {"metadata": {"name": "database", "namespace": NS}})
    lab.want(auth={"tokenSecrets": [{"name": "admins", "role": "admin"}]})
    await lab.steps(1)
    names = ("database", "shop", "demo-tokens", "demo-ca-key", "admins")
    for name in names:
        lab.declare(USERS, f"for-{name}", secretName=name)
    await lab.steps()
    assert {lab.ready(USERS, f"for-{name}").reason for name in names} == {"Conflict"}
    assert len(entries(lab)) == 1


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_other_namespace__gets_no_more_than_the_cluster_admits():
    lab = await resources_lab(auth=TEAM)
    lab.declare(USERS, "app", "team")
    lab.declare(USERS, "app", "stranger", allow=scope("team/"))
    await lab.steps()
    assert "stranger is not admitted" in lab.ready(USERS, "app", "stranger").message
    (granted,) = entries(lab)
    assert (granted.role, granted.allow) == ("client", (Rule(("*",), ("team/",)),))
    for role, prefix in (("admin", "team/"), ("client", "team"), ("viewer", "")):
        lab.change(USERS, "app", "team", role=role, allow=scope("team/a", prefix))
        await lab.steps(2)
        assert (lab.ready(USERS, "app", "team").reason, entries(lab)) == ("Forbidden", [granted])
    lab.want(auth={})
    await lab.steps(3)
    assert entries(lab) == []


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_namespace_narrowed_during_an_overlap__both_tokens_stay_with_the_smaller_scope():
    lab = await resources_lab(auth=TEAM)
    lab.declare(USERS, "app", "team")
    await lab.steps()
    lab.api.remove("secrets", "app", "team")
    await lab.steps(6)
    lab.want(auth={"namespaces": [{"name": "team", "prefixes": ["team/a/"]}]})
    await lab.steps(3)
    assert [each.allow[0].prefixes for each in entries(lab)] == [("team/a/",)] * 2


@scenario
async def test_one_users_secret_keeps_failing__the_others_are_served():
    lab = await resources_lab()
    lab.api.fault_by = lambda call: 500 if call.name == "broken" else None
    for name in ("broken", "shop"):
        lab.declare(USERS, name)
    await lab.steps()
    assert lab.nodes.accepts(lab.token("shop"))


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("status", "is_kept"), [(403, True), (503, True), (404, False)])
@scenario
async def test_lists_fail__the_cluster_is_managed_and_only_a_deleted_crd_revokes(status, is_kept):
    lab = await with_user()
    lab.api.fault_by = lambda call: status if call.plural in (USERS, "dssqueues") else None
    lab.api.remove("services", "demo-lock")
    lab.process()
    await lab.steps()
    assert (lab.api.has("services", "demo-lock"), len(entries(lab))) == (True, 1)
    await lab.steps(every_s=60)
    assert bool(entries(lab)) == is_kept


@pytest.mark.slow
@scenario
async def test_a_hundred_users__rotate_at_once():
    lab, names = await resources_lab(), [f"app{at}" for at in range(100)]
    lab.declare(USERS, "veteran")
    await lab.steps()
    for name in names:
        lab.declare(USERS, name, allow=scope(f"{name}/"))
    await lab.steps()
    reasons = [lab.ready(USERS, name).reason for name in ("veteran", *names)]
    assert sorted(reasons) == ["AsDeclared"] * 101
    for name in names:
        lab.rotate(name)
    await lab.steps()
    lab.strand("cache-1")
    lab.process()
    await lab.steps(3)
    assert len(entries(lab)) == 201
    assert lab.nodes.accepts(lab.token("veteran"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["admin", "operator"])
@pytest.mark.parametrize("crash_after", range(4))
@scenario
async def test_generated_token_rotated__the_secret_always_works_and_the_old_one_ends(
    name, crash_after
):
    lab = await resources_lab()

    def generated():
        values = decoded_secret(lab.api.get("secrets", "demo-tokens"))
        return values[name], values["client"]

    for request in ("1", "2"):
        old, other = generated()
        seen = {old}
        annotations = {f"dss.io/rotate-{name}-token": request}
        lab.set_metadata("dssclusters", "demo", annotations=annotations)
        for step in range(5):
            await lab.steps(1)
            seen.add(generated()[0])
            assert all(map(lab.nodes.accepts, seen))
            if step == crash_after:
                lab.process()
        await lab.steps(2, every_s=600)
        assert (len(seen), generated()[1], lab.nodes.accepts(old)) == (2, other, False)
        assert len(json.loads(lab.nodes.mounted)) == 4
    assert (lab.api.evictions, lab.event_messages("Repaired")) == ([], [])


@scenario
async def test_write_of_a_rotated_admin_token_fails__the_rotation_is_not_recorded():
    lab = await resources_lab()
    old = lab.api.get("secrets", "demo-tokens")["data"]["admin"]
    lab.set_metadata("dssclusters", "demo", annotations={"dss.io/rotate-admin-token": "1"})
    await lab.steps(1)
    lab.nodes.work()
    lab.api.fault_by = lambda call: 500 if repr(call) == "patch secrets/demo-tokens" else None
    await lab.reconcile()
    lab.api.fault_by, lab.nodes.silent = lambda call: None, {"cache-1"}
    await lab.reconcile()
    lab.nodes.silent = set()
    await lab.steps()
    assert lab.api.get("secrets", "demo-tokens")["data"]["admin"] != old


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_leaked_token__is_revoked_before_its_successor_works_even_if_the_spec_is_refused():
    lab = await with_user()
    leaked = lab.token("shop")
    lab.change(USERS, "shop", allow=[], rotation={"overlapSeconds": 0})
    lab.rotate("shop")
    await lab.steps(2)
    assert not lab.nodes.accepts(leaked)
    await lab.steps(5)
    assert lab.nodes.accepts(lab.token("shop"))
    assert lab.ready(USERS, "shop").reason == "Refused"


@pytest.mark.slow
@scenario
async def test_wider_scopes_do_not_fit__their_tokens_keep_the_previous_ones(monkeypatch):
    monkeypatch.setattr("dss_operator.changes.tokens.CAPACITY", Capacity(96, 63 * 1024))
    lab, names = await resources_lab(), [f"app{at}" for at in range(12)]
    for name in names:
        lab.declare(USERS, name, allow=scope("a/"))
    await lab.steps()
    for name in names:
        lab.change(USERS, name, allow=scope("a/", *(f"{at:0200}" for at in range(31))))
    await lab.steps()
    assert {lab.ready(USERS, name).reason for name in names} == {"AsDeclared", "Refused"}
    assert all(lab.nodes.accepts(lab.token(name)) for name in names)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("denied", "is_kept"), [({"team"}, False), ({"ns", "team"}, True)])
@scenario
async def test_role_deleted_with_an_admitted_namespace__its_tokens_are_revoked(denied, is_kept):
    lab = await resources_lab(auth={"namespaces": [{"name": "team", "prefixes": ["team/"]}]})
    lab.restart_with(watch_namespaces=("ns", "team"))
    lab.declare(USERS, "shop", "team")
    await lab.steps(5)
    token = lab.token("shop", "team")
    lab.api.fault_by = lambda call: (
        403 if call.plural == USERS and call.query["namespace"] in denied else None
    )
    await lab.steps(3, every_s=60)
    assert lab.nodes.accepts(token)
    await lab.steps(every_s=100)
    assert lab.nodes.accepts(token) == is_kept
    lab.api.fault_by = lambda call: None
    await lab.steps()
    assert lab.nodes.accepts(token)
