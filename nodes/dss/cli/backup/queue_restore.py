"""The `dss queue restore` command, which reads a queue twice: to verify it, and then to send it."""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, TypeVar

import msgspec
from msgspec.structs import asdict, replace

from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.cli.backup.large_messages import LargeMessages
from dss.cli.backup.target_queue import TargetQueue
from dss.cli.common import connect
from dss.cli.common.http import CliError
from dss.cli.common.output import Output
from dss.cli.common.progress import progress_printer
from dss.server.backup.locations import open_location
from dss.server.backup.saved_queue import SavedQueue
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.queues.admin.restore import RestoreStatus, SavedMessage
from dss.server.storage.manifest import digest

BATCH_BYTES: Final = BODY_BYTES_MAX // 2
ROUND_POSITIONS: Final = 2**36
"""With --again, positions start at the next multiple of this, so the partitions skip nothing."""

_Item = TypeVar("_Item")


def restore(args: argparse.Namespace) -> int:
    """Restore one queue from a backup into the running cluster."""
    saved = SavedQueue(open_location(args.source, os.environ), args.queue)
    name, backup = args.target or args.queue, saved.manifest.name
    restore_id = digest(f"{backup}\0{args.queue}".encode())[:32]
    target = TargetQueue(connect.http_client(args), name, restore_id, args.wait)
    _check_empty(name, target.status(), args)
    large = LargeMessages(saved, name)
    total, dead = _verify(saved, large)
    status = target.create(saved.entry.settings)
    _check_empty(name, status, args)
    settings = target.settings()
    if args.again or not status.position:
        _check_dead_letter_limit(name, settings, status.dead, dead)
    different = _report_differences(name, saved.entry.settings, settings)
    try:
        if saved.key_settings and settings.fair and (args.again or not status.position):
            target.add_key_settings(saved.key_settings)  # First, so that a paused key runs nothing.
        added = _send(saved, large, target, status, args.again)
    except CliError as error:
        advice = "To resume, run the command again" + (" without --again" if args.again else "")
        message = f"the restore of {name!r} is incomplete: {error}. {advice}"
        raise CliError(message, error.exit_code, error.code) from error
    counts = {"messages": total - dead, "dead": dead, "added": added, "skipped": total - added}
    lines = [
        f"in {backup}: messages {total - dead:,}, dead letters {dead:,}",
        f"restored {added:,} into {name}",
    ]
    if added < total:
        lines.append(f"skipped {total - added:,}, which the queue still holds or got earlier")
    if status.position and not args.again:
        lines.append("To repeat what an earlier run has restored, add --again")
    summary = {"queue": name, "backup": backup, **counts, "different_settings": different}
    Output(args.json).show(summary, *lines)
    return 0


def _check_empty(name: str, status: RestoreStatus | None, args: argparse.Namespace) -> None:
    if status is None or args.append or (status.position and not args.again):
        return
    if status.messages or status.dead:
        raise CliError(
            f"queue {name!r} is not empty (messages {status.messages:,}, dead letters "
            f"{status.dead:,}), so nothing was restored. Add --append to keep them and restore "
            "behind them, or use --as OTHER",
            code="queue_not_empty",
        )


def _check_dead_letter_limit(name: str, settings: QueueSettings, held: int, new: int) -> None:
    if held and new and held + new > settings.max_dead_letters:
        raise CliError(
            f"the backup's {new:,} dead letters could displace those of {name!r}, so nothing was "
            f"restored. Raise the limit: dss queue create --max-dead-letters {held + new} {name}",
            code="queue_full",
        )


def _verify(saved: SavedQueue, large: LargeMessages) -> tuple[int, int]:
    """Read all that the restore needs. Return the number of messages, and how many are dead."""
    total = dead = 0
    for one in _with_progress(saved, "messages verified"):
        total += 1
        dead += one.item.dead
        large.add(one.item)
    if missing := large.verify():
        print(
            f"warning: the backup lacks the bodies of {missing:,} large messages. They become "
            "dead letters, unless the cache still has their bodies",
            file=sys.stderr,
        )
    return total, dead


def _report_differences(name: str, saved: QueueSettings, live: QueueSettings) -> dict[str, object]:
    """Warn of the backup's settings that the queue does not have, and return them."""
    wanted, found = msgspec.to_builtins((asdict(saved), asdict(live)))
    different = {field: value for field, value in wanted.items() if value != found[field]}
    for field, value in different.items():
        print(
            f"warning: {field} of {name!r} is {json.dumps(found[field])}, but was "
            f"{json.dumps(value)} in the backup",
            file=sys.stderr,
        )
    return different


def _send(
    saved: SavedQueue, large: LargeMessages, target: TargetQueue, status: RestoreStatus, again: bool
) -> int:
    """Send what earlier runs have not stored, and return the number of added messages."""
    rounds, reached = divmod(status.position, ROUND_POSITIONS)
    if again:
        rounds, reached = rounds + 1, 0
    # Batches are sent one at a time, so only the last one can be missing from a partition.
    done = max(0, reached - BATCH_ITEMS_MAX)
    is_original = (target.name, status.incarnation) == (saved.entry.name, saved.entry.incarnation)

    def encode(one: SavedMessage) -> msgspec.Raw:
        item = replace(
            one.item,
            message=large.renamed(one.item.message),
            position=rounds * ROUND_POSITIONS + one.item.position,
            original=one.item.original if is_original else None,
        )
        return msgspec.Raw(msgspec.msgpack.encode(replace(one, item=item)))

    for chunk in _with_progress(large.chunks(done), "parts of large messages restored"):
        target.add_chunk(chunk)
    remaining = islice(_with_progress(saved, "messages restored"), done, None)
    return sum(target.add(status.incarnation, batch) for batch in _batches(map(encode, remaining)))


def _batches(messages: Iterable[msgspec.Raw]) -> Iterator[list[msgspec.Raw]]:
    batch: list[msgspec.Raw] = []
    size = 0
    for message in messages:
        if batch and (len(batch) == BATCH_ITEMS_MAX or size + len(message) > BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(message)
        size += len(message)
    if batch:
        yield batch


def _with_progress(items: Iterable[_Item], what: str) -> Iterator[_Item]:
    show = progress_printer()
    for count, item in enumerate(items, 1):
        yield item
        show(f"{count:,} {what} so far")
