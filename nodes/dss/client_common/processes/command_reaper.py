"""The reaper of a command: a process between `dss lock run`, the *wrapper*, and its command.

The wrapper holds the lock, but it can be killed or suspended. So the reaper does all the stopping.
It is a subreaper (linux.py), and it leaves the wrapper's session, so that a SIGKILL to the whole
job misses it. The command stays in the wrapper's process group, and keeps the terminal.

The two exchange lines of text over a socket:

* To the reaper: `safe MS`, the time until which the lock cannot expire, or 0 if it is lost, and
  `signal NUMBER`, which the wrapper has received. The socket closes when the wrapper dies.
* To the wrapper, once it may release the lock: `exited CODE`, `lost 0` or `failed ERRNO`.
"""

import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from typing import Final

from dss.base.clock import boottime_ms
from dss.client_common.processes.group_signals import Witness
from dss.client_common.processes.linux import become_subreaper, die_with, marking
from dss.client_common.processes.table import Process, is_in_mask
from dss.client_common.processes.trees import (
    GRACE_S,
    POLL_S,
    ProcessTree,
    collect_children,
    send_signal,
)

EXPIRY_MARGIN_MS: Final = 250
"""How long before a dead wrapper's lock can expire its processes are killed."""
_IDLE_S: Final = 1.0
"""The longest sleep of the reaper. A sleep does not count the time in a system suspend."""

_TERMINATING: Final = "HUP INT QUIT TERM USR1 USR2 ALRM VTALRM PROF XCPU IO PWR STKFLT"
_SHELLS: Final = ("sh", "ash", "bash", "busybox", "dash", "ksh", "mksh", "zsh")


def forwarded_signals() -> set[int]:
    """Return the signals that would end the wrapper, except those that report its own faults.

    A signal that is ignored, as under `nohup`, stays so in the wrapper and in the command.
    """
    numbers = {getattr(signal, f"SIG{name}", signal.SIGTERM) for name in _TERMINATING.split()}
    if hasattr(signal, "SIGRTMIN"):
        numbers.update(range(signal.SIGRTMIN, signal.SIGRTMAX + 1))
    return {signal.SIGTERM, *(one for one in numbers if signal.getsignal(one) != signal.SIG_IGN)}


def main() -> None:
    """Run a command. The wrapper starts this process with `forwarded_signals()` blocked."""
    descriptor, mark, blocked, safe_until_ms, *command = sys.argv[1:]
    wrapper = socket.socket(fileno=int(descriptor))
    reaper = os.getpid()
    signals = forwarded_signals()

    def prepare() -> None:
        die_with(reaper)
        if signal.SIGINT in signals:  # Python's handler would turn it into an exception.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, map(int, blocked.split()))

    become_subreaper()
    signal.signal(signal.SIGCHLD, lambda *_: None)
    try:
        with marking(int(mark)):
            process = subprocess.Popen(command, preexec_fn=prepare)  # noqa: S603
    except OSError as error:
        result = f"failed {error.errno}"
    else:
        # A signal that the witness has seen must have reached the command, so it starts second.
        witness = Witness(signals, close=wrapper)
        os.setsid()
        result = _Reaper(wrapper, process.pid, witness, int(safe_until_ms), signals).supervise()
    with suppress(OSError):  # The wrapper has died.
        wrapper.sendall(f"{result}\n".encode())
    os._exit(0)


class _Reaper:
    def __init__(
        self,
        wrapper: socket.socket,
        command: int,
        witness: Witness,
        safe_until_ms: int,
        signals: set[int],
    ) -> None:
        self._wrapper = wrapper
        self._wrapper_pid = os.getppid()
        self._is_orphaned = False
        self._unread = b""
        self._command = command
        self._exit_code: int | None = None
        self._safe_until_ms = safe_until_ms
        self._witness = witness
        self._group_signals: set[int] = set()
        """The signals to the whole group that the wrapper has not reported yet."""
        self._all_group_signals: set[int] = set()
        self._was_signalled = False
        self._must_stop = False
        self._tree = ProcessTree.below(os.getpid(), spared=[witness.pid])
        self._own_signals, self._wakeup = socket.socketpair()
        self._wakeup.setblocking(False)
        signal.set_wakeup_fd(self._wakeup.fileno(), warn_on_full_buffer=False)
        for number in signals:
            signal.signal(number, lambda *_: None)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    def supervise(self) -> str:
        """Wait until the lock may be released, and return the message for the wrapper."""
        is_lost = False
        self._handle_events(0)
        while self._exit_code is None and not (is_lost or self._must_stop or self._is_orphaned):
            self._handle_events(min(_IDLE_S, max(0, self._safe_until_ms - boottime_ms()) / 1_000))
            is_lost = self._exit_code is None and boottime_ms() >= self._safe_until_ms
        self._ask_witness()
        self._wait_for_handlers()
        was_signalled = self._was_signalled or self._all_group_signals
        # Only a command that has ended by itself may leave a daemon.
        if self._exit_code is None or self._exit_code < 0 or was_signalled:
            self._tree.stop(
                pause=lambda: self._handle_events(POLL_S),
                is_urgent=self._lock_is_about_to_expire,
                killed_s=math.inf,
            )
            self._stop_unlisted_command()
        self._witness.close()
        signal.set_wakeup_fd(-1)
        self._wakeup.close()
        self._own_signals.close()
        return "lost 0" if is_lost else f"exited {self._exit_code}"

    def _stop_unlisted_command(self) -> None:
        """Stop at least the command's own process, on a system that does not list it."""
        self._handle_events(0)
        kill_at_s = time.monotonic() + GRACE_S
        if self._exit_code is None:
            send_signal(self._command, signal.SIGTERM)
        while self._exit_code is None:
            if time.monotonic() >= kill_at_s or self._lock_is_about_to_expire():
                send_signal(self._command, signal.SIGKILL)
            self._handle_events(POLL_S)

    def _wait_for_handlers(self) -> None:
        """After a Ctrl-C has ended a script, let its steps finish handling that signal."""
        end_s = time.monotonic() + GRACE_S
        numbers = self._all_group_signals - {signal.SIGTERM}
        while numbers and self._exit_code is not None and time.monotonic() < end_s:
            members = list(filter(self._is_in_wrappers_group, self._tree.find()))
            is_busy = any(
                is_in_mask(one, b"SigCgt", number) for one in members for number in numbers
            )
            if not is_busy or boottime_ms() >= self._safe_until_ms:
                return
            self._handle_events(POLL_S)

    def _ask_witness(self) -> None:
        numbers = self._witness.new_signals()
        self._group_signals |= numbers
        self._all_group_signals |= numbers

    def _lock_is_about_to_expire(self) -> bool:
        return self._is_orphaned and boottime_ms() >= self._safe_until_ms - EXPIRY_MARGIN_MS

    def _handle_events(self, timeout_s: float) -> None:
        sources = [self._own_signals] if self._is_orphaned else [self._own_signals, self._wrapper]
        ready, _, _ = select.select(sources, [], [], timeout_s)
        if self._own_signals in ready:
            self._relay(set(self._own_signals.recv(4_096)) - {signal.SIGCHLD})
        if self._wrapper in ready:
            self._read_wrapper()
        self._exit_code = collect_children().get(self._command, self._exit_code)

    def _relay(self, numbers: set[int]) -> None:
        """Pass this process's signals to the wrapper, for which a command's `kill $PPID` is meant.

        If the witness has a signal too, it was sent to every process, including the wrapper.
        """
        if numbers and os.getppid() == self._wrapper_pid:
            self._ask_witness()
            for number in numbers - self._group_signals:
                send_signal(self._wrapper_pid, number)

    def _read_wrapper(self) -> None:
        received = b""
        with suppress(ConnectionError):
            received = self._wrapper.recv(65_536)
        self._is_orphaned = not received
        *lines, self._unread = (self._unread + received).split(b"\n")
        for kind, value in map(bytes.split, lines):
            if kind == b"signal":
                self._forward(int(value))
            elif self._safe_until_ms:  # A loss is final.
                self._safe_until_ms = int(value)

    def _forward(self, number: int) -> None:
        self._was_signalled = True
        self._ask_witness()
        is_delivered = number in self._group_signals
        self._group_signals.discard(number)
        # Without a subreaper, this is the last chance to find the command's descendants.
        members = self._tree.find()
        if number == signal.SIGTERM and any(one.pid == self._command for one in members):
            self._terminate(members, is_delivered)
        elif not is_delivered and self._exit_code is None:
            send_signal(self._command, number)

    def _terminate(self, members: dict[Process, int], is_delivered: bool) -> None:
        """Forward SIGTERM. A program that handles it stops its own children, at its own pace."""
        if is_delivered:
            self._tree.terminated.update(filter(self._is_in_wrappers_group, members))
        for process in self._recipients(members):
            self._must_stop |= is_in_mask(process, b"SigIgn", signal.SIGTERM)
            if not is_delivered:
                self._tree.terminated.add(process)
                send_signal(process.pid, signal.SIGTERM)
            send_signal(process.pid, signal.SIGCONT)

    def _recipients(self, members: dict[Process, int]) -> list[Process]:
        """Return the command and, because a shell runs its trap only after a step, a shell's steps.

        A step with its own handler is left out. The trap may signal it, which would be twice.
        """
        recipients, shells = [], set()
        for process, parent in members.items():
            is_shell = _is_shell(process)
            has_handler = is_in_mask(process, b"SigCgt", signal.SIGTERM)
            is_step = parent in shells and (is_shell or not has_handler)
            if process.pid == self._command or is_step:
                recipients.append(process)
                if is_shell:
                    shells.add(process.pid)
        return recipients

    def _is_in_wrappers_group(self, process: Process) -> bool:
        with suppress(OSError):  # One of the two has ended.
            return os.getpgid(process.pid) == os.getpgid(self._wrapper_pid)
        return False


def _is_shell(process: Process) -> bool:
    with suppress(OSError):
        return os.path.basename(os.readlink(f"/proc/{process.pid}/exe")) in _SHELLS
    return False
