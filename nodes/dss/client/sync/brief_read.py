"""Waits briefly for a socket's data and reads it, in one system call.

A `poll` followed by a `recv` releases the GIL twice. In a process with many threads, each release
is a thread switch, which costs more than the system call.

`socket.recv` cannot be used for this. It restarts the kernel's timeout after each signal, so under
a profiler's frequent signals it would wait forever for a node that hangs. The C library's `recv`
returns at the first signal.
"""

import _socket
import socket
import struct
import sys
from collections.abc import Callable
from typing import Any, Final

from dss.base.limits import KIB
from dss.client.sync.concurrency import waits_block_thread

BRIEF_S_MAX: Final = 0.03
"""The longest wait, because the kernel rounds _TIMEOUT up to its own ticks of at most 10 ms."""
NO_WAIT: Final[int] = int(getattr(socket, "MSG_DONTWAIT", 0))
"""The flag that every other `send` and `recv` needs, because a reader's socket is blocking."""
_TIMEOUT: Final = struct.pack("ll", 0, 5_000)
"""5 ms as a `struct timeval`. Most responses take less."""
_BUFFER_BYTES: Final = 64 * KIB

try:
    import ctypes

    _recv: Any = ctypes.CDLL(None).recv if sys.platform == "linux" else None
except ImportError, OSError, AttributeError:  # Python is linked statically, or lacks ctypes
    _recv = None


def brief_reader(connected: _socket.socket) -> Callable[[], bytes] | None:
    """Make a socket blocking, and return a function that returns the data that arrives soon.

    The function returns b"" after a timeout, a signal, an error or the end of the connection. The
    caller then polls the socket, and must keep it open for as long as it uses the function.

    Return None and leave the socket unchanged if this process cannot wait like that.
    """
    if _recv is None or not waits_block_thread():
        return None
    try:
        connected.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEOUT)
    except OSError:  # a 32-bit system with 64-bit times
        return None
    connected.setblocking(True)
    descriptor = connected.fileno()
    buffer = ctypes.create_string_buffer(_BUFFER_BYTES)
    capacity = ctypes.c_size_t(_BUFFER_BYTES)
    view = memoryview(buffer)

    def read() -> bytes:
        size = _recv(descriptor, buffer, capacity, 0)
        return view[:size].tobytes() if size > 0 else b""

    return read
