"""Runs the command of `dss lock run`, and releases the lock once its processes have ended.

The lock is held through the Python SDK. If the session's keepalives fail, the SDK reports the lock
as lost by the time the session could first expire on the lock nodes.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence

from dss.base.errors import EXIT_TRY_AGAIN, DssError
from dss.cli.common.http import CliError
from dss.cli.locks.command import Command, DirectCommand, SupervisedCommand
from dss.client import LockLost
from dss.client.sync import Held, LockHandle

_NOT_FOUND, _NOT_EXECUTABLE = 127, 126


@contextlib.contextmanager
def unwinding_on_signals() -> Iterator[None]:
    """Leave the block on SIGTERM or SIGHUP, as on Ctrl-C, and only then die of the signal.

    A waiter that died at once would keep its session, and so be granted the lock.
    """
    received: list[int] = []

    def interrupt(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_DFL)  # A second signal ends the process at once.
        received.append(number)
        raise KeyboardInterrupt

    numbers = {signal.SIGTERM, getattr(signal, "SIGHUP", signal.SIGTERM)}
    handled = [number for number in numbers if signal.getsignal(number) == signal.SIG_DFL]
    for number in handled:
        signal.signal(number, interrupt)
    try:
        yield
    finally:
        for number in handled:
            signal.signal(number, signal.SIG_DFL)
        if received:
            signal.raise_signal(received[0])


def run_with_lock(handle: LockHandle, held: Held, words: Sequence[str]) -> int:
    """Run a command, release the lock, and return the exit code (128 + n for signal n).

    Raises:
        CliError: the lock was lost, so the command was stopped or never started (exit code 75).
    """
    command = SupervisedCommand(held) if hasattr(os, "fork") else DirectCommand()
    code = None
    try:
        # Ignore a loss that is detected after the command exits: it held the lock while it ran.
        with contextlib.suppress(LockLost), held.guard(on_lost=command.stop):
            code = _run(command, words, held)
    finally:
        with contextlib.suppress(DssError):  # closing the session releases the lock anyway
            handle.release()
    if code is None:
        raise _lock_lost_error(held.loss(), f"{words[0]} was not started")
    return code


def _run(command: Command, words: Sequence[str], held: Held) -> int:
    environ = os.environ | {
        "DSS_LOCK_NAME": held.name,
        "DSS_LOCK_SESSION": held.session_id,
        "DSS_LOCK_TOKEN": str(held.token),
    }
    try:
        code = command.execute(words, environ)
    except FileNotFoundError:
        print(f"{words[0]}: command not found", file=sys.stderr)
        return _NOT_FOUND
    except OSError as error:
        print(f"{words[0]}: {error.strerror}", file=sys.stderr)
        return _NOT_EXECUTABLE
    if code is None:
        raise _lock_lost_error(
            held.loss(), f"{words[0]} was stopped. Check how far it got before you run it again"
        )
    return code if code >= 0 else 128 - code


def _lock_lost_error(loss: LockLost, consequence: str) -> CliError:
    message = f'lock "{loss.name}" was lost ({loss.reason}): {consequence}'
    return CliError(message, EXIT_TRY_AGAIN, "lock_lost")
