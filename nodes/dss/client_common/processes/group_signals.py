"""Finds out whether a signal was sent to one process, or to its whole process group.

A wrapper must forward only the first kind: many programs treat a second Ctrl-C as a demand to exit
at once. The system does not report the difference, so an idle process in the group is a witness.
"""

import os
import signal
import socket
from collections.abc import Collection
from contextlib import suppress

from dss.client_common.processes.trees import send_signal


class Witness:
    """A forked member of this process's group. The caller must have blocked `signals`."""

    def __init__(self, signals: Collection[int], close: socket.socket) -> None:
        self._link, witness_end = socket.socketpair()
        self.pid = os.fork()
        if not self.pid:
            try:
                close.close()
                self._link.close()
                _report(witness_end, signals)
            finally:
                os._exit(0)
        witness_end.close()

    def new_signals(self) -> set[int]:
        """Return the signals that the group has had since the previous call."""
        with suppress(OSError):  # The witness was killed.
            self._link.send(b"?")
            send_signal(self.pid, signal.SIGCONT)  # The group may be suspended.
            return set(self._link.recv(signal.NSIG)[1:])
        return set()

    def close(self) -> None:
        """End the witness, and collect its exit code."""
        with suppress(ChildProcessError):
            if not os.waitpid(self.pid, os.WNOHANG)[0]:
                os.kill(self.pid, signal.SIGKILL)
                os.waitpid(self.pid, 0)
        self._link.close()


def _report(link: socket.socket, signals: Collection[int]) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU})
    while link.recv(1):
        pending = signal.sigpending().intersection(signals)
        link.send(bytes([0, *(signal.sigwait({number}) for number in pending)]))
