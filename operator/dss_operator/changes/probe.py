"""Finds out, before a member is touched, whether its new pod and volume can work on a machine.

Kubernetes gives the proof: it admits the member's pod in a dry run, and runs the probe pod.
"""

from typing import Final

from msgspec.structs import replace

from dss.deploy.kube.move import MOVE, Move, member_pod, probe_pod, terms_for
from dss.deploy.kube.peer_rules import repelling_terms
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.machines import Volume, is_provisioned, spare_volume
from dss_operator.changes.moves import Component, Refused
from dss_operator.clients.kube import PODS, PVCS, Kube
from dss_operator.observe.members import unschedulable
from dss_operator.observe.pod_problems import describe_pod
from dss_operator.state import Object, unix

SCHEDULE_S: Final = 60.0
"""How long the probe may wait for its volume. An automatic move also waits so long for capacity."""
PVC_WAIT_S: Final = 5.0
"""How long the scheduler may take to notice the probe's PVC, which is created after the pod."""


class Probe:
    """The probe of one move, in one reconcile."""

    def __init__(
        self, context: ReconcileContext, kube: Kube, move: Move, pvc: Object, volume: Volume
    ) -> None:
        self._context, self._kube, self._move = context, kube, move
        self._component = Component(context, move.component)
        self._pvc, self._volume = pvc, volume
        self._pvc_name = f"{context.ref.name}-{MOVE}-data"

    async def start(self, candidates: list[str]) -> str:
        """Create the probe pod, and return the progress. May raise ApiError."""
        ref, volume, live = self._context.ref, self._volume, self._component.stateful_set
        # The probe must not use up a volume that an administrator has prepared.
        with_volume = volume.is_local and not await self.spare_volume(candidates[0])
        if with_volume and await self._own_pvc():
            return f"waiting for the deletion of the PVC {self._pvc_name}"
        await self._kube.create(PODS, ref.namespace, member_pod(ref, live), dry_run=True)
        member = self._component.pods[self._move.member]
        neighbours = await self._kube.list(PODS, ref.namespace, convert=self._if_it_matters)
        for pod in neighbours if volume.is_local else ():
            name = pod["metadata"]["name"]
            if self._uses_pvc(pod) and name != member["metadata"]["name"]:
                raise Refused(f"the pod {name} also uses its PVC. Delete that pod first")
        probe = probe_pod(
            ref, live, member, terms_for(candidates), [] if volume.is_local else volume.terms,
            repelled=repelling_terms(member, neighbours), with_volume=with_volume,
        )  # fmt: skip
        await self._kube.create(PODS, ref.namespace, probe)
        return f"trying {candidates[0] if len(candidates) == 1 else 'the free machines'}"

    async def with_target(self, target: str) -> Move:
        """Return the move to the machine on which the probe has run.

        Raises:
            Refused: the member's new volume could not be tied to that machine.
        """
        if not self._volume.is_local:
            return replace(self._move, target=target)
        spare = await self.spare_volume(target)
        if not spare and not is_provisioned(await self._own_pvc()):
            raise Refused(
                f"its StorageClass did not create a volume for {target}. Prepare a "
                "PersistentVolume there, or use the volumeBindingMode WaitForFirstConsumer"
            )
        return replace(
            self._move, target=target, pvc_uid=self._pvc["metadata"]["uid"], volume=spare
        )

    async def progress(self, probe: Object) -> str:
        """Return what an unready probe waits for, or raise Refused if waiting is of no use."""
        move = self._move
        cause, refusal = describe_pod(probe)[0], unschedulable(probe)
        is_late = self._context.now > move.started + SCHEDULE_S
        if (status := probe.get("status") or {}).get("phase") == "Failed":
            cause = status.get("message") or "the probe pod failed"
        if refusal and _has_volume(probe):
            pvc = await self._own_pvc()
            if pvc and is_provisioned(pvc):
                # The scheduler has chosen a machine, but the pod still shows its last refusal.
                if not is_late:
                    return f"waiting for the test volume {self._pvc_name}"
                cause = f"its StorageClass did not provision the PVC {self._pvc_name} in time"
            elif "persistentvolumeclaim" in cause.lower():
                if self._context.now < unix(refusal["lastTransitionTime"]) + PVC_WAIT_S:
                    return move.message
                cause = self._describe_missing_volume(pvc)
        if not cause or not (move.requested or is_late):
            return move.message
        problem = "that machine cannot run it" if move.named else "no free machine can run it"
        if move.requested or refusal:
            raise Refused(f"{problem}: {cause}")
        return f"{problem}: {cause}"

    def _describe_missing_volume(self, pvc: Object | None) -> str:
        if pvc is None:
            return f"the PVC {self._pvc_name} was not created. Check the ResourceQuota"
        name = pvc["spec"].get("storageClassName")
        needed = f"the StorageClass {name}" if name else "a default StorageClass"
        return f"a new PVC gets no volume. Check that {needed} exists"

    async def spare_volume(self, machine: str) -> str:
        """Return the PersistentVolume that is prepared for the member on a machine, or ""."""
        if self._volume.is_provisioned:
            return ""
        (template,) = self._component.stateful_set["spec"]["volumeClaimTemplates"]
        return await spare_volume(self._kube, machine, self._pvc, template)

    def _if_it_matters(self, pod: Object) -> Object | None:
        has_anti_affinity = "podAntiAffinity" in pod["spec"].get("affinity", {})
        return pod if has_anti_affinity or self._uses_pvc(pod) else None

    def _uses_pvc(self, pod: Object) -> bool:
        claims = (each.get("persistentVolumeClaim", {}) for each in pod["spec"].get("volumes", ()))
        return any(each.get("claimName") == self._pvc["metadata"]["name"] for each in claims)

    async def _own_pvc(self) -> Object | None:
        found = await self._kube.list(PVCS, self._context.ref.namespace, name=self._pvc_name)
        return found[0] if found else None


def _has_volume(probe: Object) -> bool:
    return any(each["name"] == "data" for each in probe["spec"].get("volumes", ()))
