"""Stops all processes of a command or task: with SIGTERM, and after a grace period with SIGKILL.

A process group would be simpler to signal. But its processes would leave the terminal's foreground
group, and so lose Ctrl-C, Ctrl-Z and /dev/tty. A process can also leave its group. A tree is
therefore found by ancestry, and its orphans by the means in linux.py.
"""

import os
import signal
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Final

from dss.client_common.processes.table import (
    Process,
    Table,
    children_of,
    is_in_mask,
    is_multiprocessing_helper,
    is_running,
    pipes_of,
    table_since,
)

GRACE_S: Final = 5.0
"""The time between SIGTERM and SIGKILL, in which a process can clean up."""
KILLED_S: Final = 2.0
"""How long a worker waits for killed processes to exit. There is a limit because one may be stuck
in the kernel, or belong to another user.
"""
POLL_S: Final = 0.05
"""How often a stop checks which processes are left."""
_POLLS_PER_S: Final = 400
_POLL_S_MAX: Final = 0.25
"""Concurrent stops slow down to share that many polls, but not beyond this interval."""

_FREEZES_MAX: Final = 10
"""How often a stop looks for new processes before SIGTERM. Those that it misses get SIGKILL."""

_stopping: Final[set[ProcessTree]] = set()
"""The trees that this process is stopping."""


def send_signal(pid: int, number: int) -> None:
    """Signal a process, unless it has ended or belongs to another user."""
    with suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def collect_children() -> dict[int, int]:
    """Collect this process's children that have exited, and return their exit codes by pid."""
    from posix import waitpid  # gevent's `os.waitpid` needs its event loop, which a reaper lacks

    codes = {}
    with suppress(ChildProcessError):  # No child is left.
        while (exited := waitpid(-1, os.WNOHANG))[0]:
            codes[exited[0]] = os.waitstatus_to_exitcode(exited[1])
    return codes


def _pause() -> None:
    time.sleep(min(max(POLL_S, len(_stopping) / _POLLS_PER_S), _POLL_S_MAX))


class ProcessTree:
    """Some root processes and their descendants. A member remains one if its parent exits.

    The methods block, so an event loop must call them in a thread.

    Args:
        roots: selects the roots from a table.
        spared: the pids of processes that are not members, in addition to the calling process.
    """

    def __init__(
        self, roots: Callable[[Table], Iterable[Process]], spared: Collection[int] = ()
    ) -> None:
        self._roots = roots
        self._spared = {os.getpid(), *spared}
        self._members: dict[Process, int] = {}
        self._children: dict[Process, set[int] | None] = {}
        """The pids of each member's children at the last poll, or None if the member had ended."""
        self._readers: set[Process] = set()
        """The members whose SIGTERM waits, because they read the output of a cleanup."""
        self.terminated: set[Process] = set()
        """The members that have had SIGTERM, and the processes that they have started since. A
        further SIGTERM could interrupt their cleanup.
        """

    @staticmethod
    def below(*pids: int, spared: Collection[int] = ()) -> ProcessTree:
        """Return the tree of some processes' descendants, without those processes."""
        return ProcessTree(lambda table: table.children(*pids), {*pids, *spared})

    @staticmethod
    def marked(*marks: int, spared: Collection[int] = ()) -> ProcessTree:
        """Return the tree of the processes that carry one of the marks."""
        return ProcessTree(lambda table: table.marked(*marks), spared)

    def find(self, age_s: float = 0.0) -> dict[Process, int]:
        """Return the running members, each with its parent's pid, and parents first.

        Args:
            age_s: how old the listing may be.
        """
        now_s = time.monotonic()
        if self in _stopping and len(_stopping) > 1:
            # As in a group commit, all stops wait for the same instant, and share one listing.
            time.sleep(POLL_S - now_s % POLL_S)
        table = table_since(now_s - age_s)
        parents = table.parents
        roots = [
            process
            for process in (*self._members, *self._roots(table))
            if process in parents and not self._is_spared(process, parents[process])
        ]
        root_pids = {process.pid for process in roots}
        pending = [process for process in roots if parents[process] not in root_pids]
        members = {}
        while pending:
            process = pending.pop()
            if process not in members and process.pid not in self._spared:
                members[process] = parents[process]
                pending += table.children(process.pid)
        cleaning = {process.pid for process in members.keys() & self.terminated}
        for process, parent in members.items():
            if parent in cleaning and process not in self._members:
                cleaning.add(process.pid)
                self.terminated.add(process)
        self._members = members
        return members

    def stop(
        self,
        grace_s: float = GRACE_S,
        *,
        pause: Callable[[], object] = _pause,
        is_urgent: Callable[[], bool] = lambda: False,
        killed_s: float = KILLED_S,
    ) -> None:
        """Stop all members, and wait until they have ended.

        A process that starts during the grace period gets no SIGTERM, because it may be part of
        the cleanup.

        Args:
            pause: waits between two checks.
            is_urgent: returns True to end the grace period early.
            killed_s: how long to wait after the grace period.
        """
        _stopping.add(self)
        try:
            if not self._terminate():
                return
            kill_at_s = time.monotonic() + grace_s
            while members := self._poll():
                if self._readers and self._readers - _readers_of_handlers(members):
                    self._terminate()
                if time.monotonic() >= kill_at_s or is_urgent():
                    _send_all(self.find(), signal.SIGKILL)
                    if time.monotonic() >= kill_at_s + killed_s:
                        return
                pause()
        finally:
            _stopping.discard(self)

    def _is_spared(self, root: Process, parent: int) -> bool:
        if root.pid in self._spared:
            return True
        # A resource tracker ignores SIGTERM, and serves all tasks of its parent. Once that has
        # exited, the tracker deletes its shared memory and semaphores, and exits too.
        return parent in self._spared and is_multiprocessing_helper(root, "resource_tracker")

    def _poll(self) -> dict[Process, int]:
        """Return the running members. List all processes only if a member has ended or forked."""
        earlier = self._children
        self._children = {
            member: children_of(member.pid, member.pid) if is_running(member) else None
            for member in self._members
        }
        if earlier and self._children == earlier and None not in earlier.values():
            return self._members
        # One listing can miss a process that is being adopted.
        return self.find() or self.find()

    def _terminate(self) -> bool:
        """Send SIGTERM at one instant to the members that need it. Return False without members."""
        # A running script could start its next step between the listing and the signal.
        frozen: dict[Process, None] = {}
        try:
            for _ in range(_FREEZES_MAX):
                new = [process for process in self.find() or self.find() if process not in frozen]
                if not new:
                    break
                frozen |= dict.fromkeys(new)
                _send_all(new, signal.SIGSTOP)
            self._readers = _readers_of_handlers(frozen) - self.terminated
            for process in frozen.keys() - self.terminated - self._readers:
                self.terminated.add(process)
                send_signal(process.pid, signal.SIGTERM)
        finally:
            # Parents stop first and continue last, so that no shell sees its job as suspended.
            for process in reversed(frozen):
                send_signal(process.pid, signal.SIGCONT)
        return bool(frozen)


def _readers_of_handlers(members: Collection[Process]) -> set[Process]:
    """Return the members that read the output of a SIGTERM handler, and have no handler themselves.

    A script often logs through `tee`. Without that reader, its trap would die of SIGPIPE.
    """
    writers = {one for one in members if is_in_mask(one, b"SigCgt", signal.SIGTERM)}
    inputs = {one: pipes_of(one, 0) for one in members if one not in writers}
    readers: set[Process] = set()
    while writers:
        outputs = set().union(*(pipes_of(writer, 1, 2) for writer in writers))
        writers = {one for one, pipes in inputs.items() if pipes & outputs} - readers
        readers |= writers
    return readers


def _send_all(processes: Iterable[Process], number: int) -> None:
    for process in processes:
        send_signal(process.pid, number)
