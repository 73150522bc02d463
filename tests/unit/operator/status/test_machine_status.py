"""The conditions and metrics name lost members, unresponsive machines and shared machines."""

import pytest

from dss_operator.clients.node_client import NodeError, _no_response
from dss_operator.runtime import Runtime
from dss_operator.settings import Settings
from helpers.in_process.operator.changes import ChangesLab, scenario, serving
from helpers.in_process.operator.reconciler import NS, Lab
from helpers.in_process.operator.redis_pair import PairLab
from helpers.waiting import until

ON_M2 = {"lock-2", "queue-2", "cache-2"}
TAINT = "kubectl taint node m2 node.kubernetes.io/out-of-service="


def series(lab, name):
    """Return a metric's values, by the values of its labels after the namespace and cluster."""
    (metric,) = (m for m in lab.metrics.registry.collect() if m.name == f"dss_operator_{name}")
    return {" ".join(list(each.labels.values())[2:]): each.value for each in metric.samples}


def pod(lab, member):
    return lab.api.get("pods", f"demo-{member}")


def report(lab, members, *, ready, containers_ready, reason=""):
    for member in members:
        pod(lab, member)["status"]["conditions"] = [
            {"type": "Ready", "status": str(ready), "reason": reason},
            {"type": "ContainersReady", "status": str(containers_ready)},
        ]


async def on_machines(**placement):
    """Return a cluster whose members are on the machines of their ordinals, or as given."""
    lab = await serving()
    for member in (name.removeprefix("demo-") for name in lab.api.names("pods")):
        machine = placement.get(member.replace("-", ""), f"m{member[-1]}")
        pod(lab, member)["spec"]["nodeName"] = machine
        report(lab, [member], ready=True, containers_ready=True)
    lab.api.fault_by = lambda call: 403 if call.plural == "nodes" else None
    await lab.reconcile()
    return lab


async def watch(lab, seconds):
    """Sample and reconcile when the loop would, and return the reasons that Degraded had."""
    reasons = set()
    for _ in range(seconds // 5):
        await lab.sample()
        if lab.cluster.next_reconcile <= lab.clock.now:
            await lab.reconcile(0)
        reasons.add(lab.condition("Degraded")[1])
    return reasons


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("placement", "lost"), [({}, ON_M2), ({"lock2": "m4", "cache2": "m4"}, {"queue-2"})]
)
@scenario
async def test_machine_stops__named_before_kubernetes_notices_until_it_returns(placement, lost):
    lab = await on_machines(**placement)
    lab.api.forget_calls()
    lab.nodes.silent = set(lost)
    await watch(lab, 40)
    assert lab.condition("Degraded") == ("True", "MachineUnresponsive")
    assert TAINT in lab.message("Degraded")
    assert series(lab, "machine_unresponsive") == {"m2": 1}
    assert {node for node, ready in series(lab, "member_ready").items() if not ready} == lost
    assert {call.sub for call in lab.api.writes} == {"status"}
    lab.nodes.silent = set()
    await watch(lab, 15)
    assert lab.condition("Degraded") == ("False", "AsDeclared")
    assert series(lab, "machine_unresponsive") == {}


@scenario
async def test_machine_with_only_redis_stops__named_once_kubernetes_marks_the_pod():
    lab = await on_machines(redis1="m9")
    report(lab, ["redis-1"], ready=False, containers_ready=True)
    await lab.reconcile()
    assert "machine m9, which runs redis-1, does not respond" in lab.message("Degraded")


@scenario
async def test_readiness_gate_fails__the_machine_is_not_blamed():
    lab = await on_machines()
    report(lab, ON_M2, ready=False, containers_ready=True, reason="ReadinessGatesNotReady")
    assert "MachineUnresponsive" not in await watch(lab, 60)


@pytest.mark.slow
@pytest.mark.smoke
@scenario
async def test_only_pod_of_a_machine_crashes_and_recovers__the_machine_is_not_blamed():
    lab = await on_machines(queue2="m9")
    lab.nodes.silent = {"queue-2"}
    reasons = await watch(lab, 15)
    report(lab, ["queue-2"], ready=False, containers_ready=False)
    reasons |= await watch(lab, 90)
    lab.nodes.silent = set()
    report(lab, ["queue-2"], ready=True, containers_ready=True)
    await lab.reconcile(2)  # the last poll of the member is still the failed one
    assert series(lab, "machine_unresponsive") == {}
    assert reasons == {"AsDeclared", "MembersNotReady"}


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("suffixes", [("2",), ("2", "3"), ("1", "2", "3")])
@scenario
async def test_only_the_operator_cannot_reach_machines__none_is_blamed(suffixes):
    lab = await on_machines()
    get = lab.nodes.get

    async def partitioned(host, path, token):
        if host.endswith(suffixes):
            raise _no_response(TimeoutError())
        return await get(host, path, token)

    lab.nodes.get = partitioned
    assert "MachineUnresponsive" not in await watch(lab, 90)
    assert lab.cluster._sampler.statuses["lock-2"].is_silent


@scenario
async def test_members_respond_with_errors__their_machine_is_not_blamed():
    lab = await on_machines()
    get, lab.nodes.silent = lab.nodes.get, ON_M2

    async def refusing(host, path, token):
        if host.endswith("2"):
            raise NodeError("answered 401")
        return await get(host, path, token)

    lab.nodes.get = refusing
    assert "MachineUnresponsive" not in await watch(lab, 90)


@scenario
async def test_pod_waits_for_a_machine_that_is_down__the_metric_names_the_machine():
    lab = await serving()
    lab.add_machine("m1", ready=False)
    lab.pin_volume("lock-2")
    lab.strand("lock-2")
    await lab.run_rounds(3, every_s=60)
    assert series(lab, "machine_unresponsive") == {"m1": 1}
    assert series(lab, "member_ready")["lock-2"] == 0


def set_test_mode(lab):
    lab.resource["metadata"]["annotations"] = {"dss.io/test-mode": "split-vote"}


def corrupt_remediation(lab):
    lab.status["remediation"] = {"history": "corrupt"}


def refuse_a_service(lab):
    lab.api.remove("services", "demo-lock")
    lab.api.fault_by = lambda call: 422 if call.verb == "patch" and not call.sub else None


def mismatch_data(lab):
    lab.status["queue"]["partitions"] = 64


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("cause", "minor"),
    [
        (set_test_mode, "TestModeRefused"),
        (corrupt_remediation, "RemediationUnreadable"),
        (refuse_a_service, "ApplyRefused"),
        (mismatch_data, "DataMismatch"),
    ],
)
@scenario
async def test_minor_problem_and_a_lost_member__the_member_comes_first(cause, minor):
    lab = await on_machines()
    cause(lab)
    await lab.reconcile()
    assert lab.condition("Degraded") == ("True", minor)
    for containers_ready, reason in ((False, "MembersNotReady"), (True, "MachineUnresponsive")):
        report(lab, ["lock-2"], ready=False, containers_ready=containers_ready)
        await lab.reconcile()
        assert lab.condition("Degraded") == ("True", reason)
        assert f"Also {minor}: " in lab.message("Degraded")


@pytest.mark.parametrize(
    ("component", "spec", "machines", "is_shared"),
    [
        ("lock", {"replicas": 1}, "a", False),
        ("lock", {"replicas": 3}, "aab", True),
        ("lock", {"replicas": 5}, "aabbc", False),
        ("lock", {"replicas": 5}, "aaabc", True),
        ("queue", {"replicas": 3, "replicationFactor": 1}, "aaa", False),
        ("queue", {"replicas": 5}, "aabcd", True),
        ("queue", {"replicas": 5, "replicationFactor": 5}, "aabbc", False),
        ("cache", {"replicas": 1}, "a", False),
        ("cache", {"replicas": 2}, "aa", True),
        ("cache", {"replicas": 3}, "aab", False),
    ],
)
@scenario
async def test_placement__the_condition_and_the_metric_agree(component, spec, machines, is_shared):
    lab = Lab(**{component: spec})
    lab.nodes.members["queue"] = spec.get("replicationFactor", 3)  # the voters of each partition
    if component == "lock":
        lab.nodes.members["lock"] = spec["replicas"]
    await lab.reconcile()
    lab.api.run_sets()
    for name in lab.api.names("pods"):
        machine = machines[int(name[-1]) - 1] if component in name else name
        lab.api.get("pods", name)["spec"]["nodeName"] = machine
    await lab.reconcile()
    assert lab.condition("Spread")[0] == str(not is_shared)
    assert series(lab, "shared_machine") == ({f"{component} a": 1} if is_shared else {})


@scenario
async def test_more_lock_nodes_requested__the_existing_ones_decide_the_spread():
    lab = await on_machines(lock2="m1")
    lab.want(lock={"replicas": 5}, paused=True)
    await lab.reconcile()
    assert series(lab, "shared_machine") == {"lock m1": 1}


@scenario
async def test_pod_without_a_machine__neither_hides_nor_resets_a_shared_machine():
    lab = await on_machines(lock2="m1")
    lab.api.remove("pods", "demo-lock-2")
    pod(lab, "cache-2")["spec"]["nodeName"] = "m1"
    await lab.reconcile()
    assert series(lab, "shared_machine") == {"lock m1": 1, "cache m1": 1}
    assert series(lab, "member_ready")["lock-2"] == 0
    pod(lab, "cache-2")["spec"]["nodeName"] = "m2"
    lab.process()
    await lab.reconcile()
    assert lab.condition("Spread") == ("Unknown", "Unscheduled")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("lab_type", "component", "counts"), [(ChangesLab, "lock", (3, 5)), (PairLab, "redis", (1, 2))]
)
@scenario
async def test_members_join_and_leave__they_are_never_reported_unready(lab_type, component, counts):
    lab = lab_type(**{component: {"replicas": counts[0]}})
    await lab.run_rounds(1)
    assert series(lab, "member_ready") == {}
    await lab.converge()
    member, values, run_rounds = f"{component}-{counts[1]}", set(), lab.run_rounds

    async def recording(count):
        await run_rounds(count)
        values.add(series(lab, "member_ready").get(member))

    lab.run_rounds = recording
    for count in reversed(counts):
        lab.want(**{component: {"replicas": count}})
        await lab.converge()
    assert values == {None, 1}
    assert member not in series(lab, "member_ready")


@scenario
async def test_another_replica_holds_the_lease__this_one_drops_its_gauges():
    lab = Lab()
    assert await lab.leadership.try_acquire_or_renew()
    runtime = Runtime(Settings(pod_id="former", metrics_port=0), lab.api, lab.nodes)
    runtime.metrics.member_ready.labels(NS, "demo", "lock-1").set(0)
    runtime.start()
    await until(lambda: not series(runtime, "member_ready"), 10)
    await runtime.close()


@scenario
async def test_rollout_reaches_a_pod_on_an_unresponsive_machine__waits_and_names_it():
    lab = await on_machines()
    lab.nodes.silent = set(ON_M2)
    report(lab, ON_M2, ready=False, containers_ready=True)
    lab.api.graceful = set(lab.api.names("pods"))
    template = {"podTemplate": {"spec": {"tolerations": [{"key": "change"}]}}}
    lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(lock=template))
    await lab.reconcile()
    live = lab.api.get("statefulsets", "demo-lock")
    live["status"] |= {"observedGeneration": live["metadata"]["generation"]}
    live["status"] |= {"updateRevision": "new"}
    for _ in range(3):
        await lab.reconcile()
    assert "deletionTimestamp" in pod(lab, "lock-2")["metadata"]
    assert lab.condition("Progressing") == ("True", "Waiting")
    assert "demo-lock-2 is terminating" in lab.message("Progressing")
