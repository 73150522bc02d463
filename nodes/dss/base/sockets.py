"""Measures the progress of a socket's output, which the kernel's send buffer would hide."""

import socket
import sys
from contextlib import suppress
from typing import Any, Final

_PROGRESS_BYTES_MIN: Final = 512
"""The kernel of a paused peer still acknowledges pings, so a few bytes do not count as progress."""
_BYTES_ACKED: Final = slice(120, 128)
"""The field `tcpi_bytes_acked` of Linux's `struct tcp_info`."""
_TCP_NOTSENT_LOWAT: Final = 25
"""Linux's option number. A Python that was built with old headers, such as conda's, lacks it."""


def unacknowledged_bytes(sock: Any) -> int:
    """Return the size of a socket's send queue. It is 0 for None, and on systems besides Linux."""
    size = bytearray(4)
    if sys.platform == "linux" and sock is not None:
        try:
            import fcntl
            import termios

            fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, size)
        except ImportError, ValueError:  # Python lacks the modules, or the socket is closed
            pass
        except OSError as error:
            if error.errno is None:  # raised by a signal handler
                raise
    return int.from_bytes(size, sys.byteorder)


def acknowledged_bytes(sock: Any) -> int:
    """Return how much a peer has received. It is 0 after a close, and on systems besides Linux."""
    info = b""
    if sys.platform == "linux" and sock is not None:
        with suppress(OSError, ValueError):
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.stop)
    return int.from_bytes(info[_BYTES_ACKED], sys.byteorder)


def limit_send_queue(sock: Any, size: int) -> None:
    """On Linux, make the kernel hold at most `size` unsent bytes. Those in flight do not count."""
    if sys.platform == "linux" and sock is not None:
        with suppress(OSError, ValueError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, size)


class SendProgress:
    """Detects whether a peer is taking a backlog of output.

    Attributes:
        written: the total size of the output. The owner adds to it.
    """

    __slots__ = ("_backlog", "_delivered", "_socket", "written")

    def __init__(self, sock: Any) -> None:
        self._socket = sock
        self.written = self._delivered = self._backlog = 0

    def has_advanced(self, buffered: int = 0) -> bool:
        """Return True if bytes that were waiting at the previous call have been delivered.

        Args:
            buffered: how many of the written bytes the kernel has not taken yet.
        """
        if self.written == self._delivered:
            return False
        waited, before = self._backlog, self._delivered
        self._backlog = buffered + unacknowledged_bytes(self._socket)
        self._delivered = self.written - self._backlog
        # A TLS transport has a hidden buffer. The count falls when the kernel takes bytes from it.
        return min(waited, abs(self._delivered - before)) >= _PROGRESS_BYTES_MIN
