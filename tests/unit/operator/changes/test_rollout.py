"""Rolling restarts take down one member at a time, whatever else happens meanwhile."""

import itertools
from collections.abc import Callable
from typing import Any

import pytest

from dss_operator.observe.observe import api_of
from dss_operator.observe.pod_problems import SLOW_START_S
from helpers.fakes.kube_api import REVISION, Killed, revision_of
from helpers.in_process.operator.reconciler import NS, SCHEDULER, Lab
from helpers.waiting import run

Object = dict[str, Any]
ROLES = {"lock": 3, "queue": 3, "cache": 2}


class RolloutLab(Lab):
    """A `Lab` whose pods take time to terminate and start, and that counts unavailable pods."""

    def __init__(self, **spec: Any) -> None:
        super().__init__(**spec)
        self.lost: set[str] = set()
        """Pods that do not get ready."""
        self.most: dict[str, int] = {}
        """The most pods of each role that were unavailable at once, not counting `lost`."""
        self._any_lock_responded: dict[str, tuple[str, int]] = {}

    def _ready(self, pod: str) -> bool:
        """Return True from the second round after the pod was created."""
        there = self.api.objects.get(("pods", NS, pod))
        uid = there["metadata"]["uid"] if there else ""
        if there is None or there["metadata"].get("deletionTimestamp"):
            return False
        known, rounds = self._any_lock_responded.get(pod, ("", 0))
        self._any_lock_responded[pod] = (uid, rounds + 1 if known == uid else 0)
        return pod not in self.lost and self._any_lock_responded[pod][1] > 1

    async def round(self) -> None:
        """Run the controllers and kubelets for a few seconds, then reconcile once."""
        self.api.run_sets(ready=self._ready)
        self.api.graceful = set(self.api.names("pods"))
        self._count()
        try:
            await self.reconcile(3)
        finally:
            self._count()

    def _count(self) -> None:
        for role in ROLES if self.api.has("statefulsets", "demo-cache") else ():
            away = self.unavailable(role) - self.lost
            self.most[role] = max(self.most.get(role, 0), len(away))

    def unavailable(self, role: str) -> set[str]:
        replicas = self.api.get("statefulsets", f"demo-{role}")["spec"]["replicas"]
        return {
            f"demo-{role}-{at}"
            for at in range(1, replicas + 1)
            if not self._is_ready(self.api.objects.get(("pods", NS, f"demo-{role}-{at}")))
        }

    def _is_ready(self, pod: Object | None) -> bool:
        conditions = ((pod or {}).get("status") or {}).get("conditions") or []
        ending = pod is None or "deletionTimestamp" in pod["metadata"]
        return not ending and any(c["status"] == "True" for c in conditions)

    async def ready(self) -> None:
        for _ in range(12):
            await self.round()
        assert self.condition("Ready") == ("True", "Serving")
        self.most.clear()
        self.api.forget_calls()
        self.api.evictions.clear()

    def change(self, value: str) -> None:
        """Make a harmless change that requires a restart: tolerate a taint that no node has."""
        self.change_pods(tolerations=[{"key": "change", "value": value}])

    def change_pods(self, **changes: Any) -> None:
        """Replace `spec.pod`."""
        self.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(pod=changes))

    def outdated(self) -> list[str]:
        found = []
        for role in (*ROLES, "redis", "prometheus"):
            live = self.api.get("statefulsets", f"demo-{role}")
            for at in range(1, live["spec"]["replicas"] + 1):
                pod = self.api.objects.get(("pods", NS, f"demo-{role}-{at}"))
                if pod is None or pod["metadata"]["labels"][REVISION] != revision_of(live):
                    found.append(f"demo-{role}-{at}")
        return found

    async def finish_rollout(self, rounds: int = 40) -> int:
        """Run until the status reports the rollout as complete. Return the number of rounds."""
        for number in range(1, rounds + 1):
            await self.round()
            current = self.status["observedGeneration"] == self.resource["metadata"]["generation"]
            if not self.outdated() and current and self.condition("Progressing")[1] == "Settled":
                return number
        raise AssertionError(f"late: {self.outdated()}, {self.status['conditions']}")


async def _ready_lab(**spec: Any) -> RolloutLab:
    lab = RolloutLab(**spec)
    await lab.ready()
    return lab


@pytest.mark.slow
@pytest.mark.smoke
def test_template_changed__each_role_one_by_one_and_the_leader_last() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change("one")
        await lab.finish_rollout()
        assert lab.most == {"lock": 1, "queue": 1, "cache": 1}
        order = [pod for pod, _ in lab.api.evictions if "lock" in pod]
        assert order == ["demo-lock-3", "demo-lock-2", "demo-lock-1"]
        assert lab.nodes.leader == "lock-1"
        assert [e["type"] for e in lab.api.events if e["reason"] == "MembersNotReady"] == []

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_labels_and_annotations_changed__running_pods_are_patched_in_place() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        uids = {pod: lab.api.get("pods", pod)["metadata"]["uid"] for pod in lab.api.names("pods")}
        lab.api.edit("pods", "demo-lock-1", lambda pod: pod["metadata"]["labels"].update(mine="x"))
        # An unavailable member does not block a label change.
        lab.lost = {"demo-queue-2"}
        lab.api.remove("pods", "demo-queue-2")
        lab.change_pods(labels={"team": "a", "tier": "1"}, annotations={"note": "b"})
        for _ in range(6):
            await lab.round()
        assert lab.outdated() == []
        lab.change_pods(labels={"team": "c"})
        for _ in range(6):
            await lab.round()
        assert lab.outdated() == []
        for name in lab.api.names("pods"):
            meta = lab.api.get("pods", name)["metadata"]
            assert meta["labels"]["team"] == "c"
            assert "tier" not in meta["labels"]
            assert "note" not in meta["annotations"]
            assert meta["uid"] == uids[name] or name == "demo-queue-2"
        assert lab.api.get("pods", "demo-lock-1")["metadata"]["labels"]["mine"] == "x"
        assert lab.api.evictions == []
        assert lab.status["observedGeneration"] == lab.resource["metadata"]["generation"]

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_pod_recreated_between_two_label_changes__uses_the_newest_template() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change_pods(labels={"team": "a"})
        await lab.round()  # the template has it, no pod yet
        lab.api.remove("pods", "demo-lock-2")
        lab.change_pods(labels={"team": "b"})
        for _ in range(6):
            await lab.round()
        assert lab.outdated() == []
        assert lab.api.evictions == []
        assert lab.api.get("pods", "demo-lock-2")["metadata"]["labels"]["team"] == "b"

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_labels_beside_a_real_change__one_restart_brings_both() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change_pods(labels={"team": "a"}, nodeSelector={"disk": "any"})
        await lab.finish_rollout()
        assert len(lab.api.evictions) == len(lab.api.names("pods"))
        assert lab.most == {"lock": 1, "queue": 1, "cache": 1}

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_restart_requested_by_annotation__restarts_every_pod() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        note = {"dss.io/restartedAt": "now"}
        lab.api.edit(
            "dssclusters", "demo", lambda obj: obj["metadata"].setdefault("annotations", note)
        )
        for _ in range(40):
            await lab.round()
        assert {pod for pod, _ in lab.api.evictions} == set(lab.api.names("pods"))
        assert lab.most == {"lock": 1, "queue": 1, "cache": 1}

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_template_changed__redis_restarts_after_all_nodes_are_back() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change("one")
        for _ in range(40):
            await lab.round()
            if "demo-redis-1" in dict(lab.api.evictions):
                break
        assert lab.api.evictions[-1][0] == "demo-redis-1"
        assert lab.outdated() == ["demo-redis-1"]
        assert not any(lab.unavailable(role) for role in ROLES)

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_change_makes_pods_unschedulable__the_rollout_halts_and_quotes_the_scheduler() -> None:
    async def rounds(lab: RolloutLab, count: int, every_s: float) -> None:
        for _ in range(count):
            lab.api.run_sets()
            for name, _ in lab.api.evictions:
                lab.api.get("pods", name)["status"] = refused
            await lab.reconcile(every_s)

    async def scenario(lab: RolloutLab) -> None:
        lab.change_pods(nodeSelector={"pool": "typo"})
        await rounds(lab, 3, 6)
        assert lab.condition("Degraded") == ("True", "MembersNotReady")
        assert f"lock-5 (Unschedulable: {SCHEDULER})" in lab.message("Degraded")
        assert f"demo-lock-5: Unschedulable: {SCHEDULER}" in lab.message("Progressing")
        lab.process()  # a new operator does not know which pods the last one restarted
        await rounds(lab, 4, 1_000)
        restarted = {"demo-lock-5", "demo-queue-3", "demo-cache-2", "demo-prometheus-1"}
        assert {name for name, _ in lab.api.evictions} == restarted

    lab = RolloutLab(lock={"replicas": 5})
    lab.nodes.members["lock"] = 5
    run(lab.ready())
    refused = lab.unschedulable_status()
    refused["conditions"].append(refused["conditions"][0] | {"type": "Ready"})
    run(scenario(lab))


@pytest.mark.slow
@pytest.mark.smoke
def test_kubectl_rollout_restart__restarts_that_role_one_by_one_and_once() -> None:
    def annotate(live: Object) -> None:
        notes = live["spec"]["template"]["metadata"]["annotations"]
        notes["kubectl.kubernetes.io/restartedAt"] = "now"

    async def scenario() -> None:
        lab = await _ready_lab()
        lab.api.edit("statefulsets", "demo-queue", annotate, "kubectl-rollout")
        await lab.finish_rollout()
        assert lab.most == {"lock": 0, "queue": 1, "cache": 0}
        # A recreated StatefulSet lacks the annotation.
        await lab.kube.delete(api_of("StatefulSet"), NS, "demo-queue", uid="", propagation="Orphan")
        await lab.reconcile()
        await lab.finish_rollout()
        assert [pod for pod, _ in lab.api.evictions] == [f"demo-queue-{at}" for at in (3, 2, 1)]

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("status", [403, 422])
def test_label_patch_refused_by_the_api_server__falls_back_to_restarts(status: int) -> None:
    """The cause may be the RBAC rules of an earlier release, or a webhook."""

    async def scenario() -> None:
        lab = await _ready_lab()
        lab.api.fault_by = lambda call: (
            status if (call.verb, call.plural) == ("patch", "pods") else None
        )
        lab.change_pods(labels={"team": "a"})
        await lab.finish_rollout()
        assert len(lab.api.evictions) == len(lab.api.names("pods"))

    run(scenario())


@pytest.mark.slow
def test_second_change_at_any_moment_of_the_first__never_two_members_down() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change("alone")
        takes = await lab.finish_rollout()
        for at in range(1, takes + 1, 2):
            lab.change(f"first-{at}")
            for _ in range(at):
                await lab.round()
            lab.change(f"second-{at}")
            await lab.finish_rollout()
            assert lab.most == {"lock": 1, "queue": 1, "cache": 1}, at

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("role", ROLES)
def test_changed_while_a_member_is_down__its_role_waits_and_names_the_member(role: str) -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.lost = {f"demo-{role}-2"}
        lab.api.remove("pods", f"demo-{role}-2")
        await lab.round()
        lab.change("one")
        for _ in range(60):
            await lab.round()
        others = {f"demo-{role}-{at}" for at in range(1, ROLES[role] + 1) if at != 2}
        assert set(lab.outdated()) == {*others, "demo-redis-1"}  # the other roles were updated
        assert lab.most[role] == 0
        assert lab.condition("Progressing") == ("True", "Waiting")
        assert f"demo-{role}-2 is not ready" in lab.message("Progressing")
        assert lab.condition("Degraded") == ("True", "MembersNotReady")
        generation = lab.resource["metadata"]["generation"]
        assert lab.status["observedGeneration"] == generation - 1
        lab.lost = set()
        await lab.finish_rollout()
        assert lab.most[role] == 1
        assert lab.condition("Degraded") == ("False", "AsDeclared")

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_member_of_five_gone_for_good__the_others_are_updated_and_may_be_drained() -> None:
    async def scenario() -> None:
        lab = RolloutLab(lock={"replicas": 5})
        lab.nodes.members["lock"] = 5
        await lab.ready()
        lab.lost = {"demo-lock-5"}
        lab.api.remove("pods", "demo-lock-5")
        await lab.round()
        lab.change("one")
        for _ in range(10):
            await lab.round()
        assert len([pod for pod in lab.outdated() if "lock" in pod]) == 4
        lab.clock.now += 600
        for _ in range(30):
            await lab.round()
        assert lab.outdated() == []
        assert lab.most["lock"] == 1
        assert lab.api.get("poddisruptionbudgets", "demo-lock")["spec"]["maxUnavailable"] == 2
        assert lab.api.get("poddisruptionbudgets", "demo-queue")["spec"]["maxUnavailable"] == 1

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_new_pod_without_a_link__no_other_pod_restarts_until_it_has_one() -> None:
    """A peer may learn the new address only after its cached DNS entry expires."""

    async def scenario() -> None:
        lab = await _ready_lab()
        lab.nodes.unlinked = {"queue-1", "queue-3"}
        lab.change("one")
        for _ in range(24):
            await lab.round()
        assert [pod for pod, _ in lab.api.evictions if "queue" in pod] == []
        assert "has no link to queue-" in lab.message("Progressing")
        lab.nodes.unlinked = set()
        await lab.finish_rollout()

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_disruption_budget_refuses__waits_and_reports_it() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.api.eviction_status = 429
        lab.change("one")
        for _ in range(5):
            await lab.round()
        assert lab.most == dict.fromkeys(ROLES, 0)
        assert "disruption budget" in lab.message("Progressing")
        lab.api.eviction_status = 201
        await lab.finish_rollout()

    run(scenario())


def _waiting(reason: str) -> Callable[[Object], None]:
    def change(pod: Object) -> None:
        state = {"waiting": {"reason": reason, "message": "no such image"}}
        pod["status"]["containerStatuses"] = [{"name": "c", "started": False, "state": state}]

    return change


@pytest.mark.slow
@pytest.mark.smoke
def test_change_that_lets_no_pod_start__halts_at_the_first_and_is_fixed_by_the_next() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change("bad")
        await lab.round()
        await lab.round()
        lab.lost = {"demo-lock-3"}
        for _ in range(50):
            await lab.round()
            pod = lab.api.objects.get(("pods", NS, "demo-lock-3"))
            if pod and "deletionTimestamp" not in pod["metadata"]:
                _waiting("CreateContainerConfigError")(pod)
        assert [pod for pod in lab.outdated() if "lock" in pod] == ["demo-lock-1", "demo-lock-2"]
        assert lab.condition("Degraded") == ("True", "MembersNotReady")
        assert "CreateContainerConfigError: no such image" in lab.message("Degraded")
        lab.change("good")
        await lab.round()
        lab.lost = set()
        await lab.finish_rollout()
        assert lab.most["lock"] == 1

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("role", ["lock", "queue", "cache"])
def test_bad_change_of_a_role_of_five__never_takes_down_more_than_one(role: str) -> None:
    async def scenario() -> None:
        lab = RolloutLab(**{role: {"replicas": 5}})
        lab.nodes.members[role] = 5
        await lab.ready()
        lab.change("bad")
        for _ in range(20):
            lab.lost = {name for name, _ in lab.api.evictions if role in name}
            lab.clock.now += 100
            await lab.round()
        assert len(lab.lost) == 1
        lab.process()  # a restarted operator tries one more pod
        for _ in range(20):
            lab.lost = {name for name, _ in lab.api.evictions if role in name}
            lab.clock.now += 100
            await lab.round()
        assert len(lab.lost) == (1 if role == "queue" else 2)

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_two_of_five_queue_nodes_not_ready__the_change_that_fixes_them_reaches_both() -> None:
    async def scenario() -> None:
        lab = RolloutLab(queue={"replicas": 5})
        lab.nodes.members["queue"] = 5
        await lab.ready()
        sick = {"queue-2", "queue-4"}
        lab.lost = {f"demo-{member}" for member in sick}
        lab.nodes.silent = set(sick)
        for _ in range(12):
            await lab.round()
        lab.change("cure")
        for _ in range(6):
            await lab.round()
        assert {pod for pod, _ in lab.api.evictions if "queue" in pod} == lab.lost
        lab.lost, lab.nodes.silent = set(), set()
        await lab.finish_rollout()
        assert lab.most["queue"] == 1

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_every_node_unready_by_a_bad_setting__the_corrected_one_reaches_them() -> None:
    async def scenario() -> None:
        lab = RolloutLab()
        lab.lost = {"demo-cache-1", "demo-cache-2"}
        lab.nodes.unready = dict.fromkeys(
            ("cache-1", "cache-2"), "the backing store is unreachable"
        )
        for _ in range(20):
            await lab.round()
        assert lab.condition("Ready") == ("False", "Forming")
        assert "the backing store is unreachable" in lab.message("Ready")
        await lab.reconcile(after_s=SLOW_START_S)
        assert lab.condition("Degraded") == ("True", "PodsFailing")
        lab.change("good")
        for _ in range(4):
            await lab.round()
        lab.lost = set()
        await lab.finish_rollout()
        assert lab.condition("Ready") == ("True", "Serving")

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("partition", [None, 0])
def test_set_of_the_former_release__taken_over_without_a_restart(partition: int | None) -> None:
    """That release used RollingUpdate, and a user may also have set a rollout partition."""
    strategy: Object = {"type": "RollingUpdate"}
    if partition is not None:
        strategy["rollingUpdate"] = {"partition": partition}

    def pods(lab: RolloutLab) -> dict[str, str]:
        return {
            name: lab.api.get("pods", name)["metadata"]["uid"] for name in lab.api.names("pods")
        }

    async def scenario() -> None:
        lab = await _ready_lab()
        before = pods(lab)
        sets = (*ROLES, "redis", "prometheus")
        for role in sets:
            lab.api.edit(
                "statefulsets", f"demo-{role}",
                lambda obj: obj["spec"].update(updateStrategy=dict(strategy)),
            )  # fmt: skip
        lab.process()
        for _ in range(8):
            await lab.round()
            assert lab.condition("Ready") == ("True", "Serving")
        assert "LockQuorumLost" not in lab.api.reasons()
        assert "MembersNotReady" not in lab.api.reasons()
        for role in sets:
            live = lab.api.get("statefulsets", f"demo-{role}")
            assert live["spec"]["updateStrategy"] == {"type": "OnDelete"}
        assert pods(lab) == before

    run(scenario())


@pytest.mark.slow
def test_operator_killed_at_every_call_of_a_rollout__still_one_by_one() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change("0")
        await lab.finish_rollout()
        calls = len(lab.api.calls)
        assert calls > 200
        for point in itertools.count(1, 29):
            lab.api.forget_calls()
            lab.api.kill_at = point
            lab.change(str(point))
            try:
                await lab.finish_rollout()
            except Killed:
                pass
            else:  # the rollout finished before the crash point
                assert point > calls // 2
                break
            lab.api.kill_at = 0
            lab.process()
            await lab.finish_rollout()
            assert lab.most == {"lock": 1, "queue": 1, "cache": 1}, point

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_paused_midway__no_other_pod_restarts_until_it_is_resumed() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change("one")
        await lab.round()
        await lab.round()
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(paused=True))
        gone = len(lab.api.evictions)
        for _ in range(10):
            await lab.round()
        assert len(lab.api.evictions) == gone
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update(paused=False))
        await lab.finish_rollout()

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_restarted_pod_runs_out_of_memory__degraded_without_waiting_for_it() -> None:
    async def scenario() -> None:
        lab = await _ready_lab()
        lab.change("1")
        while not (evicted := [pod for pod, _ in lab.api.evictions if "-queue-" in pod]):
            await lab.round()
        lab.lost.add(evicted[0])
        await lab.round()
        await lab.reconcile(6)
        assert lab.condition("Degraded") == ("False", "RollingOut")
        killed = {"name": "queue", "state": {"terminated": {"reason": "OOMKilled"}}}
        lab.api.get("pods", evicted[0])["status"]["containerStatuses"] = [killed]
        await lab.reconcile(6)
        assert lab.condition("Degraded") == ("True", "MembersNotReady")
        assert "raise spec.queue.resources.limits.memory" in lab.message("Degraded")

    run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("reason", "degraded"),
    [("CreateContainerConfigError", "MembersNotReady"), ("ContainerCreating", "RollingOut")],
)
@pytest.mark.parametrize("component", ["lock", "redis"])
def test_restarted_pod_does_not_start__degraded_at_once_if_it_cannot(component, reason, degraded):
    async def scenario() -> None:
        lab = await _ready_lab()
        before = {
            name: lab.api.get("pods", name)["metadata"]["uid"] for name in lab.api.names("pods")
        }
        template = {"podTemplate": {"spec": {"tolerations": [{"key": "change"}]}}}
        lab.api.edit("dssclusters", "demo", lambda obj: obj["spec"].update({component: template}))
        new = []
        for _ in range(10):
            await lab.round()
            pods = (lab.api.get("pods", name) for name in lab.api.names("pods"))
            if new := [pod for pod in pods if pod["metadata"]["uid"] not in before.values()]:
                break
        (pod,) = new
        container = {"name": component, "started": False, "state": {"waiting": {"reason": reason}}}
        pod["status"] = {"phase": "Pending", "containerStatuses": [container]}
        await lab.reconcile()
        assert lab.condition("Degraded")[1] == degraded
        assert (reason in lab.message("Degraded")) == (degraded == "MembersNotReady")

    run(scenario())
