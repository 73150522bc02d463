"""Moves a member to another machine, on request or to restore the spread, as moves.py allows.

| Step    | Action                                     | Ends when                           |
|---------|--------------------------------------------|-------------------------------------|
| probe   | run the probe pod on a free machine        | it is ready, which gives the target |
| guide   | replace it with the guide pod              | the guide is ready                  |
| release | evict the member, then delete a local PVC  | at once                             |
| arrive  | tie the new pod to the target (arrival.py) | the pod is scheduled                |
| rejoin  | none: replacer.py admits the empty member  | the member has its data             |

The step follows from the recorded `Move` and the live objects, so a new operator process resumes
it. Until the PVC is deleted, a move that fails costs at most a restart of the member.
"""

from collections.abc import Callable
from http import HTTPStatus
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.deploy.kube.move import (
    MOVE,
    MOVE_TO,
    PREPARE_S,
    RECORD,
    Move,
    guide_pods,
    is_guide,
    recorded_move,
    requested_machine,
)
from dss_operator.changes import arrival
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.healing import reason_data_is_needed
from dss_operator.changes.machines import machine_of_volume, usable_machines, volume_of
from dss_operator.changes.moves import (
    COMPONENTS,
    FAILURES_MAX,
    Component,
    Refused,
    cluster_problem,
    reason_to_stay,
)
from dss_operator.changes.probe import SCHEDULE_S, Probe
from dss_operator.changes.redis import switch_over
from dss_operator.clients.events import Event
from dss_operator.clients.kube import PODS, PVCS, ApiError, Kube
from dss_operator.clients.node_client import NodeClient
from dss_operator.observe.members import pod_ready
from dss_operator.observe.observe import api_of
from dss_operator.observe.pod_problems import describe_pod
from dss_operator.observe.redis_pair import newest_report, other_server, serving_primary
from dss_operator.state import Object, owner_uid

ARRIVE_S: Final = 120.0
"""How long the new pod waits for its volume, or for the scheduler, before it may go elsewhere."""
START_S: Final = 900.0
"""How long a move waits for the new pod to run. Copying the data may take longer."""
RETRY_S: Final = 86_400.0
"""The longest backoff after an automatic move has failed, before the usual wait starts."""
SCAN_S: Final = 120.0
"""The longest interval between two searches for a free machine, each of which lists all Nodes."""
_DENIED: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY)
"""The statuses with which RBAC and admission control refuse a request, so a retry is of no use."""


class Mover:
    """Moves the members of one cluster."""

    def __init__(self, kube: Kube, nodes: NodeClient) -> None:
        self._kube, self._nodes = kube, nodes
        self._free_since: dict[str, dict[str, float]] = {}
        """For each crowded component, when each machine was first found free."""
        self._backoff_s: dict[str, float] = {}
        """For each crowded component, the last backoff. A newly free machine is exempt."""
        self._scans: dict[str, tuple[float, list[str]]] = {}
        """For each component, the time and the result of the last search for usable machines."""

    async def reconcile(
        self, context: ReconcileContext, new_context: Callable[[], ReconcileContext]
    ) -> None:
        """Start a move, or take its next step. May raise ApiError or LeaseNotHeld.

        Args:
            new_context: returns a context that polls the members again.
        """
        peers = context.observed.owned.get(("ConfigMap", f"{context.ref.name}-peers"))
        if peers is None:
            return
        move = before = recorded_move(peers)
        if move.phase != "Running" and not await _lift_hold(context, self._kube, move):
            # The first step needs no record: a probe without one is deleted, and created again.
            move = await self._start(context, move)
        if move.phase == "Running":
            move = await _MoveStep(context, self._kube, self._nodes, move).take(new_context)
            if move.phase == "Failed" and not move.requested:
                tried = self._free_since.get(move.component, {})
                first_s = max(SCHEDULE_S, context.spec.healing.after_seconds)
                backoff_s = min(RETRY_S, 2 * self._backoff_s.get(move.component, 0) or first_s)
                self._backoff_s[move.component] = backoff_s
                tried.update(dict.fromkeys(tried, context.now + backoff_s))
        if move != before:
            await self._store(context, peers, move)
            if move.phase != "Running":
                await _lift_hold(context, self._kube, move)
        text = f"moving {move.member} from {move.source}: {move.message}"
        if move.phase == "Running":
            context.findings.in_progress.append(("Moving", text))
        if (move.phase, move.started) != (before.phase, before.started):
            events = {
                "Running": Event("Normal", "MoveStarted", text),
                "Succeeded": Event("Normal", "Moved", move.message),
                "Failed": Event("Warning", "MoveFailed", move.message),
            }
            context.findings.events.append(events[move.phase])

    async def _store(self, context: ReconcileContext, peers: Object, move: Move) -> None:
        namespace, meta = context.ref.namespace, peers["metadata"]
        pod = Component(context, move.component).pods.get(move.member)
        if move.phase != "Running" and move.requested and _is_live(pod, move.pod_uid):
            done = {"metadata": {"annotations": {MOVE_TO: None}}}
            await self._kube.merge(PODS, namespace, f"{context.ref.name}-{move.member}", done)
        record = {RECORD: msgspec.json.encode(move).decode()}
        patch = {"metadata": {"annotations": record, "resourceVersion": meta["resourceVersion"]}}
        await self._kube.merge(api_of("ConfigMap"), namespace, meta["name"], patch)

    async def _start(self, context: ReconcileContext, last: Move) -> Move:
        """Return a new move, or else the last one. Requested moves come first."""
        components = [Component(context, name) for name in COMPONENTS]
        for component in components:
            for member, pod in component.pods.items():
                if requested_machine(pod) is not None:
                    return await self._new_move(context, component, member, last)
        unspread = {each.name for each in components if not each.is_spread}
        last = replace(last, failures={k: v for k, v in last.failures.items() if k in unspread})
        self._free_since = {k: v for k, v in self._free_since.items() if k in unspread}
        self._backoff_s = {k: v for k, v in self._backoff_s.items() if k in unspread}
        due = []
        for component in (each for each in components if each.crowded):
            try:
                due.append((component, await self._due_member(context, component, last)))
            except Refused as refusal:
                context.findings.unmoved.append(str(refusal))
            except ApiError as error:  # this must not hold up the rest of the reconcile
                context.findings.unmoved.append(error.message)
        return await self._new_move(context, *due[0], last) if due else last

    async def _due_member(self, context: ReconcileContext, component: Component, last: Move) -> str:
        """Return the member of a crowded component to move now, or raise Refused."""
        after_s, failures = (
            context.spec.healing.after_seconds,
            last.failures.get(component.name, []),
        )
        if not after_s:
            raise Refused(
                "spec.healing.afterSeconds is 0. Once a machine is free, use kubectl dss move"
            )
        scanned_at, machines = self._scans.get(component.name, (0.0, []))
        if context.now >= scanned_at + min(SCAN_S, after_s / 2):
            machines = await usable_machines(self._kube, component.stateful_set)
            self._scans[component.name] = context.now, machines
        known = self._free_since.get(component.name, {})
        self._free_since[component.name] = free = {
            each: known.get(each, context.now)
            for each in machines
            if component.is_free(each) and each not in failures
        }
        if sum(map(bool, failures)) >= FAILURES_MAX or (any(failures) and not free):
            raise Refused(
                f"moving a {component.name} pod has failed. Correct the cause in the MoveFailed "
                "Event, and use kubectl dss move"
            )
        if not free:
            raise Refused("no machine is free")
        if context.now < min(free.values()):
            raise Refused("the last attempt failed (see the MoveFailed Event), and will be retried")
        wait_s = after_s * 2 ** len(failures)
        if context.now < min(free.values()) + wait_s:
            raise Refused(f"a machine must be free for {wait_s} s (see spec.healing.afterSeconds)")
        member = await component.next_to_move()
        if problem := await cluster_problem(context) or await reason_to_stay(context, member):
            raise Refused(problem)
        volume = await volume_of(self._kube, component.pvc(member))
        if volume is None or (volume.is_local and not volume.is_provisioned):
            raise Refused(
                "the volumes are not provisioned on demand. Prepare one on a free machine, and "
                "use kubectl dss move --to"
            )
        return member

    async def _new_move(
        self, context: ReconcileContext, component: Component, member: str, last: Move
    ) -> Move:
        pod, pvc = component.pods[member], component.pvc(member)
        source = component.machines[member]
        if pvc and not source:
            source = (await machine_of_volume(self._kube, pvc)).name
        return Move(
            phase="Running",
            member=member,
            requested=requested_machine(pod) is not None,
            started=context.now,
            pod_uid=pod["metadata"]["uid"],
            source=source or "its machine",
            message="looking for a machine",
            failures=last.failures,
            named=bool(requested_machine(pod)),
        )


class _MoveStep:
    """The work that one reconcile does for a running move."""

    def __init__(
        self, context: ReconcileContext, kube: Kube, nodes: NodeClient, move: Move
    ) -> None:
        self._context, self._kube, self._nodes, self._move = context, kube, nodes, move
        self._component = Component(context, move.component)
        self._pod = self._component.pods.get(move.member)
        self._pvc = self._component.pvc(move.member)
        self._name = f"{context.ref.name}-{move.member}"
        if move.target and self._pod and not self._pod["spec"].get("nodeName"):
            uid = self._pod["metadata"]["uid"]
            # The guide may have repelled the first new pod, even if the guide is gone by now.
            if uid != move.pod_uid and (_helper(context) or not move.held_uid):
                self._move = replace(move, held_uid=uid)

    async def take(self, new_context: Callable[[], ReconcileContext]) -> Move:
        """Take the next step, and return the move to record."""
        move = self._move
        is_stopped = not _is_live(self._pod, move.pod_uid)
        is_released = not _is_live(self._pvc, move.pvc_uid) if move.pvc_uid else is_stopped
        try:
            if move.target and is_released:
                return await self._rejoin()
            if is_stopped:
                return self._failed("it restarted with its volume", "" if move.target else None)
            self._check_wanted()
            if not move.target:
                return await self._probe()
            return replace(move, message=await self._guide() or await self._release(new_context))
        except Refused as refusal:
            return self._failed(str(refusal))
        except ApiError as error:
            if error.status in _DENIED and not move.target:
                return self._failed(error.message)
            return replace(move, message=error.message)

    def _failed(self, reason: str, target: str | None = None) -> Move:
        """End the move. With `target`, it has restarted the member, and counts as a failure."""
        move, failures = self._move, dict(self._move.failures)
        if target is not None and not move.requested:
            failures[move.component] = [*failures.get(move.component, []), target]
        message = f"cannot move {move.member}: {reason}"
        return replace(move, phase="Failed", message=message, failures=failures)

    def _check_wanted(self) -> None:
        assert self._pod is not None
        move, context = self._move, self._context
        if move.requested and requested_machine(self._pod) is None:
            raise Refused("the request was withdrawn")
        if not move.requested and not context.spec.healing.after_seconds:
            raise Refused("spec.healing.afterSeconds is 0")
        if not move.requested and move.member not in self._component.crowded:
            raise Refused("the other members have left its machine")
        if context.now > move.started + PREPARE_S:
            raise Refused(f"timed out after {PREPARE_S} s: {move.message}")

    async def _new_probe(self) -> Probe:
        volume = await volume_of(self._kube, self._pvc)
        if self._pvc is None or volume is None:
            raise Refused("it has no volume yet")
        if volume.is_local and not volume.is_provisioned and not self._move.named:
            raise Refused(
                "its volume was provisioned by hand. Name a machine that has an Available "
                "PersistentVolume with kubectl dss move --to"
            )
        return Probe(self._context, self._kube, self._move, self._pvc, volume)

    async def _probe(self) -> Move:
        context, move, pod = self._context, self._move, _helper(self._context)
        is_due = pod is None and not await self._is_primary()
        if is_due and (problem := await reason_to_stay(context, move.member)):
            raise Refused(problem)
        probe = await self._new_probe()
        if pod is None:
            return replace(move, message=await probe.start(await self._candidates()))
        if not pod_ready(pod):
            return replace(move, message=await probe.progress(pod))
        return await probe.with_target(pod["spec"]["nodeName"])

    async def _candidates(self) -> list[str]:
        assert self._pod is not None
        move, component = self._move, self._component
        machines = await usable_machines(self._kube, component.stateful_set)
        if named := requested_machine(self._pod):
            if named == move.source:
                raise Refused(f"it is already on {named}")
            if named not in machines:
                raise Refused(f"{named[:253]} is not a ready Node that accepts this pod")
            return [named]
        excluded = [move.source, *([] if move.requested else move.failures.get(component.name, []))]
        if free := [each for each in machines if component.is_free(each) and each not in excluded]:
            return free
        raise Refused(
            f"no machine is free. Add one that accepts this pod and runs no {component.name} member"
        )

    async def _guide(self) -> str:
        """Replace the probe with the guide. Return what is awaited, or "" once the guide runs."""
        context, helper = self._context, _helper(self._context)
        if helper is None:
            await self._create_guide()
        elif not is_guide(helper) or (helper.get("status") or {}).get("phase") == "Failed":
            # The kubelet rejects the guide while it still counts the probe's resources.
            await _delete_helper(context, self._kube)
        elif pod_ready(helper):
            return ""
        return f"preparing {self._move.target}"

    async def _create_guide(self) -> None:
        ref, live = self._context.ref, self._component.stateful_set
        for guide in guide_pods(ref, live, self._move):
            try:
                await self._kube.create(PODS, ref.namespace, guide)
            except ApiError as error:
                if error.status not in _DENIED:
                    raise
                denial = error.message
            else:
                return
        raise Refused(denial)

    async def _is_primary(self) -> bool:
        pair = newest_report(await self._context.poll())
        is_replicated = pair is not None and pair.state == "replicated"
        return is_replicated and serving_primary(pair) == self._move.member

    async def _release(self, new_context: Callable[[], ReconcileContext]) -> str:
        """Evict the member and delete its local volume, if that is safe. Return the progress."""
        context, move = self._context, self._move
        if move.target not in await self._candidates():
            raise Refused(f"{move.target} is no longer free")
        if move.volume:
            spare = await (await self._new_probe()).spare_volume(move.target)
            if spare != move.volume:
                raise Refused(f"the PersistentVolumes on {move.target} have changed. Try again")
        if not move.requested and (problem := await cluster_problem(context)):
            return problem
        if await self._is_primary():
            context.findings.members_changed = True
            problem = await switch_over(context, self._nodes, other_server(move.member))
            return problem or "making it the standby"
        if problem := await reason_to_stay(context, move.member):
            return problem
        # The eviction comes first: it can be refused, and unlike the deletion it can be undone.
        context.findings.members_changed = True
        await self._kube.evict(context.ref.namespace, self._name, move.pod_uid)
        if move.pvc_uid and not await reason_data_is_needed(
            new_context(), move.component, move.member
        ):
            pvc = f"data-{self._name}"
            await self._kube.delete(PVCS, context.ref.namespace, pvc, uid=move.pvc_uid)
        return "stopping it"

    async def _rejoin(self) -> Move:
        move, component, pod = self._move, self._component, self._pod
        if component.members and move.member not in component.members:
            raise Refused("it is no longer a member")
        is_running = pod_ready(pod) or await self._context.responds(move.member)
        is_blocked = self._pvc is not None and self._pvc["metadata"]["uid"] == move.pvc_uid
        if not (is_running or is_blocked) and self._context.now > move.started + START_S:
            return self._failed("its new pod does not run: see the Degraded condition", "")
        machine = component.machines.get(move.member)
        if pod is None or pod["metadata"].get("deletionTimestamp"):
            return replace(move, message="waiting for its new pod")
        if not machine:
            return await self._arrive(pod)
        if is_blocked:
            return replace(move, message=await self._unblock_deletion(pod))
        if machine != move.target and not move.target_failed:
            usable = await usable_machines(self._kube, component.stateful_set)
            if move.target not in usable:
                return replace(move, target_failed=True)
        await _delete_helper(self._context, self._kube)
        # A peer that is down must not keep this move open, because it may need one itself.
        peers = (each for each in component.members if each != move.member)
        down = next((each for each in peers if not pod_ready(component.pods.get(each))), "")
        if problem := await component.problem(without=down):
            return replace(move, message=f"it is rejoining on {machine}: {problem}")
        is_crowded = move.member in component.crowded
        if machine != move.target and (move.named or machine == move.source or is_crowded):
            reason = f"the scheduler chose {machine}, not {move.target}"
            reason += f": {move.abandoned}" if move.abandoned else ""
            return self._failed(reason, "" if move.target_failed else move.target)
        message = f"moved {move.member} from {move.source} to {machine}"
        if is_crowded:
            message += f". Losing {machine} would now stop the {component.name} members"
        return replace(move, phase="Succeeded", message=message)

    async def _arrive(self, pod: Object) -> Move:
        """Take the next step for the member's new pod, which is not scheduled yet."""
        context, kube, move, pvc = self._context, self._kube, self._move, self._pvc
        waiting = replace(move, message="waiting for its new pod")
        if pvc is None:
            await arrival.recreate(kube, pod)
            return waiting
        if pvc["metadata"].get("deletionTimestamp"):
            return waiting
        if move.abandoned:
            problem = await arrival.abandon(context, kube, move, pvc)
            await _lift_hold(context, kube, move)
            return replace(move, message=problem) if problem else waiting
        if move.target not in await usable_machines(kube, self._component.stateful_set):
            return replace(move, target_failed=True, abandoned="it no longer accepts the pod")
        try:
            has_volume = await arrival.place(kube, move, pod, pvc)
        except ApiError as error:
            if error.status not in _DENIED:
                raise
            return replace(move, abandoned=error.message)
        is_lifted = has_volume and await _lift_hold(context, kube, move)
        if is_lifted or not move.arriving_since:
            move = replace(move, arriving_since=context.now)
        if context.now > move.arriving_since + ARRIVE_S:
            cause = describe_pod(pod)[0] if has_volume else "it got no volume there"
            return replace(move, abandoned=cause or "it was not scheduled")
        return replace(move, message=f"starting it on {move.target}")

    async def _unblock_deletion(self, pod: Object) -> str:
        """Remove a pod that was created just before its PVC's deletion, and so holds it up."""
        context, uid = self._context, pod["metadata"]["uid"]
        if problem := await reason_to_stay(context, self._move.member):
            return problem
        context.findings.members_changed = True
        await self._kube.evict(context.ref.namespace, self._name, uid)
        return "stopping it"


def _is_live(obj: Object | None, uid: str) -> bool:
    meta = obj["metadata"] if obj else {}
    return meta.get("uid") == uid and not meta.get("deletionTimestamp")


def _helper(context: ReconcileContext) -> Object | None:
    """Return the probe or the guide, whichever exists."""
    pod = context.observed.pods.get(f"{context.ref.name}-{MOVE}")
    return pod if pod and owner_uid(pod) == context.ref.uid else None


async def _delete_helper(context: ReconcileContext, kube: Kube) -> bool:
    """Delete the probe or the guide. Return False if there was none."""
    if pod := _helper(context):
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        await kube.delete(PODS, context.ref.namespace, name, uid=uid, immediate=True)
    return pod is not None


async def _lift_hold(context: ReconcileContext, kube: Kube, move: Move) -> bool:
    """Delete the probe or the guide, and unblock the member. Return True if one existed."""
    had_helper = await _delete_helper(context, kube)
    pod = context.observed.pods.get(f"{context.ref.name}-{move.member}")
    if pod and _is_live(pod, move.held_uid) and not pod["spec"].get("nodeName"):
        # The guide's deletion does not make the scheduler retry this pod for five minutes.
        await arrival.recreate(kube, pod)
    return had_helper
