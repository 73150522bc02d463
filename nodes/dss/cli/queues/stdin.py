"""`dss queue send QUEUE -`: sends each line of standard input as a message, in batches."""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

from dss.base.errors import DssError, Indeterminate, Invalid, NotFound, TooLarge
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.cli.common.connect import sdk_client
from dss.cli.common.output import Output
from dss.cli.common.progress import overwrite_line
from dss.cli.queues.input import BodyParser, check_decoded, check_message_ids, stdin_lines
from dss.cli.queues.nodes import announce_created, in_commands, sent_line
from dss.client import NewMessage, Result, sync

_PROGRESS_INTERVAL_S: Final = 1.0

Batch = Sequence[tuple[int, str]]
"""A batch of input lines, as (line number, text) pairs."""


def send_lines(args: argparse.Namespace) -> int:
    """Send each line of standard input as a message, in order.

    Stop at the first batch that fails, and report the unsent lines.
    """
    progress = _Progress(args)
    try:
        with sdk_client(args) as client:
            queue = client.queue(args.queue)
            for batch in _batches(stdin_lines(args.format)):
                progress.record(batch, _send(queue, progress.messages(batch)))
    except KeyboardInterrupt, OSError:  # OSError: standard output is closed or full
        print(f"lines sent: at least {progress.read:,}", file=sys.stderr)
        raise
    finally:
        progress.finish()
    return 0


class _Progress:
    """Converts input lines to messages, and reports the results and the progress."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self._output = Output(args.json)
        self.read = 0
        """The number of input messages for which a send has returned a result, successful or
        not.
        """
        self._bodies = BodyParser(args)
        self._results: list[dict[str, Any]] = []
        """The results so far. With --json, they are printed as one document at the end."""
        self._results_hidden = args.json or not sys.stdout.isatty()
        self._shown_s = time.monotonic()
        self._shown = False

    def messages(self, batch: Batch) -> list[NewMessage]:
        """Convert input lines to messages. Raise Invalid or TooLarge if any line is bad."""
        args, found = self._args, []
        check_message_ids(args, self.read + len(batch))
        for number, text in batch:
            location = f"line {number:,}"
            try:
                check_decoded(text, location)
                if len(text) > BODY_BYTES_MAX:
                    raise TooLarge(f"{location} is longer than {BODY_BYTES_MAX:,} bytes")
                body = self._bodies.parse(text, location)
            except (Invalid, TooLarge) as error:
                error.message += f"; line {batch[0][0]:,} and all later lines were not sent"
                raise
            found.append(
                NewMessage(
                    body, key=args.key, delay=args.delay or 0.0, ttl=args.ttl,
                    priority=args.priority or 0, dedup_id=args.dedup_id, unique_id=args.unique_id,
                )
            )  # fmt: skip
        return found

    def record(self, batch: Batch, results: Sequence[Result]) -> None:
        """Record a batch's results. If a send failed, raise an error that lists unsent lines."""
        before, self.read = self.read, self.read + len(results)
        more = {"duplicate": True}
        good = [
            {"id": result.id, **(more if result.duplicate else {})}
            for result in results
            if result.ok
        ]
        if self._args.json:
            self._results += good
        else:
            self._output.show(None, *map(sent_line, good))
            sys.stdout.flush()
        if len(good) < len(results):
            error = _batch_error([number for number, _ in batch], results, before)
            error.message = in_commands(error.message, self._args, self._args.queue)
            raise error
        self._show_progress()

    def _show_progress(self) -> None:
        """Show the number of lines sent on standard error, if that is a terminal.

        The counter is omitted if the results themselves are being printed to the terminal.
        """
        now_s = time.monotonic()
        if (
            self._results_hidden
            and sys.stderr.isatty()
            and now_s - self._shown_s >= _PROGRESS_INTERVAL_S
        ):
            self._shown_s, self._shown = now_s, True
            overwrite_line(f"lines sent: {self.read:,}")

    def finish(self) -> None:
        if self._shown:
            print(file=sys.stderr)
        if self._args.json:
            single = len(self._results) == 1
            self._output.show(self._results[0] if single else {"results": self._results})


def _batches(lines: Iterator[tuple[int, str]]) -> Iterator[Batch]:
    """Group lines into batches that each roughly fill one send request."""
    batch: list[tuple[int, str]] = []
    size = 0
    for number, text in lines:
        if batch and len(text) > BODY_BYTES_MAX:  # send the lines before the oversized one
            yield batch
            batch = []
        batch.append((number, text))
        size += len(text)
        if len(batch) == BATCH_ITEMS_MAX or size > BODY_BYTES_MAX:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _send(queue: sync.Queue, messages: list[NewMessage]) -> list[Result]:
    """Send a batch. If the queue does not exist, create it and send the batch again."""
    results = queue.send_many(messages, check=False)
    if not isinstance(results[0].error, NotFound):
        return results
    queue.create()
    announce_created(queue.name)
    return queue.send_many(messages, check=False)


def _batch_error(numbers: Sequence[int], results: Sequence[Result], before: int) -> DssError:
    """Return the batch's first error, with a list of the unsent input lines added to its text.

    Args:
        before: the number of messages in earlier batches.
    """
    errors = {
        line: result.error for line, result in zip(numbers, results, strict=True) if result.error
    }
    unknown = [line for line, error in errors.items() if isinstance(error, Indeterminate)]
    refused = [line for line in errors if line not in unknown]
    last = numbers[-1]
    parts = _ranges(refused, numbers)
    if last in refused:
        parts[-1] = f"{parts[-1].partition('-')[0]} and all that follow"
    else:
        parts.append(f"all after line {last:,}")
    report = f"lines sent: {before + len(results) - len(errors):,}; not sent: {', '.join(parts)}"
    if unknown:
        report += f"; possibly sent: {', '.join(_ranges(unknown, numbers))}"
    cause = next(iter(errors.values()))
    cause.message = f"{report}. {cause.message}"
    return cause


def _ranges(lines: Sequence[int], batch: Sequence[int]) -> list[str]:
    """Format `lines`, a subset of the line numbers in `batch`, as `line 3` or `line 7-12`.

    `batch` omits the numbers of skipped blank lines. Such gaps do not split a range.
    """
    following = dict(pairwise(batch))
    found: list[list[int]] = []
    for line in lines:
        if found and following[found[-1][1]] == line:
            found[-1][1] = line
        else:
            found.append([line, line])
    return [f"line {low:,}" + (f"-{high:,}" if high > low else "") for low, high in found]
