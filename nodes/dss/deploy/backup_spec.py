"""The `spec` of a DSSBackup, and the backup location that `spec.restoreFrom` also uses."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from dss.base.limits import NAME_BYTES_MAX, SCOPE_PREFIXES_MAX
from dss.deploy.spec import Name, PodTemplate, ResourcesSpec, SpecSection

OPTIONS_VARIABLE: Final = "DSS_BACKUP_OPTIONS"
"""The variable with further options of a backup pod's `dss backup`.

The pod runs the cluster's image, which may be older than the operator. It would refuse these
options as arguments, although they only ask for what such an image does anyway.
"""
ACCEPT_INCOMPLETE: Final = "--no-require-complete"

_FOLDER: Final = r"[A-Za-z0-9_][-.A-Za-z0-9_]*"
_CRON_FIELD: Final = r"[-0-9A-Za-z*?,/]+"


class S3Spec(SpecSection, frozen=True, kw_only=True):
    """A bucket on Amazon S3 or an S3-compatible server."""

    bucket: Annotated[Name, Meta(description="The name of an existing bucket.")] = ""
    endpoint: Annotated[
        str,
        Meta(
            max_length=512,
            pattern=r"^(https?://[^@/?#$ ]+/?)?$",
            description="The S3 server's URL. Empty means Amazon S3.",
            extra={"message": "a URL like https://s3.example.com, without a password or a path"},
        ),
    ] = ""
    region: Annotated[str, Meta(max_length=64, description="The bucket's region.")] = ""
    secret_name: Annotated[
        Name,
        Meta(
            description="A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally "
            "AWS_SESSION_TOKEN. Empty means the pod's web identity (IAM role)."
        ),
    ] = ""
    ca_secret_name: Annotated[
        Name,
        Meta(description="A Secret whose ca.crt verifies the server. Empty means public CAs."),
    ] = ""


class BackupLocation(SpecSection, frozen=True, kw_only=True):
    """A backup location: a folder on a PersistentVolumeClaim or in an S3 bucket."""

    claim_name: Annotated[
        Name, Meta(description="A PersistentVolumeClaim in the same namespace.")
    ] = ""
    s3: S3Spec = S3Spec()
    path: Annotated[
        str,
        Meta(
            max_length=512,
            pattern=rf"^({_FOLDER}(/{_FOLDER})*)?$",
            description="The folder on the volume or in the bucket.",
            extra={"message": "a path like team/dss, without a leading or trailing '/'"},
        ),
    ] = ""


class RestoreSource(BackupLocation, frozen=True, kw_only=True):
    """One backup on a PersistentVolumeClaim or in an S3 bucket."""

    require_complete: Annotated[
        bool | None,
        Meta(description="Refuse a backup that lacks cache values. Unset means true."),
    ] = None


class BackupSpec(SpecSection, frozen=True, kw_only=True):
    """The cluster to back up, the destination and the schedule."""

    cluster: Annotated[
        Name, Meta(description="The DSSCluster to back up, in the same namespace.")
    ] = ""
    to: BackupLocation = BackupLocation()
    schedule: Annotated[
        str,
        Meta(
            max_length=128,
            pattern=rf"^(@(hourly|daily|weekly|monthly)|{_CRON_FIELD}( +{_CRON_FIELD}){{4}})?$",
            description="The schedule in cron format. Empty means one backup, immediately.",
            extra={"message": "five fields like '0 3 * * *', @hourly, @daily, @weekly or @monthly"},
        ),
    ] = ""
    time_zone: Annotated[
        str,
        Meta(
            min_length=1, max_length=64, description="The schedule's time zone, like Europe/Oslo."
        ),
    ] = "Etc/UTC"
    suspend: Annotated[bool, Meta(description="Do not start new backups.")] = False
    keep: Annotated[
        int, Meta(ge=0, le=10_000, description="The number of backups to retain. 0 retains all.")
    ] = 7
    max_age_hours: Annotated[
        int,
        Meta(
            ge=1,
            le=8_784,
            description="Report the schedule as overdue after this many hours without a backup.",
        ),
    ] = 26
    timeout_seconds: Annotated[
        int, Meta(ge=10, le=86_400, description="A backup fails if it takes longer than this.")
    ] = 3_600
    resources: ResourcesSpec = ResourcesSpec()
    cache_prefixes: Annotated[
        list[Annotated[str, Meta(max_length=NAME_BYTES_MAX)]],
        Meta(
            max_length=SCOPE_PREFIXES_MAX,
            description="The prefixes of cache keys to save in addition to the control state.",
        ),
    ] = msgspec.field(default_factory=list)
    pod_template: PodTemplate = msgspec.field(default_factory=dict)
    include: Annotated[
        list[Literal["results", "sessions", "cache"]],
        Meta(
            max_length=3,
            description="Also save all keys that are named like results, Django's sessions, or "
            "the whole cache.",
        ),
    ] = msgspec.field(default_factory=list)
    exclude: Annotated[
        list[Literal["results"]], Meta(max_length=1, description="Do not save task results.")
    ] = msgspec.field(default_factory=list)
    # The CRD has no default for this field, because an older operator would refuse that value.
    require_complete: Annotated[
        bool | None,
        Meta(description="Fail a backup that lacks cache values. Unset means true."),
    ] = None
