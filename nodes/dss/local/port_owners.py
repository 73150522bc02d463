"""Checks and reserves the ports of a local cluster, and finds the process that listens on one.

`/proc/net/tcp` maps the port to a socket inode, and `/proc/*/fd` maps the inode to a process; see
proc(5). On systems other than Linux, the process is reported as unknown.
"""

import contextlib
import errno
import os
import socket
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec

from dss.base.errors import DssError
from dss.local.options import Options

_LISTEN = "0A"


class PortInUse(DssError):
    """A port that a node needs is already in use."""

    code = "port_in_use"
    status = 409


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


def check_free(host: str, ports: Iterable[int], options: Options) -> None:
    """Raise PortInUse if one of `ports` is taken. The message identifies a running DSS cluster."""
    taken = first_taken(host, ports)
    if taken is None:
        return
    other = options.with_other_ports()
    if (path := _data_dir_of(taken.holder.pid)) is not None:
        raise PortInUse(
            f"port {taken.port} is in use by the DSS cluster in {path}. Use that cluster, stop it "
            f"with: {options.down_command(path)}, or start a second one: {other}"
        )
    raise PortInUse(f"port {taken.port} is in use by {taken.holder}. Stop it, or run: {other}")


@contextlib.contextmanager
def reserved(host: str, ports: Iterable[int]) -> Iterator[list[int]]:
    """Keep `ports` available for the nodes, and yield them, with a free port in place of each 0.

    Linux never gives an outgoing connection a port to which a socket is bound, but lets a node bind
    it too unless that socket listens. Otherwise even a probe of a node that is not listening yet
    could take the node's port, by connecting to itself. Other systems would refuse the node's
    socket, so there the ports are only selected.
    """
    with contextlib.ExitStack() as stack:
        found = []
        for port in ports:
            sock = stack.enter_context(socket.socket())
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            with contextlib.suppress(OSError):  # The node reports a port that is not available.
                sock.bind((host, port))
            found.append(port or sock.getsockname()[1])
        if sys.platform != "linux":
            stack.close()
        yield found


def _data_dir_of(pid: int) -> Path | None:
    """Return the directory of the local cluster whose node runs in a process, if there is one.

    Each node keeps a file in its own directory open, to lock that directory.
    """
    with contextlib.suppress(OSError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                directory = descriptor.readlink().parent.parent
                if directory.is_absolute() and (directory / "up.lock").exists():
                    return directory
    return None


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
            # The listener itself reports an address that is not an IPv4 address of this machine.
            return error.errno not in (errno.EADDRINUSE, errno.EACCES)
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
