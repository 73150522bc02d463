"""Detects changes to a project's Python files, for `dss worker --reload`.

A file system event only triggers a scan, and a change is a difference between two scans. It
therefore does not matter how an editor saves a file, or whether a whole directory is moved.

Each directory is watched by itself. A recursive watch would include virtual environments, which can
exhaust the system's watches, and data directories, which change all the time.
"""

import logging
import os
import time
from collections.abc import Generator, Sequence
from contextlib import closing, suppress
from typing import Final, NamedTuple

import watchfiles

from dss.base.errors import DssError, Invalid

DIRECTORIES_MAX: Final = 20_000
"""More directories than this mean that the command was started outside a project."""
QUIET_MS: Final = 50
"""Events that are closer together than this belong to one save."""
WAIT_MS: Final = 200
"""The longest wait for events, also while a log file causes them all the time."""
RESCAN_S_MIN: Final = 2.0
"""The least time between scans without an event. Some mounted file systems send no events."""
RESCAN_TIME_SHARE: Final = 0.01
"""The share of the time that such scans may take, which makes them rarer in a large project."""
_SKIPPED: Final = frozenset({"__pycache__", "node_modules", "site-packages", "dist-packages"})
_ENVIRONMENT_MARKERS: Final = frozenset({"pyvenv.cfg", "conda-meta"})


class _Version(NamedTuple):
    modified_ns: int
    size: int
    inode: int


class SourceChanges:
    """The Python files below some directories, except hidden ones and installed packages."""

    def __init__(self, roots: Sequence[str]) -> None:
        self._roots = roots
        self._directories: set[str] = set()
        self._files: dict[str, _Version] = {}
        self._rescan_at_s = 0.0
        self.scan()
        logging.getLogger("watchfiles").setLevel(logging.WARNING)  # it logs each event at INFO

    def scan(self) -> set[str]:
        """Return the files that were added, changed or removed since the previous scan."""
        before = self._files
        began_s = time.monotonic()
        self._directories, self._files = _scan(self._roots)
        took_s = time.monotonic() - began_s
        self._rescan_at_s = began_s + max(RESCAN_S_MIN, took_s / RESCAN_TIME_SHARE)
        return {path for path, _ in before.items() ^ self._files.items()}

    def watch(self) -> Generator[set[str]]:
        """Yield the changed files, or an empty set after at most WAIT_MS without a change."""
        while True:
            try:
                yield from self._watch_directories()
            except FileNotFoundError:  # a directory was removed after the scan
                yield self.scan()
            except (OSError, RuntimeError) as error:
                raise DssError(
                    f"cannot watch the source files: {error}. Set WATCHFILES_FORCE_POLLING=1 to "
                    "poll them instead"
                ) from None

    def _watch_directories(self) -> Generator[set[str]]:
        """Do as `watch`, until a directory is added, removed or replaced."""
        watched = self._directories
        batches = watchfiles.watch(
            *watched, watch_filter=None, recursive=False, ignore_permission_denied=True,
            step=QUIET_MS, debounce=WAIT_MS, rust_timeout=WAIT_MS, yield_on_timeout=True,
        )  # fmt: skip
        with closing(batches):
            for count, events in enumerate(batches):
                # The first scan finds the changes from before the watch began.
                is_due = count == 0 or time.monotonic() >= self._rescan_at_s
                needs_scan = is_due or any(self._matters(path) for _, path in events)
                yield self.scan() if needs_scan else set()
                # A directory that was deleted and created again has lost its watch.
                is_replaced = any(
                    path in watched for kind, path in events if kind != watchfiles.Change.modified
                )
                if is_replaced or self._directories != watched:
                    return

    def _matters(self, path: str) -> bool:
        if path in self._directories:
            return True
        name = os.path.basename(path)
        return not _is_skipped(name) and (name.endswith(".py") or os.path.isdir(path))


def _is_skipped(name: str) -> bool:
    return name.startswith(".") or name in _SKIPPED


def _scan(roots: Sequence[str]) -> tuple[set[str], dict[str, _Version]]:
    """Return the real paths of the directories to watch, and the version of each Python file."""
    visited: set[str] = set()
    link_targets: set[str] = set()
    files: dict[str, _Version] = {}
    pending = [os.path.realpath(root) for root in roots]
    real_roots = set(pending)
    while pending:
        directory = pending.pop()
        if directory in visited or (entries := _entries(directory)) is None:
            continue
        is_environment = any(entry.name in _ENVIRONMENT_MARKERS for entry in entries)
        if is_environment and directory not in real_roots:
            continue
        visited.add(directory)
        if len(visited) > DIRECTORIES_MAX:
            raise Invalid(
                f"--reload watches at most {DIRECTORIES_MAX:,} directories, and {roots[0]} has "
                "more: run it in the directory of the source code"
            )
        for entry in entries:
            with suppress(OSError):  # it was removed meanwhile, or is a broken link
                if entry.is_dir():
                    pending.append(os.path.realpath(entry) if entry.is_symlink() else entry.path)
                elif entry.name.endswith(".py"):
                    stat = entry.stat()
                    files[entry.path] = _Version(stat.st_mtime_ns, stat.st_size, stat.st_ino)
                    if entry.is_symlink():
                        link_targets.add(os.path.dirname(os.path.realpath(entry)))
    return visited | link_targets, files


def _entries(directory: str) -> list[os.DirEntry[str]] | None:
    """Return the entries that are not skipped, or None if the directory cannot be read."""
    try:
        with os.scandir(directory) as entries:
            return [entry for entry in entries if not _is_skipped(entry.name)]
    except OSError:
        return None
