"""Finds the process that listens on a TCP port.

`/proc/net/tcp` maps the port to a socket inode, and `/proc/*/fd` maps the inode to a process; see
proc(5). On systems other than Linux, the process is reported as unknown.
"""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Iterable
from pathlib import Path

import msgspec

_LISTEN = "0A"


class Holder(msgspec.Struct, frozen=True):
    """A process that listens on a port. `pid` is 0 if the process is unknown."""

    pid: int = 0
    name: str = ""

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid})" if self.pid else "another process"


class PortTaken(msgspec.Struct, frozen=True):
    """A port that is already in use, and the process that listens on it."""

    port: int
    holder: Holder


def first_taken(host: str, ports: Iterable[int]) -> PortTaken | None:
    """Return the first of `ports` that cannot be bound on `host`, or None if all are free."""
    for port in ports:
        if not _bindable(host, port):
            return PortTaken(port, holder_of(port))
    return None


def _bindable(host: str, port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        # Set SO_REUSEADDR as the nodes do, so that a port in TIME_WAIT counts as free.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            if error.errno in (errno.EADDRINUSE, errno.EACCES):
                return False
            raise
    return True


def holder_of(port: int, proc: Path = Path("/proc")) -> Holder:
    """Return the process that listens on TCP `port`. Other users' processes are unknown."""
    inodes = _listening_inodes(port, proc)
    if not inodes:
        return Holder()
    wanted = {f"socket:[{inode}]" for inode in inodes}
    for process in _processes(proc):
        if _has_socket(process, wanted):
            return Holder(int(process.name), _name(process))
    return Holder()


def _listening_inodes(port: int, proc: Path) -> list[str]:
    inodes: list[str] = []
    for table in ("tcp", "tcp6"):
        try:
            lines = (proc / "net" / table).read_text().splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            fields = line.split()
            if fields[3] == _LISTEN and int(fields[1].rsplit(":", 1)[1], 16) == port:
                inodes.append(fields[9])
    return inodes


def _processes(proc: Path) -> list[Path]:
    try:
        return [entry for entry in proc.iterdir() if entry.name.isdigit()]
    except OSError:
        return []


def _has_socket(process: Path, wanted: set[str]) -> bool:
    try:
        descriptors = list((process / "fd").iterdir())
    except OSError:  # the process belongs to another user, or has just exited
        return False
    for descriptor in descriptors:
        try:
            if os.readlink(descriptor) in wanted:
                return True
        except OSError:
            continue
    return False


def _name(process: Path) -> str:
    try:
        return (process / "comm").read_text().strip()
    except OSError:
        return "a process"
