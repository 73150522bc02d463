"""Upgrades, scaling, volume expansion and token rotation, including operator crashes."""

import json
import subprocess
import sys

import pytest

import dss
from dss.base.levels import FEATURE_LEVEL
from dss.deploy.kube.redis import get_maxmemory
from dss.deploy.kube.trial import PROGRAM
from dss.server.config.tokens import parse_tokens
from dss_operator.changes.tokens import SECRET_TOKENS_MAX, Capacity
from dss_operator.plan.plan import decoded_secret, encoded_secret
from helpers.in_process.operator.changes import (
    BROKEN,
    NEW,
    OLD,
    TOO_NEW,
    UNSUPPORTED,
    ChangesLab,
    scenario,
    serving,
)
from helpers.in_process.operator.reconciler import NS

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

CLAIMS = "persistentvolumeclaims"
killed = pytest.mark.parametrize("writes", [0, 1, 2], ids=["alive", "dies-at-1", "dies-at-2"])


async def mortal(writes, **spec):
    lab = await serving(**spec)
    if writes:
        lab.die_after(writes)
    return lab


def members(lab):
    return [member for role in ("lock", "queue", "cache") for member in lab.status[role]["members"]]


def restarted(lab):
    return [pod.removeprefix("demo-") for pod, _ in lab.api.evictions]


# --- upgrades ---


@killed
@scenario
async def test_upgrade__locks_then_queues_then_cache_and_leaders_last(writes):
    lab = await mortal(writes)
    lab.want(image=NEW, featureLevelMax=7)
    await lab.converge()
    assert (
        " ".join(restarted(lab)) == "lock-3 lock-2 lock-1 queue-3 queue-2 queue-1 cache-2 cache-1"
    )
    assert {(m["image"], m["version"]) for m in members(lab)} == {(NEW, "0.5.0")}
    env = lab.api.get("pods", "demo-cache-1")["spec"]["containers"][0]["env"]
    assert {"name": "FEATURE_LEVEL_MAX", "value": "7"} in env
    assert not lab.api.has("pods", "demo-trial")
    assert (lab.kills > 8) == bool(writes)


@scenario
async def test_upgrade__halts_at_the_first_failing_pod_and_can_be_reverted():
    lab = await serving()
    lab.want(image=BROKEN)
    await lab.run_rounds(12, every_s=100)
    lab.api.remove("pods", "demo-queue-1")
    await lab.run_rounds(2)
    assert [m["id"] for m in members(lab) if m["image"] != OLD] == ["lock-3"]
    assert "demo-lock-3: cannot read its log" in lab.message("Progressing")
    assert lab.status["observedGeneration"] == 1
    lab.want(image=OLD)
    await lab.converge()
    assert restarted(lab) == ["lock-3", "lock-3"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"image": TOO_NEW}, "do not skip a minor release"),
        ({"image": UNSUPPORTED}, "this operator needs 0.4.0 or later"),
        ({"featureLevelMax": 8}, "less than spec.featureLevelMax"),
        ({"image": "nginx"}, "not a DSS node image (StartError"),
    ],
)
@scenario
async def test_upgrade__refused_before_a_pod_is_touched(change, expected):
    lab = await serving()
    before = lab.state(), lab.uids("pods")
    lab.want(**change)
    await lab.run_rounds(4)
    assert lab.condition("Progressing") == ("False", "NotSupported")
    assert expected in lab.message("Progressing")
    assert (lab.state(), lab.status["observedGeneration"]) == (before[0], 1)
    lab.want(image=OLD, featureLevelMax=0)
    await lab.converge()
    assert (lab.state(), lab.uids("pods")) == before


@scenario
async def test_upgrade_of_five__stays_halted_under_the_next_operator():
    lab = await serving(lock={"replicas": 5})
    lab.want(image=BROKEN)
    await lab.run_rounds(5)
    lab.process()
    await lab.run_rounds(4, every_s=400)
    assert restarted(lab) == ["lock-5"]


async def upgraded_until(member):
    lab = await serving()
    lab.want(image=NEW)
    for _ in range(40):
        await lab.run_rounds(1)
        if member in restarted(lab):
            return lab
    raise AssertionError(lab.progress_messages)


@scenario
async def test_image_reverted_midway__no_further_pod_gets_the_new_one():
    lab = await upgraded_until("queue-3")
    lab.want(image=OLD)
    await lab.converge()
    assert restarted(lab)[4:] == ["lock-3", "lock-2", "lock-1", "queue-3"]


@scenario
async def test_last_pod_does_not_come_up__the_upgrade_is_not_reported_complete():
    lab = await upgraded_until("cache-1")
    lab.nodes.silent = {"cache-1"}
    lab.process()
    await lab.run_rounds(4, every_s=100)
    assert lab.status["observedGeneration"] == 1


@pytest.mark.parametrize("change", [{"image": OLD}, {"featureLevelMax": 7}])
@scenario
async def test_all_nodes_down__a_level_below_that_of_the_data_is_still_refused(change):
    lab = ChangesLab(image=NEW)
    lab.nodes.data_level = 8
    await lab.converge()
    lab.nodes.silent = {member["id"] for member in members(lab)}
    lab.want(**change)
    await lab.run_rounds(4)
    assert "the level cannot be lowered" in lab.message("Progressing")


def test_trial__reports_this_release(tmp_path):
    subprocess.run([sys.executable, "-c", PROGRAM, tmp_path / "expected"], check=True)
    expected = json.loads((tmp_path / "expected").read_text())
    assert expected == {"version": dss.__version__, "level": FEATURE_LEVEL}


@scenario
async def test_redis_image__applied_and_kept_when_unset():
    lab = await serving()
    for image in ("redis:9", ""):
        lab.want(redis={"image": image})
        await lab.converge()
        assert (restarted(lab), lab.nodes.image("redis-1")) == (["redis-1"], "redis:9")


@scenario
async def test_paused__nothing_begins():
    lab = await serving()
    lab.api.forget_calls()
    lab.want(paused=True, image=NEW, queue={"replicas": 4, "storage": {"size": "9Gi"}})
    await lab.run_rounds(3)
    assert {call.sub for call in lab.api.writes} == {"status"}
    assert lab.status["observedGeneration"] == 1


# --- scaling ---


@killed
@scenario
async def test_scale__up_and_down_and_no_node_restarts(writes):
    lab = await mortal(writes)
    before = lab.uids("pods")
    lab.want(lock={"replicas": 5}, queue={"replicas": 4}, cache={"replicas": 3})
    await lab.converge()
    assert sorted(lab.nodes.changes) == ["+lock-4", "+lock-5", "+queue-4"]
    assert lab.nodes.copies == lab.nodes.table
    assert [member["caughtUp"] for member in members(lab)] == [True] * 12
    lab.want(lock={"replicas": 3}, queue={"replicas": 3}, cache={"replicas": 2})
    await lab.converge()
    assert sorted(lab.nodes.changes[3:]) == ["-lock-4", "-lock-5", "-queue-4"]
    assert lab.uids("pods") == before
    assert any("kept: data-demo-queue-4" in message for message in lab.event_messages("Scaled"))
    assert lab.event_messages("MembersNotReady") == lab.event_messages("DiskLost") == []
    assert (lab.kills > 8) == bool(writes)


@scenario
async def test_scale__one_lock_node_to_three_and_back_is_ready_all_along():
    lab = await serving(lock={"replicas": 1})
    for count in (3, 1):
        lab.want(lock={"replicas": count})
        await lab.converge()
        assert len(lab.nodes.locks) == count
    assert restarted(lab) == lab.event_messages("LockQuorumLost") == []


@pytest.mark.parametrize("rounds", [1, 2, 3])
@scenario
async def test_scale_down__can_be_reversed(rounds):
    lab = await serving()
    larger = {"lock": {"replicas": 5}, "queue": {"replicas": 4}}
    lab.want(**larger)
    await lab.converge()
    assert any("10 of 12 replicas are in place" in message for message in lab.progress_messages)
    before = lab.uids("pods"), dict(lab.nodes.locks), list(lab.nodes.copies)
    lab.want(lock={"replicas": 3}, queue={"replicas": 3})
    await lab.run_rounds(rounds)
    lab.want(**larger)
    await lab.converge()
    assert (lab.uids("pods"), lab.nodes.locks, lab.nodes.copies) == before


@scenario
async def test_scale_down__waits_for_remaining_members_but_not_for_leaving_ones():
    lab = await serving(lock={"replicas": 5})
    lab.nodes.silent = {"lock-2", "lock-4"}
    lab.want(lock={"replicas": 3})
    await lab.run_rounds(4)
    assert lab.nodes.changes == []
    assert "lock-2 is not ready" in lab.message("Progressing")
    lab.nodes.silent = {"lock-4"}
    await lab.converge()
    assert lab.nodes.changes == ["-lock-4", "-lock-5"]


@scenario
async def test_image_and_count_in_one_change__the_upgrade_comes_first():
    lab = await serving()
    lab.want(image=NEW, queue={"replicas": 4})
    await lab.converge()
    assert (len(restarted(lab)), lab.nodes.changes) == (8, ["+queue-4"])
    assert lab.event_messages("NotSupported") == []


@scenario
async def test_scaling_blocked_by_a_member__upgrade_proceeds_and_the_count_can_be_reverted():
    lab = await serving()
    lab.nodes.silent = {"queue-2"}
    lab.want(queue={"replicas": 4})
    await lab.run_rounds(3)
    lab.want(image=NEW)
    await lab.run_rounds(18)
    assert lab.nodes.image("queue-2") == NEW
    lab.want(queue={"replicas": 3})
    await lab.run_rounds(3)
    assert not lab.api.has("pods", "demo-queue-4")


# --- volumes ---


@pytest.mark.parametrize(("reclaim", "template"), [("Retain", "8Gi"), ("Delete", "2Gi")])
@scenario
async def test_larger_volumes__pvcs_expand_before_redis_maxmemory_rises(reclaim, template):
    lab = await mortal(2, reclaim=reclaim, redis={"storage": {"size": "256Mi"}})
    before = lab.uids(CLAIMS)
    lab.want(queue={"storage": {"size": "8Gi"}}, redis={"storage": {"size": "1Gi"}})
    await lab.run_rounds(5)
    assert "data-demo-queue-3 has 2Gi of 8Gi" in lab.message("Progressing")
    assert (lab.status["observedGeneration"], restarted(lab)) == (1, [])
    for name in before:
        claim = lab.api.get(CLAIMS, name)
        claim["status"]["capacity"] = claim["spec"]["resources"]["requests"]
    await lab.converge()
    assert (lab.uids(CLAIMS), restarted(lab)) == (before, ["redis-1"])
    assert get_maxmemory(lab.api.get("pods", "demo-redis-1")["spec"]) == 256
    (made,) = lab.api.get("statefulsets", "demo-queue")["spec"]["volumeClaimTemplates"]
    assert made["spec"]["resources"]["requests"] == {"storage": template}


@scenario
async def test_storage_class_cannot_expand__reported_and_the_size_can_be_reverted():
    lab = await serving()
    no = {"code": 403, "reason": "Forbidden", "message": "the storageclass must support resize"}
    lab.api.fault_by = lambda call: no if (call.verb, call.plural) == ("patch", CLAIMS) else None
    lab.want(lock={"storage": {"size": "2Gi"}})
    await lab.run_rounds(2)
    assert lab.condition("Degraded") == ("True", "ApplyRefused")
    assert "must support resize" in lab.message("Degraded")
    lab.want(lock={"storage": {"size": "1Gi"}})
    await lab.converge()


def requests(lab):
    claims = (lab.api.get(CLAIMS, f"data-demo-queue-{at}") for at in (1, 2, 3))
    return [claim["spec"]["resources"]["requests"]["storage"] for claim in claims]


@pytest.mark.parametrize(("corrected", "requested"), [("80Gi", "80Gi"), ("2Gi", "2049Mi")])
@scenario
async def test_size_that_the_driver_refuses__is_reported_and_can_be_lowered(corrected, requested):
    lab = await serving()
    lab.want(queue={"storage": {"size": "80Ti"}})
    await lab.run_rounds(2)
    refused = {"allocatedResourceStatuses": {"storage": "ControllerResizeInfeasible"}}
    lab.api.get(CLAIMS, "data-demo-queue-1")["status"] |= refused
    await lab.run_rounds(1)
    assert "of 80Ti (ControllerResizeInfeasible): the driver refuses" in lab.message("Progressing")
    lab.want(queue={"storage": {"size": corrected}})
    await lab.run_rounds(2)
    assert requests(lab) == [requested] * 3
    for at in (1, 2, 3):
        lab.api.get(CLAIMS, f"data-demo-queue-{at}")["status"]["capacity"] = {"storage": corrected}
    await lab.converge()
    assert requests(lab) == [requested] * 3


@scenario
async def test_pvc_expanded_manually__is_not_lowered():
    lab = await serving()
    lab.want(queue={"storage": {"size": "3Gi"}})
    await lab.run_rounds(2)
    lab.api.get(CLAIMS, "data-demo-queue-1")["spec"]["resources"]["requests"]["storage"] = "9Gi"
    await lab.run_rounds(2)
    assert requests(lab) == ["9Gi", "3Gi", "3Gi"]


# --- a new DSSCluster on old volumes ---


@pytest.mark.parametrize(
    ("role", "old", "new", "changes"),
    [
        ("lock", 1, 3, ["+lock-2", "+lock-3"]),
        ("lock", 3, 5, ["+lock-4", "+lock-5"]),
        ("lock", 3, 1, ["-lock-3", "-lock-2"]),
        ("queue", 3, 4, ["+queue-4"]),
        ("queue", 4, 3, ["-queue-4"]),
    ],
)
@scenario
async def test_recreated_with_another_count__scales_from_the_old_one(role, old, new, changes):
    lab = await serving()
    lab.want(**{role: {"replicas": old}})
    await lab.converge()
    lab.nodes.changes.clear()
    before = lab.uids(CLAIMS)
    lab.recreate(**{role: {"replicas": new}})
    await lab.converge()
    assert lab.nodes.changes == changes
    assert lab.status[role]["ready"] == f"{new}/{new}"
    assert lab.condition("Degraded") == ("False", "AsDeclared")
    assert before.items() <= lab.uids(CLAIMS).items()


@scenario
async def test_recreated_with_more_lock_nodes__they_join_before_the_cluster_serves():
    lab = await serving(lock={"replicas": 1})
    lab.nodes.silent = {"queue-2", "queue-3"}
    lab.recreate(lock={"replicas": 3})
    await lab.run_rounds(8)
    assert lab.condition("Ready") == ("False", "Forming")
    assert lab.nodes.changes == ["+lock-2", "+lock-3"]


@pytest.mark.parametrize(
    ("queue", "expected"),
    [
        ({"partitions": 8}, "partitions is 8, but the data on the volumes has 4"),
        ({"replicationFactor": 1}, "replicationFactor is 1, but the data on the volumes has 3"),
    ],
)
@scenario
async def test_recreated_with_other_partitions__the_difference_is_reported(queue, expected):
    lab = await serving()
    lab.recreate(queue=queue)
    await lab.converge()
    assert lab.condition("Degraded") == ("True", "DataMismatch")
    assert expected in lab.message("Degraded")


# --- tokens ---

FIRST, SECOND = "first-token-of-the-shop", "second-token-of-the-shop"


def put_secret(lab, **values):
    meta = {"name": "apps", "namespace": NS}
    lab.api.add("secrets", encoded_secret({"metadata": meta, "stringData": values}))


@scenario
async def test_token_rotated__both_valid_for_the_overlap_across_operator_restarts():
    lab = await serving()
    put_secret(lab, shop=f"\ufeff{FIRST}\r\n")
    lab.want(auth={"tokenSecrets": [{"name": "apps"}]})
    await lab.run_rounds(1)
    assert (lab.status["observedGeneration"], lab.event_messages("TokensValid")) == (1, [])
    await lab.converge()
    put_secret(lab, shop=SECOND)
    await lab.run_rounds(2)
    assert len(lab.event_messages("TokensValid")) == 2
    lab.process()
    await lab.run_rounds(2, every_s=290)
    assert (lab.nodes.accepts(FIRST), lab.nodes.accepts(SECOND)) == (True, True)
    await lab.run_rounds(2)
    assert (lab.nodes.accepts(FIRST), lab.nodes.accepts(SECOND)) == (False, True)
    lab.want(auth={"overlapSeconds": 0})
    await lab.converge()
    assert not lab.nodes.accepts(SECOND)
    assert restarted(lab) == []
    assert "token-of" not in json.dumps([lab.api.events, lab.status, lab.nodes.mounted])


@scenario
async def test_invalid_token_values__reported_and_the_valid_ones_are_used():
    lab = await serving()
    own = decoded_secret(lab.api.get("secrets", "demo-tokens"))["client"]
    many = {f"z{at}{'_' * 80}": f"{FIRST}{at}" for at in range(SECRET_TOKENS_MAX + 20)}
    put_secret(lab, a=FIRST, b=FIRST, c=own, short="abc", lines=f"{SECOND}\n{SECOND}", **many)
    lab.want(auth={"tokenSecrets": [{"name": "typo"}, {"name": "apps", "role": "admin"}]})
    await lab.converge()
    tokens, faults = parse_tokens(lab.nodes.mounted)
    assert (faults, tokens[1].role, tokens[4].role) == ([], "client", "admin")
    for part in (
        "Secret typo",
        "short of Secret apps",
        "lines of Secret apps",
        f"at most {SECRET_TOKENS_MAX} tokens",
    ):
        assert part in lab.message("Degraded")
    assert "token-of" not in lab.message("Degraded")


async def with_viewer_secret():
    lab = await serving()
    put_secret(lab, ann=FIRST)
    lab.want(auth={"tokenSecrets": [{"name": "apps", "role": "viewer"}]})
    return lab


def generated_viewer(lab):
    return decoded_secret(lab.api.get("secrets", "demo-tokens")).get("viewer")


SCOPE = [{"actions": ["queue.*"], "prefixes": ["shop/"]}]


@scenario
async def test_scoped_token__reaches_the_nodes_and_keeps_its_scope_while_it_retires():
    lab = await serving()
    put_secret(lab, shop=FIRST)
    restrictions = {"allow": SCOPE, "until": "2999-01-01T00:00:00Z"}
    for secrets in ([{"name": "apps", **restrictions}], []):
        lab.want(auth={"tokenSecrets": secrets})
        await lab.converge()
        assert lab.nodes.accepts(FIRST)
        assert restrictions.items() <= json.loads(lab.nodes.mounted)[-1].items()


@scenario
async def test_unusable_scopes__are_reported_and_never_break_the_token_list(monkeypatch):
    monkeypatch.setattr("dss_operator.changes.tokens.CAPACITY", Capacity(96, 63 * 1024))
    lab = await serving()
    put_secret(lab, **{f"key{at}": f"{FIRST}{at}" for at in range(40)})
    wide = [{"actions": ["*"], "prefixes": [f"{at}{'x' * 200}" for at in range(32)]}]
    for restriction, problem, count in (
        ({"allow": []}, "allow: expected at least one rule", 0),
        ({"until": "tomorrow"}, "until: expected a time", 0),
        ({"allow": wide}, "the last 31 tokens", 9),
    ):
        lab.want(auth={"tokenSecrets": [{"name": "apps", **restriction}]})
        await lab.converge()
        tokens, faults = parse_tokens(lab.nodes.mounted)
        assert (faults, len(tokens)) == ([], 4 + count)
        assert problem in lab.message("Degraded")


@scenario
async def test_viewer_tokens__reach_the_nodes_and_outlast_an_outage():
    lab = await with_viewer_secret()
    await lab.converge()
    token = generated_viewer(lab)
    assert (lab.nodes.accepts(token), lab.nodes.accepts(FIRST)) == (True, True)
    assert [each.role for each in parse_tokens(lab.nodes.mounted)[0][3:]] == ["viewer", "viewer"]
    assert lab.condition("Degraded")[0] == "False"

    lab.strand("cache-2")
    lab.api.remove("secrets", "demo-auth")
    lab.process()
    await lab.run_rounds(3)
    assert (lab.nodes.accepts(token), lab.nodes.accepts(FIRST)) == (True, True)


@scenario
async def test_new_cluster__gets_its_viewer_token_before_it_settles_and_reports_no_drift():
    lab = ChangesLab()
    await lab.converge()
    assert lab.nodes.accepts(generated_viewer(lab))
    assert restarted(lab) == []
    assert lab.event_messages("Repaired") == []
