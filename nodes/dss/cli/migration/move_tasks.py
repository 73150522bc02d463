"""`dss move-tasks`: moves the waiting Celery tasks to another broker."""

import argparse
import json
import signal
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from typing import Any, Final

from dss.base.errors import EXIT_FAILED, EXIT_UNREACHABLE, DssError, Indeterminate, Invalid
from dss.base.redaction import redact
from dss.cli.common.http import CliError
from dss.cli.common.output import Output, escape_controls
from dss.cli.common.progress import progress_printer

_RUN_AGAIN: Final = "No task is lost. Run the command again"


def move_tasks(args: argparse.Namespace) -> int:
    options = _parse_options(args.to_options)
    queues = None if not args.queues else {name.strip() for name in args.queues.split(",")}
    tally = _Tally()
    try:
        with redirect_stdout(sys.stderr):  # What the application prints is no part of the report.
            app = _load(args.app)
            # These modules need Celery, which is optional.
            from dss.celery.transfer import move, outcomes, target

            request = move.Request(target.Target(args.to, options), queues, args.force)
            with tally.deferring_signals(), _explained():
                move.move(app, request, tally.add)
    except BaseException:
        if tally.counts:
            tally.show(args)
        raise
    tally.show(args)
    return EXIT_FAILED if any(outcomes.is_unfinished(text) for _, text in tally.counts) else 0


class _Tally:
    """Counts the outcomes, shows progress, and stops the move between two tasks."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()
        self._show_progress = progress_printer()
        self._steps = 0
        self._signal: int | None = None

    def add(self, queue: str, outcome: str, count: int) -> None:
        if count:
            self.counts[queue, outcome] += count
        self._steps += 1
        self._show_progress(f"{self._steps:,} messages read")
        if self._signal is not None:
            raise CliError(f"interrupted. {_RUN_AGAIN}", 128 + self._signal)

    @contextmanager
    def deferring_signals(self) -> Iterator[None]:
        """Let the task in transit arrive after one signal. A second has its usual effect."""
        usual = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}

        def restore() -> None:
            for number, handler in usual.items():
                signal.signal(number, handler)

        def defer(number: int, _: object) -> None:
            self._signal = number
            restore()

        for number, handler in usual.items():
            if handler != signal.SIG_IGN:
                signal.signal(number, defer)
        try:
            yield
        finally:
            restore()

    def show(self, args: argparse.Namespace) -> None:
        rows = sorted((queue, count, outcome) for (queue, outcome), count in self.counts.items())
        data = [dict(zip(("queue", "tasks", "outcome"), row, strict=True)) for row in rows]
        empty = f"no task is waiting in {args.queues or 'any queue'}"
        Output(args.json).table(data, ("QUEUE", "TASKS", "OUTCOME"), rows, empty)


def _parse_options(text: str | None) -> dict[str, Any]:
    """Parse --to-options. An error does not quote the text, which may have Sentinel's password."""
    options = None
    with suppress(RecursionError, ValueError):
        options = json.loads("{}" if text is None else text)
    if not isinstance(options, dict):
        raise Invalid("""--to-options must be a JSON object, such as '{"sep": ":"}'""")
    for name in ("global_keyprefix", "master_name", "sep"):
        if not isinstance(options.get(name, ""), str):
            raise Invalid(f"--to-options: {name} must be a string")
    steps = options.get("priority_steps", [0])
    if not isinstance(steps, list) or not steps or any(type(step) is not int for step in steps):
        raise Invalid("--to-options: priority_steps must be a list such as [0, 3, 6, 9]")
    return options


def _load(name: str) -> Any:
    """Load the application as a worker does, which also sets up Django and registers the tasks."""
    try:
        from celery.app.utils import find_app

        import dss.celery  # noqa: F401 - The application's settings may name dss:// without it.

        app = find_app(name)
        app.loader.import_default_modules()
    except Exception as error:  # The application's code can raise anything.
        raise Invalid(
            f"cannot load {name!r}: {_describe(error)}. Run this command where `celery -A` works"
        ) from None
    return app


@contextmanager
def _explained() -> Iterator[None]:
    """Turn each failure of a move into an error with the next step."""
    from celery.exceptions import ImproperlyConfigured
    from kombu.exceptions import KombuError
    from redis import RedisError

    try:
        yield
    except CliError:
        raise
    except ImproperlyConfigured as error:
        raise Invalid(_printable(str(error))) from None
    except DssError as error:
        error.message = _printable(error.message)
        if isinstance(error, Indeterminate) or error.status >= 500:
            error.message = f"{error.message.removesuffix('.')}. {_RUN_AGAIN}"
        raise
    except (KombuError, OSError, RedisError) as error:
        message = f"a broker failed. {_RUN_AGAIN}. Cause: {_describe(error)}"
        raise CliError(message, EXIT_UNREACHABLE) from None
    except Exception as error:  # kombu and redis-py raise anything for a wrong URL or option.
        message = f"the move failed with {_describe(error)}. No task is lost. Check the settings"
        raise CliError(f"{message}, --to and --to-options", EXIT_FAILED) from None


def _describe(error: Exception) -> str:
    return _printable(f"{type(error).__name__}: {error}")


def _printable(text: str) -> str:
    return escape_controls(redact(text))
