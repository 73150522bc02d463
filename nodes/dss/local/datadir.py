"""The data directory of `dss up` and `dss serve`.

```
.dss/up.lock        locked with flock while the cluster runs; contains its pid
.dss/up.stop        written by `dss down`; contains the pid of the process that must stop
.dss/cluster.json   the format version and node counts, written at the first start
.dss/secret         the cluster secret, mode 0600
.dss/serve.url      the URL of a running `dss serve`
.dss/logs/NODE.log  each node's standard output and standard error
.dss/logs/up.log    the output of `dss up --detach`
.dss/NODE/          each node's DATA_DIR
```

Only the owner can read the directory, because it contains cached values and queued messages.
"""

import contextlib
import fcntl
import os
import secrets
import shlex
import shutil
from pathlib import Path
from typing import IO

import msgspec

from dss.base.errors import ConfigProblem, DssError
from dss.local.options import ServeOptions, UpOptions
from dss.server.storage.files import OsFiles
from dss.server.storage.identity import write_file
from dss.server.storage.seed import has_data, has_only_seed
from dss.server.storage.wal import Wal

REWRITE_COUNTS = (
    "Restore it, or write it again with the cluster's numbers of nodes, which for dss serve are: "
    '{"lock": 1, "queue": 1, "cache": 1}'
)
_FORMAT = 1
_URL_FILE = "serve.url"
_PID_CHARS_MAX = 20
_SECRET_BYTES = 32
"""The length of the cluster secret: 256 bits, to match the strength of the HMAC that uses it."""


class NodeCounts(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of `cluster.json`: the numbers of lock, queue and cache nodes.

    After the cluster's first start, the only change allowed is an increase of `queue`.
    """

    lock: int
    queue: int
    cache: int
    format: int = _FORMAT

    def raft_nodes(self) -> set[str]:
        counts = {"lock": self.lock, "queue": self.queue}
        return {f"{role}-{n + 1}" for role, count in counts.items() for n in range(count)}

    def as_options(self) -> str:
        return f"--lock {self.lock} --queue {self.queue} --cache {self.cache}"


class AlreadyRunning(DssError):
    """Another process is using this data directory."""

    code = "already_running"
    status = 409


class DataDir:
    """A local cluster's data directory. As a context manager, it holds the directory's lock.

    Args:
        options: the user's options, from which error messages build suggested commands.
    """

    def __init__(self, path: Path, options: UpOptions | ServeOptions | None = None) -> None:
        self.path = path.absolute()
        self._options = options or UpOptions()
        self._lock: IO[str] | None = None
        self._umask = 0

    def __enter__(self) -> DataDir:
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            # O_CLOEXEC (Python's default) matters: a node that inherited the lock would keep it.
            lock = open(self.path / "up.lock", "a+", encoding="utf-8")
        except OSError as error:
            home = Path.home() / "dss-data"
            advice = f"Make it writable for user {os.geteuid()}"
            if isinstance(error, FileExistsError | NotADirectoryError):
                advice = "Move the file that is in the place of a directory"
            if home != self.path and os.access(home.parent, os.W_OK):
                example = self._options.command_line(data_dir=home)
                advice += f". Or choose another one, for example: {example}"
            raise ConfigProblem(
                f"--data-dir {self.path}: cannot be written ({error.strerror}). {advice}"
            ) from error
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            lock.seek(0)
            pid = lock.read().strip() or "unknown"
            lock.close()
            raise AlreadyRunning(
                f"{self.command()} (pid {pid}) is already running on {self.path}. Stop it with: "
                f"{self._options.down_command(self._options.data_dir)}, or start a second cluster: "
                + self._options.with_other_ports(data_dir=f"{self._options.data_dir}-2")
            ) from None
        self._remove_process_files()  # an earlier process may have had the same pid
        lock.truncate(0)
        lock.write(f"{os.getpid()}\n")
        lock.flush()
        self._lock = lock
        self._umask = os.umask(0o077)  # the nodes inherit it
        self._restrict_permissions()
        return self

    def _restrict_permissions(self) -> None:
        """Remove group and world access from files that an earlier release left readable."""
        found = [self.path / "logs", *self.path.glob("logs/*"), *self.path.glob("memory.db*")]
        if (self.path / "cluster.json").exists():  # otherwise the directory may not be ours
            found.append(self.path)
        for path in found:
            with contextlib.suppress(OSError):  # missing, or owned by another user
                path.chmod(path.stat().st_mode & 0o700)

    def __exit__(self, *_: object) -> None:
        if self._lock is not None:
            os.umask(self._umask)
            self._remove_process_files()
            self._lock.truncate(0)
            self._lock.close()
            self._lock = None

    def owner(self) -> str | None:
        """Return the pid of the process that holds the directory's lock, or None if none does.

        The pid is "" for a moment after that process has acquired the lock, and before it exits.
        """
        try:
            with open(self.path / "up.lock", encoding="ascii", errors="ignore") as lock:
                try:
                    fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return lock.read(_PID_CHARS_MAX).strip()
        except FileNotFoundError, NotADirectoryError:
            pass
        except OSError as error:
            raise self._inaccessible(error) from error
        return None

    def request_stop(self, pid: str) -> None:
        """Request a graceful shutdown from the process that has this pid."""
        try:
            if pid and self._stop_request() != pid:
                (self.path / "up.stop").write_text(pid, encoding="ascii")
        except OSError as error:
            raise self._inaccessible(error) from error

    def stop_requested(self) -> bool:
        """Return True if `dss down` has requested a shutdown from this process."""
        return self._stop_request() == str(os.getpid())

    def is_deleted(self) -> bool:
        """Return True if the lock file that this process holds has been deleted."""
        return self._lock is not None and os.fstat(self._lock.fileno()).st_nlink == 0

    def _stop_request(self) -> str:
        try:
            with open(self.path / "up.stop", encoding="ascii", errors="ignore") as file:
                return file.read(_PID_CHARS_MAX)
        except OSError:
            return ""

    def _remove_process_files(self) -> None:
        for name in ("up.stop", _URL_FILE):
            with contextlib.suppress(OSError):
                (self.path / name).unlink()

    def save_url(self, url: str) -> None:
        """Save the URL of `dss serve`, which the image's health check reads."""
        with contextlib.suppress(OSError):  # A full disk must not prevent draining the queues.
            (self.path / _URL_FILE).write_text(url, encoding="utf-8")

    def command(self) -> str:
        """Return the name of the command that holds the directory's lock."""
        return "dss serve" if (self.path / _URL_FILE).exists() else "dss up"

    def _inaccessible(self, error: OSError) -> ConfigProblem:
        return ConfigProblem(
            f"--data-dir {self.path}: {error.strerror}. Stop the cluster with Ctrl-C or kill "
            "instead, as the user who started it"
        )

    def saved_counts(self) -> NodeCounts | None:
        """Return the saved numbers of lock, queue and cache nodes, or None for a new directory.

        Raises:
            ConfigProblem: `cluster.json` is invalid or has an unknown format version.
        """
        path = self.path / "cluster.json"
        try:
            raw = path.read_bytes()
        except FileNotFoundError:
            return None
        try:
            counts = msgspec.json.decode(raw, type=NodeCounts)
        except msgspec.DecodeError as error:
            raise ConfigProblem(
                f"{path}: {error}. This file describes the cluster that owns the data. "
                + REWRITE_COUNTS
            ) from None
        if counts.format != _FORMAT:
            raise ConfigProblem(
                f"{path}: format {counts.format}, but this dss supports only {_FORMAT}. "
                "Use the dss version that wrote it, or another --data-dir"
            )
        return counts

    def is_fresh_restore(self) -> bool:
        """Return True if `dss restore` has filled this directory, and no node has started since."""
        counts = self.saved_counts()
        return counts is not None and all(has_only_seed(self.path / n) for n in counts.raft_nodes())

    def check_counts(self, lock: int, queue: int, cache: int) -> None:
        """Check that the requested numbers of nodes match those that the cluster was created with.

        Only the number of queue nodes may differ, and only by increasing.

        Raises:
            ConfigProblem: the numbers do not match. The message suggests a command with the right
                ones.
        """
        old, new = self.saved_counts(), NodeCounts(lock, queue, cache)
        if old is not None and (lock, cache) == (old.lock, old.cache) and queue > old.queue:
            return
        if old is not None and old != new:
            retry = self._options.command_line(lock=old.lock, queue=old.queue, cache=old.cache)
            raise ConfigProblem(
                f"{self.path} holds a cluster created with {old.as_options()}, "
                f"but you requested {new.as_options()}. "
                f"Only --queue can be increased later. Use another --data-dir, or run: {retry}"
            )

    def check_lock_data(self, lock: int) -> None:
        """Raise ConfigProblem if the lock nodes would bootstrap a new cluster beside old queues."""
        if any(has_data(self.path / f"lock-{n + 1}") for n in range(lock)):
            return
        for path in self.path.glob("queue-[0-9]/wal"):
            wal, partitions = Wal.open(OsFiles(path))
            wal.close()
            if partitions:
                raise ConfigProblem(
                    f"{path.parent} belongs to an existing cluster, but no lock node has any data. "
                    f"Put {self.path / 'lock-1'} and any other lock directories back, because they "
                    "define the queues. If they are lost, run: dss recover --data-dir "
                    + shlex.quote(str(self.path))
                )

    def save_counts(self, lock: int, queue: int, cache: int) -> None:
        """Save the numbers of lock, queue and cache nodes. Call this before nodes write data."""
        old, counts = self.saved_counts(), NodeCounts(lock, queue, cache)
        if old == counts:
            return
        is_fresh = self.is_fresh_restore()
        text = msgspec.json.format(msgspec.json.encode(counts))
        write_file(OsFiles(str(self.path)), "cluster.json", text + b"\n")
        if old is not None and is_fresh:  # The remaining nodes have copies of the same backup.
            for name in old.raft_nodes() - counts.raft_nodes():
                shutil.rmtree(self.path / name)

    def secret(self) -> str:
        """Return the cluster secret. On first use, generate it and save it with mode 0600."""
        path = self.path / "secret"
        try:
            found = path.read_text(encoding="ascii").strip()
        except FileNotFoundError:
            found = ""
        if not found:
            found = secrets.token_hex(_SECRET_BYTES)
            write_file(OsFiles(str(path.parent)), path.name, found.encode() + b"\n")
        with contextlib.suppress(PermissionError):  # Another user owns the file.
            path.chmod(0o600)
        return found
