"""Encodes and validates a backup's `manifest.json` (docs/internals/disk-format.md)."""

import hashlib
from datetime import datetime
from typing import Annotated, Final

import msgspec

from dss.base.errors import ConfigProblem, CorruptData
from dss.base.ids import LOCK_GROUP, META_GROUP, partition_group

MANIFEST_NAME: Final = "manifest.json"
FORMAT_VERSION: Final = 1


class PayloadPart(msgspec.Struct, frozen=True):
    """Describes a backup file that holds some of a queue partition's payloads."""

    file: Annotated[str, msgspec.Meta(pattern=r"^[0-9-]+\.pay\Z")]
    size: int
    sha256: str


class CachePart(msgspec.Struct, frozen=True):
    """Describes a backup file that holds `keys` cache values."""

    file: Annotated[str, msgspec.Meta(pattern=r"^cache-[0-9]+\.values\Z")]
    size: int
    sha256: str
    keys: int


class Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """Describes the backup file that holds one Raft group's state as of log entry `index`."""

    group: int
    index: int
    log_ms: int
    size: int
    sha256: str
    payloads: tuple[PayloadPart, ...] = ()
    """The files with the payloads that the state lacks. There are none below feature level 4."""

    @property
    def file(self) -> str:
        return f"group-{self.group:04d}.state"

    @property
    def files(self) -> list[Part | PayloadPart]:
        return [self, *self.payloads]


AnyPart = Part | PayloadPart | CachePart


def verified(part: AnyPart, data: bytes | None, where: str) -> bytes:
    """Return `data` after verifying it against the checksum of `part`.

    Args:
        data: the contents of the part's file, or None if the file is missing.
        where: the backup's location, for error messages.

    Raises:
        CorruptData: the file is missing or damaged.
    """
    if data is None:
        raise CorruptData(f"{where}/{part.file} is missing: use another backup")
    if digest(data) != part.sha256:
        raise CorruptData(
            f"{where}/{part.file} is damaged (checksum mismatch, {len(data)} of {part.size} "
            "bytes): use another backup"
        )
    return data


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    name: str
    created: Annotated[datetime, msgspec.Meta(tz=True)]
    """The time at which the backup started."""
    release: str
    cluster_id: str
    floor: int
    """The starting value of the backed-up cluster's fencing tokens and other counters.

    It is 0 unless that cluster was itself restored from a backup.
    """
    counter_max: int
    """The largest fencing token, message sequence number or event number in the backup."""
    feature_level: int
    """The highest feature level among the backed-up groups."""
    partitions: int
    queues: int
    messages: int
    parts: tuple[Part, ...]
    cache: tuple[CachePart, ...] = ()
    cache_error: str = ""
    """Why `cache` is incomplete, or "" if no request to the cache failed."""

    @property
    def cache_keys(self) -> int:
        return sum(part.keys for part in self.cache)

    @property
    def files(self) -> list[AnyPart]:
        """All files of the backup except the manifest."""
        return [*(file for part in self.parts for file in part.files), *self.cache]

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)


class _Version(msgspec.Struct):
    format_version: int


class _File(_Version):
    sha256: str
    backup: msgspec.Raw


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def groups_of(partitions: int) -> list[int]:
    """Return the ids of all Raft groups of a cluster, in the order in which they are backed up.

    The metadata group, which holds the queue definitions, comes last. The backup thus includes the
    definition of every queue that it has messages for, even one created during the backup. The only
    exception is a queue that was deleted during the backup.
    """
    return [*map(partition_group, range(partitions)), LOCK_GROUP, META_GROUP]


def encode_manifest(manifest: Manifest) -> bytes:
    body = msgspec.json.encode(manifest)
    file = _File(FORMAT_VERSION, digest(body), msgspec.Raw(body))
    return msgspec.json.format(msgspec.json.encode(file)) + b"\n"


def decode_manifest(data: bytes, where: str) -> Manifest:
    """Parse and verify a manifest. `where` is the backup's location, for error messages.

    Raises:
        CorruptData: the manifest is damaged.
        ConfigProblem: a newer release wrote it.
    """
    name = f"{where}/{MANIFEST_NAME}"
    try:
        version = msgspec.json.decode(data, type=_Version).format_version
        if version != FORMAT_VERSION:
            raise ConfigProblem(
                f"{name}: format {version}, this version of DSS reads {FORMAT_VERSION}: use the "
                "version that wrote it"
            )
        file = msgspec.json.decode(data, type=_File)
        if digest(msgspec.json.format(bytes(file.backup), indent=-1)) != file.sha256:
            raise ValueError("checksum mismatch")
        manifest = msgspec.json.decode(file.backup, type=Manifest)
        if [part.group for part in manifest.parts] != groups_of(manifest.partitions):
            raise ValueError("it does not list every group")
    except (msgspec.MsgspecError, ValueError) as error:
        raise CorruptData(f"{name} is damaged ({error}): use another backup") from error
    return manifest
