"""Give a running process a slow, hung or full disk, or a wrong clock. Needs Linux and `cc`."""

import atexit
import shutil
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Final

_COMPILER: Final = shutil.which("cc") if sys.platform == "linux" else None
SUPPORTED: Final = _COMPILER is not None
_SETTINGS: Final = struct.Struct("4q")
"""The layout of `struct settings` in host_faults.c."""


@cache
def _build_library() -> Path:
    if _COMPILER is None:
        raise RuntimeError("disk and clock faults need Linux and a C compiler: install gcc")
    folder = Path(tempfile.mkdtemp(prefix="dss-host-faults-"))
    atexit.register(shutil.rmtree, folder)
    source, library = Path(__file__).with_suffix(".c"), folder / "host_faults.so"
    subprocess.run(
        [_COMPILER, "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True
    )
    return library


class HostFaults:
    """The faults of the processes that start with the variables in `env`."""

    def __init__(self) -> None:
        library = _build_library()
        with tempfile.NamedTemporaryFile(dir=library.parent, delete=False) as file:
            self._path = file.name
        self.env = {"LD_PRELOAD": str(library), "HOST_FAULTS_FILE": self._path}
        self.set()

    def set(
        self,
        *,
        sync_delay_ms: float = 0,
        disk_hung: bool = False,
        disk_full: bool = False,
        clock_offset_s: int = 0,
    ) -> None:
        """Replace the current faults. Without arguments, end them all.

        Args:
            sync_delay_ms: the least time that an fsync or fdatasync takes.
            disk_hung: block every sync until the fault ends.
            disk_full: report no free space, and fail a pwrite or fallocate that extends a file.
            clock_offset_s: the error of the wall clock.
        """
        sync_us = round(sync_delay_ms * 1_000)
        with open(self._path, "r+b") as file:  # truncating a mapped file would cause SIGBUS
            file.write(_SETTINGS.pack(sync_us, disk_hung, disk_full, clock_offset_s))


def redirect_env(ports: Iterable[tuple[int, int]]) -> dict[str, str]:
    """Return the variable that redirects a process's connections, by (port, proxy's port).

    Unlike a changed peer list, this covers the addresses that a node learns from other nodes. The
    process also needs `HostFaults.env`.
    """
    return {"HOST_FAULTS_PORTS": "".join(f" {port}:{proxy}" for port, proxy in ports)}


def sync_delay_env(sync_delay_ms: float) -> dict[str, str]:
    """Return the variables that give a process a constant sync delay, or none for a delay of 0."""
    if not sync_delay_ms:
        return {}
    faults = HostFaults()
    faults.set(sync_delay_ms=sync_delay_ms)
    return faults.env
