"""Does the duties of a container's process 1, as `tini` does.

Linux discards a signal for process 1 unless that has a handler, and makes process 1 the parent of
every orphan. The command could not collect those orphans itself: it cannot tell them from the
application's own subprocesses, whose exit status it would steal. So process 1 forks. The child
runs the command as an ordinary process, and process 1 only forwards signals and collects children.

A signal is lost until `fork_if_process_1` runs, so this module imports as little as it can.
"""

import mmap
import os
import signal
import sys

_SI_KERNEL = 0x80
"""The `si_code` of a signal that a terminal has generated."""

_stop_flag: mmap.mmap | None = None
"""One byte that process 1 shares with the command."""


def fork_if_process_1() -> None:
    """Return in a process that is not process 1. Call this before any slow import or thread."""
    global _stop_flag
    if sys.platform != "linux" or os.getpid() != 1:
        return
    # Unlike a signal without a handler, a blocked one is not discarded.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # Ignoring it would discard exit statuses.
    _stop_flag = mmap.mmap(-1, 1)
    if command := os.fork():
        os._exit(_supervise(command, _stop_flag))
    # A signal for the whole process group would reach the command twice, and a second SIGTERM
    # forces a shutdown. With a terminal, the command must stay in the foreground group to read it.
    if not _has_terminal():
        os.setpgid(0, 0)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def was_stop_requested() -> bool:
    """Return True if process 1 has forwarded a SIGTERM or SIGINT to this command.

    While an application is imported, its own handler or `except` clause may swallow that signal.
    """
    return _stop_flag is not None and _stop_flag[0] == 1


def _has_terminal() -> bool:
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


def _supervise(command: int, stop_flag: mmap.mmap) -> int:
    """Forward signals and collect children until the command exits. Return its exit code."""
    assert sys.platform == "linux"
    while True:
        received = signal.sigwaitinfo(signal.valid_signals())
        number = received.si_signo
        if number == signal.SIGCHLD:
            if (code := _collect_children(command)) is not None:
                return code
            continue
        if number in (signal.SIGTERM, signal.SIGINT):
            stop_flag[0] = 1
        # A terminal signals its whole foreground group, but a hangup only the session's leader.
        if received.si_code != _SI_KERNEL or number == signal.SIGHUP:
            os.kill(command, number)


def _collect_children(command: int) -> int | None:
    """Collect the children that have exited. Return the command's code, as a shell does."""
    while True:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == 0:
            return None
        if pid == command:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
