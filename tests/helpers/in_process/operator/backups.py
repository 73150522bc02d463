"""A test fixture for one DSSBackup, which also simulates the Job and CronJob controllers."""

import json
from typing import Any

from dss_operator.backup.controller import BackupController
from dss_operator.state import condition_of, timestamp
from dss_operator.status.ready import State, state_of
from helpers.fakes.kube_api import Object
from helpers.in_process.operator.reconciler import NS, Lab


class BackupLab:
    def __init__(self, lab: Lab, name: str = "b", **spec: Any) -> None:
        self.lab, self.api, self.name = lab, lab.api, name
        spec = {"cluster": "demo", "to": {"claimName": "backups"}} | spec
        self._add("dssbackups", {"name": name}, spec=spec)
        for claim in ("backups", "other", "larger"):
            if not self.api.has("persistentvolumeclaims", claim):
                self.add_claim(claim)
        self.restart()

    def add_claim(self, name: str, policy: str = "Retain") -> Object:
        """Create a PVC that is bound to the volume `pv-NAME`, which has the reclaim `policy`."""
        volume = {"name": f"pv-{name}", "namespace": ""}
        spec = {"persistentVolumeReclaimPolicy": policy}
        self.api.add("persistentvolumes", {"metadata": volume, "spec": spec})
        bound = {"spec": {"volumeName": volume["name"]}, "status": {"phase": "Bound"}}
        return self._add("persistentvolumeclaims", {"name": name}, **bound)

    def condition(self, kind: str = "Ready") -> tuple[str, str]:
        """Return the status and reason of a condition."""
        found = condition_of(self.status, kind)
        return found["status"], found["reason"]

    def restart(self) -> None:
        self.controller = BackupController(self.lab.deps())

    async def reconcile(self, after_s: float = 31.0) -> State:
        self.lab.clock.now += after_s
        await self.controller.reconcile()
        return state_of(self.status)

    async def change(self, **spec: Any) -> State:
        self.api.edit("dssbackups", self.name, lambda obj: obj["spec"].update(spec))
        return await self.reconcile(1)

    def recreated(self, **spec: Any) -> BackupLab:
        """Delete the DSSBackup as `--cascade=orphan` does, and return a new one of its name."""
        uid = self.metadata["uid"]
        for obj in self.api.objects.values():
            if any(owner["uid"] == uid for owner in obj["metadata"].get("ownerReferences", ())):
                obj["metadata"]["ownerReferences"] = []
        self.api.remove("dssbackups", self.name)
        return BackupLab(self.lab, self.name, **spec)

    @property
    def metadata(self) -> Object:
        return self.api.get("dssbackups", self.name)["metadata"]

    @property
    def status(self) -> Object:
        return self.api.objects.get(("dssbackups", NS, self.name), {}).get("status", {})

    def metric(self, name: str, unit: str = "_timestamp_seconds") -> float | None:
        labels = {"namespace": NS, "cluster": "demo", "backup": self.name}
        name = f"dss_operator_backup_{name}{unit}"
        return self.lab.metrics.registry.get_sample_value(name, labels)

    def fire(self, job: str) -> Object:
        """Create a Job from the CronJob's template, as if its schedule had fired."""
        template = self.api.get("cronjobs", f"{self.name}-backup")["spec"]["jobTemplate"]
        return self._add("jobs", template["metadata"] | {"name": job}, spec=template["spec"])

    def pod(self, job: str, phase: str, sidecar: Object | None = None, **state: Object) -> None:
        """Set a Job's pod. `state` is that of the backup container, `sidecar` that of another."""
        live = self.api.get("jobs", job)
        owners = [{"uid": live["metadata"]["uid"], "controller": True}]
        meta = live["spec"]["template"]["metadata"] | {"name": job, "ownerReferences": owners}
        containers = [{"name": "a-proxy", "state": sidecar}] if sidecar else []
        containers.append({"name": "backup", "state": state})
        self._add("pods", meta, status={"phase": phase, "containerStatuses": containers})

    def succeed(self, job: str, **result: Any) -> None:
        message = json.dumps({"name": "made", "bytes": 12} | result)
        self.pod(job, "Succeeded", terminated={"exitCode": 0, "message": message})
        self.end(job, "Complete", "")

    def fail(self, job: str, message: str) -> None:
        self.pod(job, "Failed", terminated={"exitCode": 1, "reason": "Error", "message": message})
        self.end(job, "Failed", "BackoffLimitExceeded")

    def end(self, job: str, kind: str, reason: str) -> None:
        at = timestamp(self.lab.clock.wall())
        condition = {"type": kind, "status": "True", "reason": reason, "lastTransitionTime": at}
        self.api.get("jobs", job)["status"] = {"conditions": [condition]}

    def _add(self, plural: str, meta: Object, **body: Object) -> Object:
        made = self.api.add(plural, {"metadata": meta | {"namespace": NS}, **body})
        made["metadata"]["creationTimestamp"] = timestamp(self.lab.clock.wall())
        return made
