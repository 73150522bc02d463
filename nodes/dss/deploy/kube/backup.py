"""Render a DSSBackup as a Job or CronJob that runs `dss backup` in the node image.

The DSSBackup owns the Job or CronJob, which `dss_operator.backup` creates and monitors. Backup pods
do not have the cluster's label, so that they are not mistaken for DSS nodes.
"""

from typing import Final

import msgspec

from dss.deploy.backup_crd import KIND
from dss.deploy.backup_spec import (
    ACCEPT_INCOMPLETE,
    OPTIONS_VARIABLE,
    BackupLocation,
    BackupSpec,
    S3Spec,
)
from dss.deploy.kube.names import MANAGER, ClusterRef, Object, owner_reference, service_host
from dss.deploy.kube.nodes import NODE_UID
from dss.deploy.kube.overrides import for_short_lived_pod, with_overrides, without_peer_rules
from dss.deploy.kube.pods import (
    common_pod_spec,
    container_security,
    mount,
    resources,
    secret_volume,
)
from dss.deploy.kube.tls import CA_FILE, bundle_volume, tls_mount
from dss.deploy.model import HTTP_PORT, DSSCluster

BACKUP_LABEL: Final = "dss.io/backup"
CONTAINER: Final = "backup"
"""The name of the container that runs `dss backup`. A backup pod may have other containers."""
MADE_FROM: Final = "dss.io/made-from"
"""The Job annotation that records the `uid/generation` of the Job's DSSBackup."""
FOLDER: Final = "dss.io/folder"
"""The Job annotation that records the backup's destination folder.

The DSSBackup's spec may name another folder by the time the Job finishes.
"""
CLAIM_PATH: Final = "/backup"
_CA_PATH: Final = "/etc/dss/s3"
RETRIES_MAX: Final = 2
"""The Job's `backoffLimit`. Retries after 10 s and 20 s outlast an election or a node restart."""
JOB_TTL_S: Final = 86_400
"""How long a finished backup Job is kept so that its log can be read.

During that time, the Job's pod blocks deletion of the backup's PVC.
"""


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """The identity and spec of a DSSBackup object."""

    name: str
    namespace: str
    uid: str
    generation: int
    spec: BackupSpec
    https: bool = False
    """True if the cluster's nodes are to be reached over TLS."""

    @property
    def folder(self) -> str:
        """The backup's destination folder.

        Each DSSBackup has its own folder, so that pruning old backups never deletes those of
        another DSSBackup.
        """
        return "/".join(filter(None, (self.spec.to.path, self.namespace, self.name)))

    @property
    def made_from(self) -> str:
        return f"{self.uid}/{self.generation}"

    @property
    def cron_job_name(self) -> str:
        return f"{self.name}-backup"


def backup_job(backup: Backup, cluster: DSSCluster) -> Object:
    """Return the Job for a one-off backup.

    The Job's name includes the DSSBackup's `metadata.generation`, so reconciling the same spec
    again cannot create a second Job.
    """
    job = _job(backup, cluster)
    head = _base_object(backup, "Job", f"{backup.name}-backup-{backup.generation}")
    return head | {"metadata": head["metadata"] | job["metadata"], "spec": job["spec"]}


def backup_cron_job(backup: Backup, cluster: DSSCluster) -> Object:
    """Return the CronJob for scheduled backups, which run even while the operator is down."""
    spec = {
        "schedule": backup.spec.schedule,
        "timeZone": backup.spec.time_zone,
        "suspend": backup.spec.suspend,
        "concurrencyPolicy": "Forbid",
        "successfulJobsHistoryLimit": 1,
        "failedJobsHistoryLimit": 1,
        "jobTemplate": _job(backup, cluster),
    }
    return _base_object(backup, "CronJob", backup.cron_job_name) | {"spec": spec}


def location(place: BackupLocation, path: str) -> str:
    """Return the path or S3 URL of a backup folder, for `dss backup` or `dss restore` in a pod."""
    return f"{CLAIM_PATH}/{path}" if place.claim_name else f"s3://{place.s3.bucket}/{path}"


def s3_environment(s3: S3Spec, *, optional: bool = False) -> list[Object]:
    """Return the environment variables for S3 access, or none if no bucket is set.

    With `optional`, the pod starts even if the credentials Secret is missing. Without a Secret, the
    platform or a pod override must provide the variables of a web identity.
    """
    if not s3.bucket:
        return []
    plain = {"AWS_ENDPOINT_URL": s3.endpoint, "AWS_REGION": s3.region}
    if s3.ca_secret_name:
        plain["AWS_CA_BUNDLE"] = f"{_CA_PATH}/ca.crt"
    env: list[Object] = [{"name": name, "value": value} for name, value in plain.items() if value]
    if s3.secret_name:
        for key in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            env.append(_secret_env_var(key, s3.secret_name, key, optional=optional))
    return env


def s3_session_token(s3: S3Spec) -> list[Object]:
    """Return the variable for the Secret's optional session token, or none without a Secret."""
    key = "AWS_SESSION_TOKEN"
    return [_secret_env_var(key, s3.secret_name, key, optional=True)] if s3.secret_name else []


def mount_s3_ca(s3: S3Spec, pod: Object, container: Object, *, optional: bool = False) -> None:
    """Mount the S3 server's CA bundle in the container, if one is configured.

    With `optional`, the pod starts even if the bundle's Secret is missing.
    """
    if s3.bucket and s3.ca_secret_name:
        volume = secret_volume("s3-ca", s3.ca_secret_name, "ca.crt")
        volume["secret"]["optional"] = optional
        pod["volumes"].append(volume)
        container["volumeMounts"].append(mount("s3-ca", _CA_PATH))


def _secret_env_var(variable: str, secret: str, key: str, *, optional: bool = False) -> Object:
    source = {"name": secret, "key": key, "optional": optional}
    return {"name": variable, "valueFrom": {"secretKeyRef": source}}


def backup_labels(backup: Backup) -> dict[str, str]:
    """Return the labels of a DSSBackup's CronJob, Jobs and pods."""
    return {
        "app.kubernetes.io/name": "dss-backup",
        "app.kubernetes.io/managed-by": MANAGER,
        BACKUP_LABEL: backup.name,
    }


def backup_owner(backup: Backup) -> Object:
    """Return the owner reference that makes the DSSBackup an object's controller."""
    owner = ClusterRef(name=backup.name, namespace=backup.namespace, uid=backup.uid)
    return owner_reference(owner) | {"kind": KIND}


def _base_object(backup: Backup, kind: str, name: str) -> Object:
    metadata = {
        "name": name,
        "namespace": backup.namespace,
        "labels": backup_labels(backup),
        "ownerReferences": [backup_owner(backup)],
    }
    return {"apiVersion": "batch/v1", "kind": kind, "metadata": metadata}


def _job(backup: Backup, cluster: DSSCluster) -> Object:
    notes = {MADE_FROM: backup.made_from, FOLDER: backup.folder}
    metadata = {
        "labels": cluster.pod.labels | backup_labels(backup),
        "annotations": cluster.pod.annotations,
    }
    template = with_overrides(
        {"metadata": metadata, "spec": _pod(backup, cluster)},
        for_short_lived_pod(cluster.pod_template),
        backup.spec.pod_template,
    )
    return {
        "metadata": {"labels": backup_labels(backup), "annotations": notes},
        "spec": {
            "backoffLimit": RETRIES_MAX,
            "activeDeadlineSeconds": backup.spec.timeout_seconds,
            "ttlSecondsAfterFinished": JOB_TTL_S,
            "template": template,
        },
    }


def _pod(backup: Backup, cluster: DSSCluster) -> Object:
    ref = ClusterRef(name=cluster.name, namespace=backup.namespace, uid="")
    pod = without_peer_rules(common_pod_spec(cluster, ref, NODE_UID))
    container = _container(backup, cluster, ref)
    volumes: list[Object] = [{"name": "tmp", "emptyDir": {"sizeLimit": "64Mi"}}]
    if claim := backup.spec.to.claim_name:
        volumes.append({"name": "backup", "persistentVolumeClaim": {"claimName": claim}})
        container["volumeMounts"].append(mount("backup", CLAIM_PATH, read_only=False))
    if backup.https:
        volumes.append(bundle_volume(ref))
        container["volumeMounts"].append(tls_mount())
    pod |= {"restartPolicy": "Never", "containers": [container], "volumes": volumes}
    mount_s3_ca(backup.spec.to.s3, pod, container)
    return pod


def _container(backup: Backup, cluster: DSSCluster, ref: ClusterRef) -> Object:
    spec = backup.spec
    env = [{"name": "DSS_ENDPOINTS", "value": f"http://{cluster.name}-lock:{HTTP_PORT}"}]
    if backup.https:
        env = [
            {"name": "DSS_ENDPOINTS", "value": f"https://{service_host(ref, 'lock')}:{HTTP_PORT}"},
            {"name": "DSS_CA_FILE", "value": CA_FILE},
        ]
    if cluster.auth.enabled:
        env.append(_secret_env_var("DSS_TOKEN", f"{cluster.name}-tokens", "operator"))
    if spec.to.s3.bucket:
        env += [*s3_environment(spec.to.s3), *s3_session_token(spec.to.s3)]
        # The machine's instance role must never replace missing credentials.
        env.append({"name": "AWS_EC2_METADATA_DISABLED", "value": "true"})
    options = [f"--exclude={kind}" for kind in spec.exclude]
    if spec.require_complete is False:
        options.append(ACCEPT_INCOMPLETE)
    if options:
        env.append({"name": OPTIONS_VARIABLE, "value": " ".join(options)})
    keep = ["--keep", str(spec.keep)] if spec.keep else []
    kinds = [f"--include={each}" for each in spec.include]
    # Kubernetes would replace $(NAME) with a variable's value, such as the token.
    prefixes = [f"--cache-prefix={each.replace('$', '$$')}" for each in spec.cache_prefixes]
    return {
        "name": CONTAINER,
        "image": cluster.image,
        "imagePullPolicy": cluster.pod.image_pull_policy,
        "command": ["python", "-m", "dss.cli.kube.job"],
        "args": ["--to", location(spec.to, backup.folder), *keep, *kinds, *prefixes],
        "env": env,
        "resources": resources(
            spec.resources, {"cpu": "50m", "memory": "128Mi"}, {"cpu": "1", "memory": "1Gi"}
        ),
        "securityContext": container_security(),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [mount("tmp", "/tmp", read_only=False)],  # noqa: S108 - in the container
    }
