"""The operator deletes a volume only if the machine that holds it is provably gone."""

import pytest

from dss.base.errors import ConfigProblem
from dss.server.storage.identity import REVERTED_NAME, DataDir
from helpers.in_process.operator.changes import scenario, serving
from helpers.in_process.operator.reconciler import HOSTNAME, SCHEDULER

CLAIMS = "persistentvolumeclaims"
OUT_OF_SERVICE = {"ready": False, "taint": "out-of-service"}


async def stranded(member, machine=None, pin=(HOSTNAME, "m1"), **spec):
    """Return a lab with an unschedulable member. Without `machine`, its Node is deleted."""
    lab = await serving(**spec)
    if machine is not None:
        lab.add_machine("m1", **machine)
    lab.pin_volume(member, *pin)
    lab.strand(member)
    return lab


async def message_after_hours(lab):
    """Wait for hours, check that no PVC was deleted, and return the message of Degraded."""
    before = lab.uids(CLAIMS)
    await lab.run_rounds(4, every_s=2_000)
    assert lab.uids(CLAIMS) == before
    return lab.message("Degraded")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("member", "machine", "label", "spec"),
    [
        ("lock-2", None, HOSTNAME, {}),
        ("queue-2", OUT_OF_SERVICE, HOSTNAME, {}),
        ("cache-1", None, "topology.topolvm.io/node", {}),
        ("redis-1", None, HOSTNAME, {"healing": {"redisVolume": "Replace"}}),
    ],
)
@scenario
async def test_machine_gone__the_volume_is_replaced_after_the_wait(member, machine, label, spec):
    lab = await stranded(member, machine, (label, "m1"), **spec)
    before = lab.uids(CLAIMS) | lab.uids("pods")
    await lab.run_rounds(3, every_s=890)
    assert lab.condition("Degraded") == ("True", "MachineLost")
    assert lab.uids(CLAIMS) | lab.uids("pods") == before
    await lab.run_rounds(4)
    replaced = (lab.uids(CLAIMS) | lab.uids("pods")).items() - before.items()
    assert {name for name, _ in replaced} == {f"data-demo-{member}", f"demo-{member}"}
    assert len(lab.event_messages("VolumeGivenUp")) == 1


@pytest.mark.slow
@scenario
async def test_machine_of_prometheus_is_gone__its_volume_is_replaced_after_the_wait():
    lab = await serving()
    lab.want(monitoring={"grafana": {"enabled": False}})
    await lab.converge()
    lab.pin_volume("prometheus-1")
    lab.strand("prometheus-1")
    await lab.run_rounds(3, every_s=890)
    assert lab.event_messages("VolumeGivenUp") == []
    await lab.run_rounds(4)
    assert "demo-prometheus-1 gets a new" in lab.event_messages("VolumeGivenUp")[0]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("taint", ["", "disk-pressure", "unschedulable", "out-of-service"])
@scenario
async def test_machine_ready__the_volume_is_kept_and_the_scheduler_is_quoted(taint):
    lab = await stranded("lock-2", {"taint": taint})
    assert f"{SCHEDULER} Its volume is on m1, which is ready" in await message_after_hours(lab)
    assert lab.condition("Degraded") == ("True", "MembersNotReady")


@pytest.mark.slow
@pytest.mark.parametrize(("member", "is_movable"), [("lock-2", True), ("redis-1", False)])
@scenario
async def test_machine_ready__a_move_is_suggested_only_if_others_have_the_data(member, is_movable):
    lab = await stranded(member, {})
    assert (f"kubectl dss move {member}" in await message_after_hours(lab)) == is_movable


@scenario
async def test_machine_unreachable__the_volume_is_kept_and_the_taint_is_suggested():
    lab = await stranded("lock-2", {"ready": False, "taint": "unreachable"})
    command = "kubectl taint node m1 node.kubernetes.io/out-of-service="
    assert command in await message_after_hours(lab)
    assert lab.condition("Degraded") == ("True", "MachineLost")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("machine", "pin"),
    [(None, ("", "")), (None, ("zone", "a")), (OUT_OF_SERVICE, ("zone", "a"))],
    ids=["network", "zone-without-nodes", "zone-out-of-service"],
)
@scenario
async def test_volume_that_outlives_its_machine__is_kept(machine, pin):
    lab = await stranded("lock-2", machine, pin)
    assert "no evidence" in await message_after_hours(lab)


@scenario
async def test_node_without_the_label_of_its_driver__is_not_taken_for_deleted():
    lab = await stranded("lock-2", {}, ("topology.topolvm.io/node", "m1"))
    assert "m1, which is ready" in await message_after_hours(lab)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("status", [403, 404, 500])
@pytest.mark.parametrize("plural", ["nodes", "persistentvolumes"])
@scenario
async def test_evidence_cannot_be_read__the_volume_is_kept_and_the_command_is_shown(plural, status):
    lab = await stranded("lock-2")
    lab.api.fault_by = lambda call: status if call.plural == plural else None
    assert "delete --wait=false pvc/data-demo-lock-2" in await message_after_hours(lab)


@scenario
async def test_pod_stuck_terminating__its_volume_is_kept():
    lab = await serving()
    lab.pin_volume("lock-2")
    lab.strand("lock-2", terminating=True)
    assert "demo-lock-2 waits for m1" in await message_after_hours(lab)


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_node_deleted_and_registered_again__the_wait_starts_again():
    lab = await stranded("lock-2", {})
    for _ in range(3):
        await message_after_hours(lab)
        lab.api.remove("nodes", "m1", "")
        await lab.run_rounds(2, every_s=1_000)
        lab.add_machine("m1")
    assert lab.event_messages("VolumeGivenUp") == []


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("member", "silent", "spec", "reason"),
    [
        ("lock-2", {"lock-2", "lock-3"}, {}, "lock-3 is not ready"),
        ("lock-2", set(), {}, "the node still runs"),
        ("lock-2", {"lock-2"}, {"healing": {"afterSeconds": 0}}, "afterSeconds is 0"),
        ("lock-1", {"lock-1"}, {"lock": {"replicas": 1}}, "the only copy"),
        ("queue-2", {"queue-2"}, {"queue": {"replicationFactor": 1}}, "the only copy"),
        ("redis-1", {"redis-1"}, {}, "spec.healing.redisVolume"),
    ],
)
@scenario
async def test_machine_gone_but_the_data_may_be_needed__left_to_an_administrator(
    member, silent, spec, reason
):
    lab = await stranded(member, **spec)
    lab.nodes.silent = silent
    message = await message_after_hours(lab)
    assert reason in message
    assert f"pvc/data-demo-{member}" in message


@pytest.fixture
def reverted_error(tmp_path):
    data = DataDir.open(tmp_path, "demo", "lock-2")
    data.mark(REVERTED_NAME)
    data.close()
    with pytest.raises(ConfigProblem) as refusal:
        data.check_usable()
    return refusal.value.message


async def refusing(members, message, **spec):
    """Return a lab in which the nodes of `members` keep exiting with `message`."""
    lab = await serving(**spec)
    for member in members:
        container = {
            "name": member.partition("-")[0],
            "state": {"waiting": {"reason": "CrashLoopBackOff"}},
            "lastState": {"terminated": {"exitCode": 78, "message": message}},
        }
        lab.nodes.silent.add(member)
        uid = lab.uids("pods")[f"demo-{member}"]
        lab.stranded[uid] = lambda pod, one=container: pod["status"].update(containerStatuses=[one])
    return lab


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("member", ["lock-2", "queue-2"])
@scenario
async def test_volume_is_reverted__it_is_replaced_after_the_wait(member, reverted_error):
    lab = await refusing([member], reverted_error)
    before = lab.uids(CLAIMS)
    await lab.run_rounds(3, every_s=800)
    assert (lab.condition("Degraded"), lab.uids(CLAIMS)) == (("True", "VolumeReverted"), before)
    await lab.run_rounds(4, every_s=400)
    assert list(dict(lab.uids(CLAIMS).items() - before.items())) == [f"data-demo-{member}"]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("members", "spec"),
    [
        (["lock-1", "lock-2"], {}),
        (["queue-1"], {"queue": {"replicationFactor": 1}}),
        (["lock-1"], {"healing": {"afterSeconds": 0}}),
    ],
)
@scenario
async def test_volume_is_reverted_but_may_be_needed__it_is_kept(members, spec, reverted_error):
    lab = await refusing(members, reverted_error, **spec)
    assert "The volume is kept" in await message_after_hours(lab)


@scenario
async def test_node_refuses_its_volume_for_another_reason__it_is_kept_and_quoted():
    lab = await refusing(["lock-2"], "DATA_DIR /data belongs to node 'lock-3'")
    assert "belongs to node 'lock-3'" in await message_after_hours(lab)
