"""`dss worker --reload`: runs the worker in a subprocess, and restarts it when the code changes.

The supervisor never imports the application, so no error in the application can end it. The
subprocess runs the same command, and recognizes its role by an environment variable.
"""

import importlib.util
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from typing import Final

from dss.base.errors import Invalid
from dss.client.worker.base import log_to_terminal
from dss.client.worker.stop_signals import stopped_by_signals
from dss.client_common.processes.linux import die_with

RELOAD_GRACE_S: Final = 2.0
"""The default of `--grace` with `--reload`, so that a long task does not delay the new code."""
FORCE_AFTER_S: Final = 3.0
"""How long after its grace period a worker gets a second SIGTERM."""
KILL_AFTER_S: Final = 5.0
"""How long after the second SIGTERM a worker is killed, as when its event loop is blocked."""
POLL_INTERVAL_S: Final = 0.02
SUPERVISOR_POLL_S: Final = 0.5
_SUPERVISOR_PID: Final = "_DSS_RELOAD_SUPERVISOR"

_log = logging.getLogger("dss.worker")


def attach_to_supervisor() -> bool:
    """Return True if a supervisor has started this process, which then ends when that one dies."""
    # The variable is removed, because a task may start a `dss worker` of its own.
    if not (text := os.environ.pop(_SUPERVISOR_PID, "")):
        return False

    def exit_when_orphaned() -> None:
        while os.getppid() == int(text):
            time.sleep(SUPERVISOR_POLL_S)
        os._exit(1)

    if os.name == "posix":
        # Linux kills even a process that holds the GIL. The thread covers the other systems.
        die_with(int(text))
        threading.Thread(target=exit_when_orphaned, name="dss-reload", daemon=True).start()
    return True


class Supervisor:
    """Keeps one worker running with the current code.

    Args:
        argv: the arguments of the `dss` command.
        target: its MODULE[:NAME].
    """

    def __init__(self, argv: Sequence[str], target: str, grace_s: float) -> None:
        if importlib.util.find_spec("watchfiles") is None:
            raise Invalid(
                "--reload needs watchfiles, which is not installed here: pip install watchfiles, "
                "or install DSS with its extra `reload`"
            )
        self._command = [sys.executable, "-P", "-m", "dss.cli.main", *argv]
        self._roots = _source_roots(target)
        self._grace_s = grace_s
        self._worker: subprocess.Popen[bytes] | None = None
        self._stops = 0

    def run(self) -> None:
        """Supervise until SIGTERM or Ctrl-C. A second signal forces the worker's shutdown."""
        from dss.cli.queues.source_changes import SourceChanges

        log_to_terminal()
        # A closing terminal does not signal the worker's session. nohup ignores the signal.
        if os.name == "posix" and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
            signal.signal(signal.SIGHUP, lambda *_: signal.raise_signal(signal.SIGTERM))
        sources = SourceChanges(self._roots)
        with stopped_by_signals(self._count_stop), closing(sources.watch()) as changes:
            _log.info("watching the Python files in %s", ", ".join(self._roots))
            try:
                self._start_worker()
                while not self._stops:
                    if changed := next(changes):
                        _log.info("%s changed: restarting the worker", _describe(changed))
                        self._stop_worker()
                        _remove_bytecode(changed | sources.scan())
                        self._start_worker()
                    self._report_exit()
            finally:
                self._stop_worker()

    def _count_stop(self) -> None:
        self._stops += 1

    def _start_worker(self) -> None:
        if self._stops:
            return
        # In the terminal's session, the worker would get Ctrl-C twice, which forces its shutdown.
        self._worker = subprocess.Popen(  # noqa: S603 (the user's own command)
            self._command,
            env=os.environ | {_SUPERVISOR_PID: str(os.getpid())},
            start_new_session=True,
        )

    def _report_exit(self) -> None:
        if self._worker is not None and (code := self._worker.poll()) is not None:
            self._worker = None
            status = f"by signal {-code}" if code < 0 else f"with exit code {code}"
            _log.warning("the worker has ended %s: save a Python file to start it again", status)

    def _stop_worker(self) -> None:
        if (worker := self._worker) is None:
            return
        worker.terminate()
        if not self._has_exited(worker, self._grace_s + FORCE_AFTER_S, stops_max=1):
            worker.terminate()
            if not self._has_exited(worker, KILL_AFTER_S, stops_max=2):
                _log.warning("the worker does not stop, and is killed")
                os.killpg(worker.pid, signal.SIGKILL)
                worker.wait()
        self._worker = None

    def _has_exited(self, worker: subprocess.Popen[bytes], wait_s: float, stops_max: int) -> bool:
        """Wait for the worker's exit, unless the user sends more than `stops_max` signals."""
        end_s = time.monotonic() + wait_s
        while True:
            time.sleep(POLL_INTERVAL_S)  # two signals without a pause would arrive as one
            if worker.poll() is not None:
                return True
            if time.monotonic() >= end_s or self._stops > stops_max:
                return False


def _source_roots(target: str) -> list[str]:
    """Return the current directory, and the application's directories that are outside it."""
    roots = [os.getcwd(), *filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))]
    for module in (target.partition(":")[0], os.environ.get("DJANGO_SETTINGS_MODULE", "")):
        package = module.partition(".")[0]
        # For a name without dots, `find_spec` imports nothing. It finds editable installations.
        if package.isidentifier() and package != "dss":
            spec = importlib.util.find_spec(package)
            roots += (spec and spec.submodule_search_locations) or []
    distinct: list[str] = []
    for root in map(os.path.realpath, roots):
        is_covered = any(f"{root}{os.sep}".startswith(f"{other}{os.sep}") for other in distinct)
        if not is_covered and os.path.isdir(root):
            distinct.append(root)
    return distinct


def _describe(paths: Collection[str]) -> str:
    first = min(paths).removeprefix(os.getcwd() + os.sep)
    return first if len(paths) == 1 else f"{first} and {len(paths) - 1:,} more"


def _remove_bytecode(paths: Collection[str]) -> None:
    """Python reuses the bytecode of a file whose size and second of modification are unchanged."""
    for path in paths:
        with suppress(OSError):
            os.remove(importlib.util.cache_from_source(path))
