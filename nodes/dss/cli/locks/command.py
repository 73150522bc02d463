"""Starts the command of `dss lock run`, passes signals to it, and waits for its end."""

import os
import select
import signal
import socket
import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final, Protocol

from dss.client.clock import clock_s
from dss.client.sync import Held
from dss.client_common.processes import command_reaper
from dss.client_common.processes.helpers import helper_command
from dss.client_common.processes.linux import new_mark
from dss.client_common.processes.trees import ProcessTree

_REPORT_S_MIN, _REPORT_S_MAX = 0.01, 1.0
_REPORTS_PER_EXPIRY: Final = 4
"""How often the reaper hears of a renewal in the time that the session has left."""


class Command(Protocol):
    def execute(self, words: Sequence[str], environ: Mapping[str, str]) -> int | None:
        """Return the exit code or negated signal number, or None if the lock was lost first.

        Raises:
            OSError: the command cannot be started.
        """

    def stop(self) -> None:
        """Stop the command from another thread, because the lock is lost."""


class SupervisedCommand:
    """A command below a reaper. command_reaper.py describes the messages between them."""

    def __init__(self, held: Held) -> None:
        self._held = held
        self._link: socket.socket | None = None
        self._is_lost = False

    def execute(self, words: Sequence[str], environ: Mapping[str, str]) -> int | None:
        signals, mark = command_reaper.forwarded_signals(), new_mark()
        self._link, reaper_end = socket.socketpair()
        with ExitStack() as handlers, self._link:
            # The reaper inherits the mask, so no signal ends it before it has its own handlers.
            with reaper_end, _blocking(signals) as blocked:
                descriptor = reaper_end.fileno()
                settings = map(str, (descriptor, mark, blocked, self._safe_until_ms()))
                reaper = subprocess.Popen(  # noqa: S603 - the user's own command
                    [*helper_command(command_reaper.__name__), *settings, *words],
                    env=environ, pass_fds=[descriptor],
                )  # fmt: skip
                handlers.callback(reaper.wait)
                for number in signals:
                    handlers.enter_context(_handling(number, self._forward))
            match self._wait_for_result(self._link):
                case [b"exited", code]:
                    return int(code)
                case [b"failed", code]:
                    raise OSError(int(code), os.strerror(int(code)))
                case [b"lost", _]:
                    return None
                case _:  # The reaper was killed.
                    ProcessTree.marked(mark).stop()
                    return reaper.wait()

    def stop(self) -> None:
        self._is_lost = True
        self._send("safe 0")

    def _safe_until_ms(self) -> int:
        return 0 if self._is_lost else int(self._held.safe_until * 1_000)

    def _forward(self, number: int) -> None:
        self._send(f"signal {number}")

    def _send(self, line: str) -> None:
        if self._link is not None:
            with suppress(OSError):  # The reaper has exited.
                self._link.sendall(f"{line}\n".encode())

    def _wait_for_result(self, link: socket.socket) -> list[bytes]:
        while True:
            self._send(f"safe {self._safe_until_ms()}")
            pause_s = (self._held.safe_until - clock_s()) / _REPORTS_PER_EXPIRY
            if select.select([link], [], [], min(max(pause_s, _REPORT_S_MIN), _REPORT_S_MAX))[0]:
                with suppress(ConnectionError):
                    return link.recv(1_024).split()
                return []


class DirectCommand:
    """A command on Windows, where only its own process is stopped, and without a grace period."""

    def __init__(self) -> None:
        self._changed = threading.Event()

    def execute(self, words: Sequence[str], environ: Mapping[str, str]) -> int | None:
        process = subprocess.Popen(words, env=environ)  # noqa: S603 - the user's own command

        def watch() -> None:
            process.wait()
            self._changed.set()

        threading.Thread(target=watch, name="command", daemon=True).start()
        with ExitStack() as handlers:
            handlers.enter_context(_handling(signal.SIGTERM, lambda _: process.terminate()))
            # The console sends Ctrl-C and Ctrl-Break to the command too.
            for number in {signal.SIGINT, getattr(signal, "SIGBREAK", signal.SIGINT)}:
                handlers.enter_context(_handling(number, lambda _: None))
            self._changed.wait()
            if (code := process.poll()) is None:
                process.terminate()
                process.wait()
            return code

    def stop(self) -> None:
        self._changed.set()


@contextmanager
def _handling(number: int, handler: Callable[[int], object]) -> Iterator[None]:
    previous = signal.signal(number, lambda *_: handler(number))
    try:
        yield
    finally:
        signal.signal(number, signal.SIG_DFL if previous is None else previous)


@contextmanager
def _blocking(signals: set[int]) -> Iterator[str]:
    """Block signals in this thread, and yield the numbers of those that were blocked before."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield " ".join(str(int(number)) for number in previous)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)
