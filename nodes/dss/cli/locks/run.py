"""Runs the child process of `dss lock run`, and stops it if the lock is lost.

The lock is held through the Python SDK. If the session's keepalives fail, the SDK reports the lock
as lost by the time the session could first expire on the lock nodes.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence

from dss.base.errors import EXIT_TRY_AGAIN, DssError
from dss.cli.common.http import CliError
from dss.client import LockLost
from dss.client.sync import Held, LockHandle

_KILL_GRACE_S = 5.0
"""The grace period between SIGTERM and SIGKILL for a child process whose lock was lost."""
_NOT_FOUND, _NOT_EXECUTABLE = 127, 126


def run_with_lock(handle: LockHandle, held: Held, command: Sequence[str]) -> int:
    """Run `command`, release the lock, and return the exit code (128 + n for signal n).

    Raises:
        CliError: the lock was lost, so the command was stopped or never started (exit code 75).
    """
    changed = threading.Event()
    code = None
    try:
        # Ignore a loss that is detected after the command exits: it held the lock while it ran.
        with contextlib.suppress(LockLost), held.guard(on_lost=changed.set):
            code = _run(command, held, changed)
    finally:
        with contextlib.suppress(DssError):  # closing the session releases the lock anyway
            handle.release()
    if code is None:
        raise _lock_lost_error(held, f"{command[0]} was not started")
    return code


def _run(command: Sequence[str], held: Held, changed: threading.Event) -> int:
    environ = os.environ | {
        "DSS_LOCK_NAME": held.name,
        "DSS_LOCK_SESSION": held.session_id,
        "DSS_LOCK_TOKEN": str(held.token),
    }
    try:
        process = subprocess.Popen(command, env=environ)  # noqa: S603  # the user's own command
    except FileNotFoundError:
        print(f"{command[0]}: command not found", file=sys.stderr)
        return _NOT_FOUND
    except OSError as error:
        print(f"{command[0]}: {error.strerror}", file=sys.stderr)
        return _NOT_EXECUTABLE

    def watch() -> None:
        process.wait()
        changed.set()

    watcher = threading.Thread(target=watch, name="command", daemon=True)
    watcher.start()
    with _forward_signals(process):
        changed.wait()
        if process.poll() is None:
            _terminate(process)
            raise _lock_lost_error(
                held,
                f"{command[0]} was stopped. Check how far it got before you run it again",
            )
    watcher.join()
    code = process.returncode
    return code if code >= 0 else 128 - code


def _lock_lost_error(held: Held, consequence: str) -> CliError:
    message = f'lock "{held.name}" was lost ({held.loss().reason}): {consequence}'
    return CliError(message, EXIT_TRY_AGAIN, "lock_lost")


def _terminate(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(_KILL_GRACE_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


@contextlib.contextmanager
def _forward_signals(process: subprocess.Popen[bytes]) -> Iterator[None]:
    """Forward SIGTERM to the child, and ignore Ctrl-C, which the terminal already sends to it.

    This process therefore keeps running, and holds the lock, until the child exits.
    """
    old = {
        signal.SIGINT: signal.signal(signal.SIGINT, lambda *_: None),
        signal.SIGTERM: signal.signal(signal.SIGTERM, lambda *_: process.terminate()),
    }
    if ctrl_break := getattr(signal, "SIGBREAK", None):  # Windows delivers Ctrl-Break like Ctrl-C
        old[ctrl_break] = signal.signal(ctrl_break, lambda *_: None)
    try:
        yield
    finally:
        for number, handler in old.items():
            signal.signal(number, handler)
