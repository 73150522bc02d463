"""The operator tolerates admission webhooks, and rolls out or refuses pod overrides."""

import msgspec
import pytest

from dss_operator.observe.members import is_idle
from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.reconciler import Lab
from helpers.waiting import run


def _containers(obj):
    return obj["spec"]["template"]["spec"]["containers"]


def add_request(obj):
    _containers(obj)[0]["resources"]["requests"].setdefault("ephemeral-storage", "100Mi")


def raise_request(obj):
    _containers(obj)[0]["resources"]["requests"]["cpu"] = "250m"


def use_mirror(obj):
    container = _containers(obj)[0]
    container["image"] = f"mirror.example/{container['image'].removeprefix('mirror.example/')}"


def add_sidecar(obj):
    if len(_containers(obj)) == 1:
        _containers(obj).append({"name": "proxy", "image": "proxy:1"})


def add_toleration(obj):
    obj["spec"]["template"]["spec"]["tolerations"] = [{"key": "arch", "operator": "Exists"}]


def enlarge_volume(obj):
    obj["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"] = "10Gi"


def with_webhook(change, *, on_update=True):
    lab = Lab()

    def admit(obj, created):
        if obj["kind"] == "StatefulSet" and (created or on_update):
            change(obj)

    lab.api.admit = admit
    return lab


def patch(lab, **spec):
    lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(spec))


def log_level(level):
    container = {"name": "main", "env": [{"name": "LOG_LEVEL", "value": level}]}
    return {"podTemplate": {"spec": {"containers": [container]}}}


async def assert_quiet_after_an_operator_restart(lab):
    await lab.formed()
    before, events = lab.state(), lab.api.reasons()
    lab.process()
    await lab.formed()
    for _ in range(3):
        await lab.reconcile(30)
    assert lab.api.writes == []
    assert lab.state() == before
    assert lab.api.evictions == []
    assert lab.condition("Degraded") == ("False", "AsDeclared")
    assert lab.condition("Progressing")[0] == "False"
    assert lab.status["observedGeneration"] == lab.resource["metadata"]["generation"]
    assert lab.api.reasons() == events
    assert not {"Recreated", "NotSupported"} & set(events)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    "change", [add_request, raise_request, use_mirror, add_sidecar, add_toleration, enlarge_volume]
)
def test_webhook_changes_the_stateful_sets__tolerated_and_changes_still_roll_out(change):
    async def scenario():
        lab = with_webhook(change)
        await assert_quiet_after_an_operator_restart(lab)
        patch(lab, lock=log_level("DEBUG"))
        await lab.settle(30)
        assert [pod for pod, _ in lab.api.evictions] == [f"demo-lock-{n}" for n in (3, 2, 1)]
        assert lab.condition("Degraded") == ("False", "AsDeclared")
        assert "Upgrading" not in lab.api.reasons()

    run(scenario())


def test_webhook_adds_a_field_only_at_creation__field_kept():
    async def scenario():
        lab = with_webhook(add_request, on_update=False)
        await assert_quiet_after_an_operator_restart(lab)
        resources = _containers(lab.api.get("statefulsets", "demo-lock"))[0]["resources"]
        assert "ephemeral-storage" in resources["requests"]

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("change", [add_request, raise_request])
def test_manual_edit_beside_a_webhook__still_reverted(change):
    async def scenario():
        lab = with_webhook(change)
        await lab.formed()
        before = lab.state()
        variable = {"name": "NODE_ROLE_FILE", "value": "x"}
        lab.api.edit(
            "statefulsets", "demo-lock", lambda o: _containers(o)[0]["env"].append(variable)
        )
        await lab.reconcile()
        assert lab.state() == before
        await lab.formed()
        await lab.reconcile(30)
        assert lab.api.writes == []
        assert lab.condition("Degraded") == ("False", "AsDeclared")

    run(scenario())


def test_webhook_changes_the_replica_count__reported():
    async def scenario():
        lab = Lab()
        await lab.formed()
        lab.api.admit = lambda obj, _: (
            obj["kind"] == "StatefulSet" and obj["spec"].update(replicas=1)
        )
        patch(lab, lock=log_level("DEBUG"))
        await lab.reconcile()
        assert "changes spec.replicas of the applied object" in lab.message("Degraded")

    run(scenario())


def test_required_spread_constraint__restarts_the_pods_in_order():
    async def scenario():
        lab = Lab()
        await lab.formed()
        rule = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
        patch(lab, lock={"podTemplate": {"spec": {"topologySpreadConstraints": [rule]}}})
        await lab.settle(30)
        assert [pod for pod, _ in lab.api.evictions] == [f"demo-lock-{n}" for n in (3, 2, 1)]

    run(scenario())


@pytest.mark.parametrize(
    ("template", "allowed", "reason"),
    [
        ({"podTemplate": {"spec": {"subdomain": "a"}}}, True, "subdomain cannot be set"),
        (log_level("DEBUG"), False, "ALLOW_POD_OVERRIDES=0; remove containers"),
    ],
)
def test_refused_override__nothing_is_written_and_elections_stay_monitored(
    template, allowed, reason
):
    async def scenario():
        lab = Lab()
        lab.process(msgspec.structs.replace(lab.settings, allow_pod_overrides=allowed))
        await lab.formed()
        patch(lab, lock=template, image="dss-node:0.1.1")
        await lab.settle()
        assert {call.plural for call in lab.api.writes} == {"dssclusters"}
        assert lab.condition("Progressing") == ("False", "InvalidSpec")
        assert reason in lab.message("Progressing")
        assert lab.condition("Ready") == ("True", "Serving")
        assert lab.condition("ElectionStuck") == ("False", "HasLeader")

    run(scenario())


@pytest.mark.parametrize("in_cluster", [True, False])
def test_overrides_turned_off__backup_with_one_is_refused(in_cluster):
    async def scenario():
        lab = Lab()
        lab.process(msgspec.structs.replace(lab.settings, allow_pod_overrides=False))
        await lab.formed()
        override = {"podTemplate": {"spec": {"serviceAccountName": "admin"}}}
        patch(lab, **override if in_cluster else {})
        reason, message = await BackupLab(lab, **{} if in_cluster else override).reconcile()
        assert reason == "Refused"
        assert "ALLOW_POD_OVERRIDES=0" in message
        assert lab.api.names("jobs") == []

    run(scenario())


def test_forbidden_budgets_turned_off__cluster_is_no_longer_degraded():
    async def scenario():
        lab = Lab()
        lab.api.fault_by = lambda call: (
            403 if (call.verb, call.plural) == ("patch", "poddisruptionbudgets") else None
        )
        for _ in range(4):
            await lab.reconcile()
            lab.api.run_sets()
        assert lab.condition("Degraded") == ("True", "ApplyRefused")
        patch(lab, policies={"disruptionBudgets": False, "networkPolicies": False})
        await lab.settle()
        assert lab.condition("Degraded") == ("False", "AsDeclared")
        assert lab.api.names("networkpolicies") == []
        assert lab.api.evictions == []

    run(scenario())


def test_only_a_sidecar_has_started__pod_is_idle():
    states = [{"name": "proxy", "started": True}, {"name": "redis", "started": False}]
    assert is_idle({"status": {"containerStatuses": states}})
