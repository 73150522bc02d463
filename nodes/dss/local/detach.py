"""`dss up --detach`: moves the supervisor to the background once the cluster is ready.

The process forks before it opens the data directory or starts a thread. The child runs the cluster
in a session of its own, and keeps the user's standard output and standard error during startup, so
that progress and errors look as they do in the foreground. When the cluster is ready, the child
switches to its log file and notifies the parent through a pipe, and the parent exits.
"""

import contextlib
import io
import os
import signal
import sys
import time
from pathlib import Path

from dss.base.errors import EXIT_FAILED
from dss.local.supervisor import open_log


class Background:
    """The child's connection to the parent process that waits for the cluster to become ready."""

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe

    def release_parent(self, log: Path) -> None:
        """Close the user's terminal or pipes, and let the parent exit with success."""
        with open_log(log) as file:
            for stream in (sys.stdout, sys.stderr):
                stream.flush()
                os.dup2(file.fileno(), stream.fileno())
        with contextlib.suppress(BrokenPipeError):  # the parent was killed
            os.write(self._pipe, b"ready")
        os.close(self._pipe)


def fork() -> Background | int:
    """Fork. Return a `Background` in the child, and the command's exit code in the parent.

    The parent returns when the child has released it or has exited. Until then, it forwards stop
    signals to the child.
    """
    sys.stdout.flush()
    read_end, write_end = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(read_end)
        os.setsid()
        _close_inherited_files()
        return Background(write_end)
    os.close(write_end)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: os.kill(child, signal.SIGTERM))
    with open(read_end, "rb", buffering=0) as pipe:
        if pipe.read(1):
            return 0
    # Once the child is reaped, a forwarded signal could reach another process with its pid.
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    return code if code > 0 else EXIT_FAILED


def _close_inherited_files() -> None:
    """Close standard input and the caller's other files, such as a lock that a script holds.

    Files that Python itself has opened are not inheritable, and stay open.
    """
    with open(os.devnull, "rb") as null:
        os.dup2(null.fileno(), 0)
    with contextlib.suppress(OSError):
        for descriptor in map(int, os.listdir("/dev/fd")):
            with contextlib.suppress(OSError):  # the descriptor of the listing itself
                if descriptor > 2 and os.get_inheritable(descriptor):
                    os.close(descriptor)


class LogFile(io.StringIO):
    """A text stream that appends each line to a log file, with the time. The file is rotated."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path

    def write(self, text: str) -> int:
        # A full disk must not stop the supervisor from restarting nodes.
        with contextlib.suppress(OSError), open_log(self._path) as file:
            file.write(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {text}".encode(errors="replace"))
        return len(text)
