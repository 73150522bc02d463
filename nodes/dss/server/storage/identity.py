"""A node's data directory: which node owns it, and the lock that keeps other processes out.

    DATA_DIR/lock            held with flock while the node runs; contains its pid
    DATA_DIR/identity.json   format, cluster id, node id, incarnation, creation time
    DATA_DIR/wal/ snapshots/ …

The incarnation is a random 128-bit id that is generated with the directory. Raft configurations
include it, so that a node whose disk was lost or replaced is not mistaken for the original voter.
"""

import contextlib
import errno
import fcntl
import os
import secrets
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from dss.base.errors import ConfigProblem, CorruptData
from dss.server.storage.advice import IF_IDENTITY_LOST, IF_LOST
from dss.server.storage.files import OsFiles, ReadOnlyFiles, remove_if_exists
from dss.server.storage.seed import has_only_seed

IDENTITY_NAME: Final = "identity.json"
LOCK_NAME: Final = "lock"
REVERTED_NAME: Final = "reverted"
SUPERSEDED_NAME: Final = "superseded"
RECOVERY_NAME: Final = "recovery"
_FORMAT_VERSION: Final = 1
_IDENTITY_BYTES_MAX: Final = 64 * 1024


class Identity(msgspec.Struct, frozen=True):
    """The contents of identity.json, which names the node and cluster that own a data directory."""

    format_version: int
    cluster_id: str
    node_id: str
    incarnation: str
    created: str


class DataDir:
    """An open, locked data directory. Create one with `DataDir.open`.

    Attributes:
        path: the absolute path of the directory.
        incarnation: 32 hex digits that identify the directory for as long as it exists.
        boot_id: 32 hex digits that identify this run of the process.
    """

    def __init__(self, path: str, lock_fd: int, identity: Identity) -> None:
        self.path = path
        self.identity = identity
        self.incarnation = identity.incarnation
        self.boot_id = secrets.token_hex(16)
        self._lock_fd = lock_fd

    @classmethod
    def open(cls, path: str | os.PathLike[str], cluster_id: str, node_id: str) -> DataDir:
        """Open the directory, creating it if needed, and lock it until `close`.

        Raises:
            ConfigProblem: the directory is not writable, is locked by another process, or
                belongs to another node or cluster.
            CorruptData: identity.json is damaged, or is missing although the directory has data.
        """
        full = os.path.abspath(os.fspath(path))
        try:
            if not os.path.isdir(full):
                os.makedirs(full, mode=0o700, exist_ok=True)
                OsFiles(os.path.dirname(full)).sync_dir()
            lock_fd = os.open(
                os.path.join(full, LOCK_NAME), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
        except OSError as error:
            raise ConfigProblem(
                f"DATA_DIR {full}: cannot be written ({error.strerror}). Expected a directory that"
                f" uid {os.getuid()} owns, with free disk space; for example DATA_DIR=/data"
            ) from error
        try:
            _lock(full, lock_fd)
            identity = _load_or_create_identity(OsFiles(full), cluster_id, node_id)
        except BaseException:
            os.close(lock_fd)
            raise
        return cls(full, lock_fd, identity)

    def files(self, sub: str) -> OsFiles:
        """Return the subdirectory `sub`, creating it durably if needed."""
        full = os.path.join(self.path, sub)
        if os.path.basename(sub) != sub or sub in ("", ".", ".."):
            raise ValueError(f"not a flat directory name: {sub!r}")
        if not os.path.isdir(full):
            os.mkdir(full, 0o700)
        OsFiles(self.path).sync_dir()
        return OsFiles(full)

    def mark(self, name: str, text: bytes = b"") -> None:
        """Record that the directory is reverted or superseded. Later peers could not tell."""
        files = OsFiles(self.path)
        # An empty marker counts too, so a full disk does not matter.
        with (
            contextlib.closing(files.open(name, create=True)) as file,
            contextlib.suppress(OSError),
        ):
            file.pwrite(text, 0)
            file.datasync()
        files.sync_dir()

    def check_usable(self) -> None:
        """Raise ConfigProblem after `mark`, or after an interrupted `dss recover`."""
        replace = f"dss members replace {self.identity.node_id}"
        problems = {
            RECOVERY_NAME: "is being recovered, and dss recover has not finished. Run it again",
            SUPERSEDED_NAME: "was left out when the cluster was recovered. If dss recover has yet "
            "to run on this survivor, run it now. Otherwise move the directory away, and start "
            f"the node with an empty one. If it does not rejoin by itself, run: {replace}",
            REVERTED_NAME: "lacks writes that this node has acknowledged, as an older copy or "
            "snapshot does. Put the latest directory back. If that is lost, and most nodes of this "
            "role are lost or reverted (as with dss serve), keep this one, and run dss recover. "
            f"Otherwise start the node with an empty data directory, and run: {replace}",
        }
        for name, problem in problems.items():
            if OsFiles(self.path).exists(name):
                raise ConfigProblem(f"DATA_DIR {self.path} {problem}")

    def close(self) -> None:
        """Release the lock. The lock file is kept: removing it would race with the next holder."""
        if self._lock_fd >= 0:
            os.close(self._lock_fd)
            self._lock_fd = -1


@contextlib.contextmanager
def access_errors() -> Iterator[None]:
    """Turn a lack of permissions for a data file into a ConfigProblem."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EPERM, errno.EROFS) or not error.filename:
            raise
        raise ConfigProblem(
            f"{error.filename}: {error.strerror}. Make the data directory and everything in it "
            f"readable and writable for user {os.geteuid()}"
        ) from error


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Keep nodes out of a data directory, if it exists. Raise ConfigProblem if one is running."""
    with contextlib.ExitStack() as stack:
        if path.exists():
            if os.geteuid() == 0 and (path / IDENTITY_NAME).exists():
                _check_owned_by_root(path / IDENTITY_NAME)
            fd = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT, 0o600)
            stack.callback(os.close, fd)
            _lock(str(path), fd)
        yield


def _check_owned_by_root(path: Path) -> None:
    if owner := path.stat().st_uid:
        raise ConfigProblem(
            f"{path} belongs to user {owner}, who could not read new files of root. Run this "
            "command as that user"
        )


def _lock(path: str, fd: int) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
        raise ConfigProblem(
            f"DATA_DIR {path} is in use by {_describe(holder)}. Stop it, or give this node a"
            " directory of its own (DATA_DIR)"
        ) from None
    os.ftruncate(fd, 0)
    with contextlib.suppress(OSError):  # A node must start on a full disk too.
        os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)


def _describe(holder: str) -> str:
    """Describe the process with pid `holder` for an error message, such as `dss (pid 12)`."""
    if not holder.isdigit():
        return "another process"
    with contextlib.suppress(OSError), open(f"/proc/{holder}/comm", encoding="utf-8") as comm:
        return f"{comm.read().strip()} (pid {holder})"
    return f"pid {holder}"


def _load_or_create_identity(files: OsFiles, cluster_id: str, node_id: str) -> Identity:
    remove_if_exists(files, IDENTITY_NAME + ".tmp")
    # A killed process may have left directory changes that are not on disk yet.
    files.sync_dir()
    found = _read(files, cluster_id, node_id)
    if found is not None and found.cluster_id == cluster_id:
        return found
    # `dss restore` cannot know under which cluster id `dss serve` will run.
    incarnation = found.incarnation if found else secrets.token_hex(16)
    return create_identity(files, cluster_id, node_id, incarnation)


def read_identity(path: Path, cluster_id: str, node_id: str) -> Identity | None:
    """Return a directory's identity, or None if it has none. Raise the errors of `DataDir.open`."""
    return (
        _read(ReadOnlyFiles(path), cluster_id, node_id) if (path / IDENTITY_NAME).exists() else None
    )


def _check_empty(files: OsFiles) -> None:
    for sub in sorted(os.listdir(files.where)):
        full = os.path.join(files.where, sub)
        if os.path.isdir(full) and sub != "lost+found" and os.listdir(full):
            raise CorruptData(
                f"{files.where}/{IDENTITY_NAME} is missing, but {sub}/ has data, so its owner is"
                f" unknown. Restore the file if you can. {IF_IDENTITY_LOST}"
            )


def create_identity(files: OsFiles, cluster_id: str, node_id: str, incarnation: str) -> Identity:
    identity = Identity(
        format_version=_FORMAT_VERSION,
        cluster_id=cluster_id,
        node_id=node_id,
        incarnation=incarnation,
        created=datetime.now(UTC).isoformat(timespec="seconds"),
    )
    write_json_file(files, IDENTITY_NAME, identity)
    return identity


def write_json_file(files: OsFiles, name: str, content: msgspec.Struct) -> None:
    """Replace a small JSON file atomically and durably."""
    write_file(files, name, msgspec.json.format(msgspec.json.encode(content), indent=2) + b"\n")


def write_file(files: OsFiles, name: str, data: bytes) -> None:
    """Replace a small file atomically and durably. Only its owner can read it."""
    tmp = name + ".tmp"
    remove_if_exists(files, tmp)
    file = files.open(tmp, create=True)
    try:
        file.pwrite(data, 0)
        file.datasync()
    finally:
        file.close()
    files.rename(tmp, name)
    files.sync_dir()


def read_json_file[Struct: msgspec.Struct](files: OsFiles, name: str, kind: type[Struct]) -> Struct:
    """Decode a small file, or raise MsgspecError or UnicodeDecodeError."""
    with contextlib.closing(files.open(name, create=False)) as file:
        return msgspec.json.decode(file.pread(_IDENTITY_BYTES_MAX, 0), type=kind)


def _read(files: OsFiles, cluster_id: str, node_id: str) -> Identity | None:
    if not files.exists(IDENTITY_NAME):
        _check_empty(files)
        return None
    name = f"{files.where}/{IDENTITY_NAME}"
    try:
        identity = read_json_file(files, IDENTITY_NAME, Identity)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise CorruptData(
            f"{name} is damaged ({error}). Restore it from a copy, or delete it. {IF_IDENTITY_LOST}"
        ) from error
    if identity.format_version != _FORMAT_VERSION:
        raise ConfigProblem(
            f"{name}: format {identity.format_version}, this version of DSS reads"
            f" {_FORMAT_VERSION}: start the version that wrote it"
        )
    is_other_cluster = identity.cluster_id != cluster_id
    if is_other_cluster and not has_only_seed(Path(files.where)):
        _raise_wrong_owner(files, f"cluster {identity.cluster_id!r}", "CLUSTER_ID", cluster_id)
    if identity.node_id != node_id:
        _raise_wrong_owner(files, f"node {identity.node_id!r}", "NODE_ID", node_id)
    return identity


def _raise_wrong_owner(files: OsFiles, owner: str, variable: str, value: str) -> NoReturn:
    raise ConfigProblem(
        f"DATA_DIR {files.where} belongs to {owner}, but {variable} is {value!r}: correct one of"
        " them; the data of another node must never be reused. Put this node's own directory back,"
        f" unless it is lost. {IF_LOST}"
    )
