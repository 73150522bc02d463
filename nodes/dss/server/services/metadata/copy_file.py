"""`metadata.json`: a queue node's copy of the cluster metadata."""

from pathlib import Path
from typing import Final

import msgspec

from dss.server.core.metadata.commands import State
from dss.server.storage.files import OsFiles
from dss.server.storage.identity import write_json_file
from dss.server.storage.records import extend_crc

NAME: Final = "metadata.json"


class MetadataCopy(msgspec.Struct, frozen=True, array_like=True):
    state: State
    recoveries: tuple[str, ...]
    """The cluster's recoveries so far. Versions from before a recovery may be used again."""


class _File(msgspec.Struct, frozen=True):
    crc: int
    body: bytes


def read_copy(path: Path) -> MetadataCopy | None:
    """Return the copy in the data directory `path`, or None if it is missing or damaged."""
    try:
        file = msgspec.json.decode((path / NAME).read_bytes(), type=_File)
        is_intact = file.crc == extend_crc(0, file.body)
        return msgspec.msgpack.decode(file.body, type=MetadataCopy) if is_intact else None
    except OSError, UnicodeDecodeError, msgspec.MsgspecError:
        return None


def write_copy(path: Path, copy: MetadataCopy) -> int:
    """Replace the copy, and return its size in bytes."""
    body = msgspec.msgpack.encode(copy)
    write_json_file(OsFiles(path), NAME, _File(extend_crc(0, body), body))
    return len(body)
