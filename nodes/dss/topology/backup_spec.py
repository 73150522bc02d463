"""The `spec` of a DSSBackup, and the place of backups, which `spec.restoreFrom` names, too."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from dss.topology.spec import Name, Part, ResourcesSpec

_FOLDER: Final = r"[A-Za-z0-9_][-.A-Za-z0-9_]*"
_CRON_FIELD: Final = r"[-0-9A-Za-z*?,/]+"


class S3Spec(Part, frozen=True, kw_only=True):
    """A bucket of S3, or of a server that speaks its protocol."""

    bucket: Annotated[Name, Meta(description="The bucket; it must exist.")] = ""
    endpoint: Annotated[
        str,
        Meta(
            max_length=512,
            pattern=r"^(https?://[^@/?#$ ]+/?)?$",
            description="The server; empty: Amazon's.",
            extra={"message": "a URL like https://s3.example.com, without a password or a path"},
        ),
    ] = ""
    region: Annotated[str, Meta(max_length=64, description="The bucket's region.")] = ""
    secret_name: Annotated[
        Name, Meta(description="A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.")
    ] = ""
    ca_secret_name: Annotated[
        Name,
        Meta(description="A Secret whose ca.crt verifies the server; empty: public authorities."),
    ] = ""


class Place(Part, frozen=True, kw_only=True):
    """A folder on a volume claim or in a bucket."""

    claim_name: Annotated[Name, Meta(description="A volume claim of the same namespace.")] = ""
    s3: S3Spec = S3Spec()
    path: Annotated[
        str,
        Meta(
            max_length=512,
            pattern=rf"^({_FOLDER}(/{_FOLDER})*)?$",
            description="The folder on the claim or in the bucket.",
            extra={"message": "folders like team/dss, without '/' at either end"},
        ),
    ] = ""


class BackupSpec(Part, frozen=True, kw_only=True):
    """Which cluster is backed up, where to, and when."""

    cluster: Annotated[Name, Meta(description="The DSSCluster, of the same namespace.")] = ""
    to: Place = Place()
    schedule: Annotated[
        str,
        Meta(
            max_length=128,
            pattern=rf"^(@(hourly|daily|weekly|monthly)|{_CRON_FIELD}( +{_CRON_FIELD}){{4}})?$",
            description="As of a CronJob; empty: once, now.",
            extra={"message": "five fields like '0 3 * * *', @hourly, @daily, @weekly or @monthly"},
        ),
    ] = ""
    time_zone: Annotated[
        str, Meta(min_length=1, max_length=64, description="Of the schedule, like Europe/Oslo.")
    ] = "Etc/UTC"
    suspend: Annotated[bool, Meta(description="Begin no further backup.")] = False
    keep: Annotated[
        int, Meta(ge=0, le=10_000, description="So many of the newest backups stay; 0: all.")
    ] = 7
    max_age_hours: Annotated[
        int, Meta(ge=1, le=8_784, description="A schedule without a backup for so long is overdue.")
    ] = 26
    timeout_seconds: Annotated[
        int, Meta(ge=10, le=86_400, description="A backup that takes longer has failed.")
    ] = 3_600
    resources: ResourcesSpec = ResourcesSpec()
