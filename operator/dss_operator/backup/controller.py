"""The task that reconciles all DSSBackups: it creates Jobs and CronJobs, and writes the status.

The task polls every few seconds instead of using a kopf watch. The DSSBackup CRD or its permissions
may be missing or installed later, and that must not stop the reconciling of clusters. Every
decision is based on the observed state, so the operator may crash at any API call.
"""

import asyncio
import hashlib
import json
import logging
from http import HTTPStatus
from typing import Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.base.tasks import supervised
from dss.deploy.backup_crd import KIND, PLURAL, VOLUME_RETAINED, backup_of_resource
from dss.deploy.kube.backup import BACKUP_LABEL, Backup, backup_cron_job, backup_job
from dss.deploy.kube.override_checks import template_problems
from dss.deploy.model import DSSCluster
from dss_operator.backup import adoption, destination, report
from dss_operator.backup.runs import STOP_DEADLINE_S, Run, run_of
from dss_operator.changes.tls_default import record_for_restore
from dss_operator.clients.events import Event, event_body
from dss_operator.clients.kube import CLUSTERS, EVENTS, PODS, Api, ApiError, LeaseNotHeld
from dss_operator.cluster import Deps
from dss_operator.observe.members import pod_ready
from dss_operator.observe.observe import read_resource
from dss_operator.observe.pod_problems import STARTUP_GRACE_S, describe_event
from dss_operator.plan.compare import differences
from dss_operator.plan.plan import DECLARED, DIGEST_CHARS
from dss_operator.state import (
    CLUSTER_LABEL,
    Object,
    Resource,
    condition_of,
    ever_ready,
    owner_uid,
    unix,
)
from dss_operator.status import uses_https
from dss_operator.status.ready import State, state_of, with_state

log = logging.getLogger(__name__)

BACKUPS: Final = Api(CLUSTERS.api_version, KIND, PLURAL)
JOBS: Final = Api("batch/v1", "Job", "jobs")
CRON_JOBS: Final = Api("batch/v1", "CronJob", "cronjobs")
_REFUSALS: Final = (HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY)


class BackupController:
    """Reconciles the DSSBackups in all watched namespaces."""

    def __init__(self, deps: Deps) -> None:
        self._deps = deps
        self._kube = deps.kube
        self._listed: dict[str, list[Object]] = {}
        """The metadata of the DSSBackups last listed, by namespace ("" for all namespaces)."""
        self._unreadable: set[str] = set()
        self._idle_until: dict[tuple[str, int], float] = {}
        """The time of the next reconcile of each idle DSSBackup, by (UID, generation)."""
        self._settled: set[str] = set()
        """The UIDs of the finished one-off DSSBackups whose Jobs have all ended."""
        self._volumes: dict[tuple[str, str], State] = {}
        """The volumes that this round has checked, by (namespace, PVC). Backups share PVCs."""

    @supervised
    async def run(self) -> None:
        while True:
            await self._deps.leadership.wait()
            await self.reconcile()
            await asyncio.sleep(self._deps.settings.sample_s)

    async def reconcile(self) -> None:
        """Reconcile each DSSBackup that is due. Errors are logged, not raised."""
        now = self._deps.clock()
        self._volumes.clear()
        self._idle_until = {key: at for key, at in self._idle_until.items() if at > now}
        for namespace in self._deps.settings.watch_namespaces or ("",):
            for obj in await self._list(namespace):
                meta = obj["metadata"]
                key = (meta["uid"], meta["generation"])
                if key in self._idle_until or meta.get("deletionTimestamp"):
                    continue
                try:
                    if not await self._reconcile_backup(obj):
                        self._idle_until[key] = now + self._deps.settings.resync_s
                except LeaseNotHeld:
                    return
                except ApiError as error:
                    log.warning("backup %s/%s: %s", meta["namespace"], meta["name"], error)
                except Exception:
                    log.exception("backup %s/%s: reconcile failed", meta["namespace"], meta["name"])

    async def _list(self, namespace: str) -> list[Object]:
        try:
            found = await self._kube.list(BACKUPS, namespace)
        except ApiError as error:
            if namespace not in self._unreadable:
                log.warning("cannot list DSSBackups, will retry: %s", error)
            self._unreadable.add(namespace)
            return []
        self._unreadable.discard(namespace)
        present = {obj["metadata"]["uid"] for obj in found}
        for meta in self._listed.get(namespace, ()):
            if meta["uid"] not in present:
                self._deps.metrics.forget_backup(meta["namespace"], meta["name"])
                self._settled.discard(meta["uid"])
        self._listed[namespace] = [obj["metadata"] for obj in found]
        return found

    async def _reconcile_backup(self, obj: Object) -> bool:
        """Reconcile one DSSBackup. Return True if a backup is in progress."""
        meta, status = obj["metadata"], obj.get("status") or {}
        try:
            spec = backup_of_resource(obj)
        except ConfigProblem as problem:
            await self._write(obj, status, State("Refused", str(problem)))
            return False
        backup = Backup(
            name=meta["name"], namespace=meta["namespace"], uid=meta["uid"],
            generation=meta["generation"], spec=spec,
        )  # fmt: skip
        saved = (meta.get("annotations") or {}).get(adoption.LAST_SUCCESS, "")
        status = adoption.with_saved_result(status, backup, saved)
        if backup.uid in self._settled and report.is_finished(backup, obj.get("status") or {}):
            await self._write(obj, status, state_of(status), await self._volume_state(backup))
            await self._save_result(backup, status, saved)
            return False
        self._settled.discard(backup.uid)
        overrides = self._deps.settings.allow_pod_overrides
        cluster = await read_resource(
            self._kube, backup.namespace, spec.cluster, allow_overrides=overrides
        )
        operator_id = f"{self._deps.settings.pod_namespace}/{self._deps.leadership.name}"
        if cluster is not None and cluster.status.get("operator") != operator_id:
            self._deps.metrics.forget_backup(backup.namespace, backup.name)
            return False  # the operator that manages a cluster also manages its backups
        runs: list[Run] = []
        missing: list[str] = []
        obstacle = None
        try:
            cron_job = await self._cron_job(backup)
            runs = await self._runs(backup, cron_job)
            status = report.with_finished_runs(status, runs)
            if not report.is_finished(backup, status):
                obstacle = await self._converge(backup, cluster, cron_job, runs)
                if obstacle is None and cluster is not None and not spec.suspend:
                    missing = await self._missing(backup, cluster, status)
        except ApiError as error:
            if error.status not in _REFUSALS:
                raise
            if not report.is_finished(backup, status):
                obstacle = State("Refused", error.message)
        due = report.due_at(backup, status, meta["creationTimestamp"])
        overdue = due is not None and self._deps.wall() > due
        if obstacle and spec.suspend and obstacle.reason != "Refused":
            obstacle = report.SUSPENDED  # It needs no cluster until it is resumed.
        state = obstacle or report.choose_state(
            backup, status, runs, overdue=overdue, missing=missing
        )
        self._update_metrics(backup, status, due)
        await self._write(obj, status, state, await self._volume_state(backup))
        await self._stop_lingering(backup, runs)
        await self._save_result(backup, status, saved)
        active = any(run.active for run in runs)
        if report.is_finished(backup, status) and not active:
            self._settled.add(backup.uid)
        return state.reason == "Running" or active

    async def _missing(self, backup: Backup, cluster: Resource, status: Object) -> list[str]:
        """Describe what the backup's pod lacks.

        The Job or CronJob exists regardless, so that it works as soon as the objects appear.
        """
        assert cluster.spec is not None
        backup = msgspec.structs.replace(backup, https=uses_https(cluster))
        pod = backup_job(backup, cluster.spec)["spec"]["template"]["spec"]
        missing = await destination.missing_objects(self._kube, backup.namespace, pod)
        # An admission webhook may add credentials that the operator cannot see. A success proves
        # that, and the Job of a one-off backup finds out at once.
        if not missing and backup.spec.schedule and report.SUCCESS not in status:
            return await destination.missing_credentials(self._kube, backup, pod)
        return missing

    async def _volume_state(self, backup: Backup) -> State | None:
        """Return the state of the condition VolumeRetained, or None for a backup to S3."""
        if not backup.spec.to.claim_name:
            return None
        key = (backup.namespace, backup.spec.to.claim_name)
        if key not in self._volumes:
            self._volumes[key] = await destination.volume_state(self._kube, *key)
        return self._volumes[key]

    async def _stop_lingering(self, backup: Backup, runs: list[Run]) -> None:
        """Stop the Jobs and pods that outlive their backup container.

        Call this only after the status is written, because deleting a Job also deletes its result.
        Stopping only the pod of a successful backup would make the Job repeat the backup.
        """
        deadline = {"spec": {"activeDeadlineSeconds": STOP_DEADLINE_S}}
        for run in runs:
            for pod in run.lingering_pods:
                await self._kube.merge(PODS, backup.namespace, pod, deadline)
            if run.lingers:
                await self._kube.delete(JOBS, backup.namespace, run.job, uid=run.uid)

    async def _save_result(self, backup: Backup, status: Object, saved: str) -> None:
        """Copy the last success to the DSSBackup's annotation, whose current value is `saved`."""
        value = adoption.saved_result(backup, status)
        if value in ("", saved):
            return
        patch = {"metadata": {"uid": backup.uid, "annotations": {adoption.LAST_SUCCESS: value}}}
        try:
            await self._kube.merge(BACKUPS, backup.namespace, backup.name, patch)
        except ApiError as error:
            log.warning("backup %s/%s: cannot annotate: %s", backup.namespace, backup.name, error)

    async def _cron_job(self, backup: Backup) -> Object | None:
        """Return the CronJob with a scheduled backup's name. Adopt it if it is an orphan."""
        if not backup.spec.schedule:
            return None
        live = await self._kube.get(CRON_JOBS, backup.namespace, backup.cron_job_name)
        if live is not None and adoption.is_orphan(live, backup):
            return await self._adopt(CRON_JOBS, live, backup)
        return live

    async def _adopt(self, api: Api, live: Object, backup: Backup) -> Object:
        name, patch = live["metadata"]["name"], adoption.adoption_patch(live, backup)
        log.info("backup %s/%s: adopting %s %s", backup.namespace, backup.name, api.kind, name)
        return await self._kube.merge(api, backup.namespace, name, patch)

    async def _runs(self, backup: Backup, cron_job: Object | None) -> list[Run]:
        """Return the state of the backup's Jobs, and delete pending Jobs made from an older spec.

        A Job with a mistyped PVC name would otherwise stay pending until its deadline, and keep the
        corrected Job from starting. Orphaned Jobs are adopted.
        """
        labels = f"{BACKUP_LABEL}={backup.name}"
        jobs = await self._kube.list(JOBS, backup.namespace, labels=labels)
        pods = await self._kube.list(PODS, backup.namespace, labels=labels) if jobs else []
        runs = []
        for job in jobs:
            if adoption.is_orphaned_job(job, backup):
                await self._adopt(JOBS, job, backup)
            elif not adoption.is_own_job(job, backup, cron_job):
                continue
            run = run_of(job, pods)
            if run.state == "waiting" and run.made_from != backup.made_from:
                await self._kube.delete(JOBS, backup.namespace, run.job, uid=run.uid)
                continue
            age_s = self._deps.wall() - unix(job["metadata"]["creationTimestamp"])
            if run.state == "waiting" and not run.problem and age_s > STARTUP_GRACE_S:
                about = next((pod for pod in pods if owner_uid(pod) == run.uid), job)
                run.problem = await self._warning(about["metadata"])
            runs.append(run)
        return runs

    async def _warning(self, meta: Object) -> str:
        """Return the text of a Warning Event about a Job or pod, or "" if there is none.

        Quota and volume mount errors appear only in Events.
        """
        fields = f"involvedObject.uid={meta['uid']},type=Warning"
        events = await self._kube.list(EVENTS, meta["namespace"], fields=fields)
        return describe_event(events[0]) if events else ""

    async def _converge(
        self, backup: Backup, cluster: Resource | None, live: Object | None, runs: list[Run]
    ) -> State | None:
        """Create or update the backup's Job or CronJob, and return None.

        If that is not possible, return why, as the reason and message of the Ready condition.
        `live` is the existing CronJob.
        """
        spec, namespace, name = backup.spec, backup.namespace, backup.cron_job_name
        if live is not None and owner_uid(live) != backup.uid:
            return adoption.name_conflict(live, backup)
        if cluster is None or not ever_ready(cluster):
            if live is not None and not live["spec"].get("suspend"):
                await self._kube.merge(CRON_JOBS, namespace, name, {"spec": {"suspend": True}})
            if cluster is None:
                return State("NoCluster", f"there is no DSSCluster {spec.cluster} in {namespace}")
            return State("Waiting", f"the DSSCluster {spec.cluster} has not become ready yet")
        if cluster.spec is None or cluster.spec_error:
            return State("Refused", f"the DSSCluster {spec.cluster}: {cluster.spec_error}")
        overrides = self._deps.settings.allow_pod_overrides
        if problems := template_problems(
            spec.pod_template, "spec.podTemplate", ["backup"], allow_overrides=overrides
        ):
            return State("Refused", "; ".join(problems))
        backup = msgspec.structs.replace(backup, https=uses_https(cluster))
        if spec.to.claim_name:
            await record_for_restore(self._kube, cluster, spec.to.claim_name, enabled=backup.https)
        if spec.schedule:
            desired = backup_cron_job(
                backup, await self._with_running_image(namespace, cluster.spec)
            )
            digest = hashlib.sha256(json.dumps(desired, sort_keys=True).encode()).hexdigest()
            desired["metadata"]["annotations"] = {DECLARED: digest[:DIGEST_CHARS]}
            if live is None or any(not each.extra for each in differences(desired, live)):
                await self._kube.apply(CRON_JOBS, desired, force=True)
        elif not spec.suspend and all(
            run.finished_at and run.made_from != backup.made_from for run in runs
        ):
            job = backup_job(backup, await self._with_running_image(namespace, cluster.spec))
            for other in await self._kube.list(JOBS, namespace, name=job["metadata"]["name"]):
                meta = other["metadata"]
                if all(run.uid != meta["uid"] for run in runs):
                    return adoption.name_conflict(other, backup)
                # An adopted Job has failed. It is named after the previous DSSBackup's generation.
                await self._kube.delete(JOBS, namespace, meta["name"], uid=meta["uid"])
            await self._kube.create(JOBS, namespace, job)
        return None

    async def _with_running_image(self, namespace: str, cluster: DSSCluster) -> DSSCluster:
        """Return the cluster's spec, with `image` set to the image of a ready lock node.

        The backup Job needs an image that is known to work, and `spec.image` may be a broken one.
        If no lock node is ready, any of them is used, because `spec.image` may be unset.
        """
        pods = await self._kube.list(PODS, namespace, labels=f"{CLUSTER_LABEL}={cluster.name}")
        locks = [
            (pod_ready(pod), container["image"])
            for pod in pods
            for container in pod["spec"]["containers"]
            if container["name"] == "lock"
        ]
        images = [image for ready, image in locks if ready] or [image for _, image in locks]
        if not images or cluster.image in images:
            return cluster
        return msgspec.structs.replace(cluster, image=images[0])

    def _update_metrics(self, backup: Backup, status: Object, due: float | None) -> None:
        metrics = self._deps.metrics
        labels = (backup.namespace, backup.spec.cluster, backup.name)
        if success := status.get(report.SUCCESS):
            metrics.backup_success.labels(*labels).set(unix(success["at"]))
        if success or report.FAILURE in status:
            metrics.backup_incomplete.labels(*labels).set(report.is_incomplete(status))
        if due is None:
            metrics.backup_due.remove_by_labels({"namespace": labels[0], "backup": backup.name})
        else:
            metrics.backup_due.labels(*labels).set(due)

    async def _write(
        self, obj: Object, status: Object, state: State, volume: State | None = None
    ) -> None:
        """Write a DSSBackup's status if it changed.

        `state` is the reason and message of the Ready condition. If they changed, emit an Event.
        `volume` is the same for the condition VolumeRetained.
        """
        meta, previous = obj["metadata"], obj.get("status") or {}
        generation, now = meta["generation"], self._deps.wall()
        status = with_state(status, state, generation, now, report.GOOD)
        if volume is not None:
            status["conditions"].append(report.volume_condition(volume, previous, generation, now))
        if status == previous:
            return
        kind = {"apiVersion": BACKUPS.api_version, "kind": KIND}
        identity = {key: meta[key] for key in ("name", "namespace", "uid")}
        await self._kube.apply_status(kind | {"metadata": identity, "status": status}, BACKUPS)
        if state != state_of(previous):
            await self._emit(kind | identity, state, warning=state.reason in report.ALARMING)
        reported = condition_of(previous, VOLUME_RETAINED).get("message")
        if volume and volume.reason in report.VOLUME_AT_RISK and volume.message != reported:
            await self._emit(kind | identity, volume, warning=True)
        note = report.previous_clusters_note(status)
        if note and note != report.previous_clusters_note(previous):
            await self._emit(kind | identity, State("PreviousCluster", note), warning=True)
        if status.get(report.SUCCESS) != previous.get(report.SUCCESS):
            for warning in report.warnings(status):
                await self._emit(kind | identity, warning, warning=True)

    async def _emit(self, about: Object, state: State, *, warning: bool) -> None:
        log.info("backup %s/%s: %s: %s", about["namespace"], about["name"], *state)
        event = Event("Warning" if warning else "Normal", *state)
        body = event_body(about, event, self._deps.settings.pod_id)
        await self._kube.create(EVENTS, about["namespace"], body)
