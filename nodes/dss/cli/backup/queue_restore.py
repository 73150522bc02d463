"""The `dss queue restore` command, which reads a queue twice: to verify it, and then to send it."""

import argparse
import json
import math
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import batched, islice
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import asdict, replace

from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.cli.backup.large_messages import LargeMessages
from dss.cli.backup.listing import open_backup
from dss.cli.backup.target_queue import TargetQueue
from dss.cli.common import connect
from dss.cli.common.http import CliError
from dss.cli.common.output import Output
from dss.cli.common.progress import progress_printer
from dss.server.backup.saved_queue import SavedQueue
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.queues.admin.restore import (
    RestoreStatus,
    SavedEntry,
    SavedMessage,
    SavedRecord,
)
from dss.server.storage.manifest import digest

BATCH_BYTES: Final = BODY_BYTES_MAX // 2
BATCH_SCHEDULES: Final = 48
"""So many schedules of the largest size fit into a request."""
ROUND_POSITIONS: Final = 2**36
"""With --again, positions start at the next multiple of this, so the partitions skip nothing."""


class _Batch(NamedTuple):
    messages: list[msgspec.Raw]
    history: list[msgspec.Raw]


class _Sent(NamedTuple):
    added: int
    history_added: int
    cancelled: int


def restore(args: argparse.Namespace) -> int:
    """Restore one queue from a backup into the running cluster."""
    name = args.target or args.queue
    # No parent looks for its children in a queue with another name.
    saved = SavedQueue(open_backup(args.source), args.queue, holds_children=name == args.queue)
    backup = saved.manifest.name
    restore_id = digest(f"{backup}\0{args.queue}".encode())[:32]
    target = TargetQueue(connect.http_client(args), name, restore_id, args.wait)
    _check_empty(name, target.status(), args)
    large = LargeMessages(saved, name)
    total, dead, history, positions = _verify(saved, large, require_complete=args.require_complete)
    records = sum(1 for _ in _with_progress(saved.records(0), "task records verified"))
    status = target.create(saved.entry.settings)
    _check_empty(name, status, args)
    settings = target.settings()
    if args.again or not status.position:
        _check_dead_letter_limit(name, settings, status.dead, dead)
    different = _report_differences(name, saved.entry.settings, settings)
    if history and settings.history_ms is None:
        print(
            f"warning: {name!r} has no history, so the backup's history is not restored. To get "
            "it, restore with --as OTHER",
            file=sys.stderr,
        )
    try:
        if saved.key_settings and settings.fair and (args.again or not status.position):
            target.add_key_settings(saved.key_settings)  # First, so that a paused key runs nothing.
        added, history_added, cancelled = _send(
            saved, large, target, status, settings.history_ms, args.again
        )
        records_added = (
            _send_records(saved, target, status, positions, args.again) if records else 0
        )
        schedules, schedules_added = _send_schedules(saved, target, status)
    except CliError as error:
        advice = "To resume, run the command again" + (" without --again" if args.again else "")
        message = f"the restore of {name!r} is incomplete: {error}. {advice}"
        raise CliError(message, error.exit_code, error.code) from error
    counts = {"messages": total - dead, "dead": dead, "added": added, "skipped": total - added}
    counts |= {"cancelled": cancelled, "history": history, "history_added": history_added}
    counts |= {"records": records, "records_added": records_added}
    counts |= {"schedules": schedules, "schedules_added": schedules_added}
    counts |= {"held_children": saved.held_children}
    lines = [
        f"in {backup}: messages {total - dead:,}, dead letters {dead:,}",
        f"restored {added:,} into {name}",
    ]
    if known := total - added - cancelled:
        lines.append(f"skipped {known:,}, which the queue still holds or got earlier")
    if cancelled:
        lines.append(f"skipped {cancelled:,} cancelled since the backup; --as OTHER restores them")
    if added and saved.held_children:
        lines.append(
            f"children of workflows: {saved.held_children:,} wait for their parents, for up to a "
            "day. Restore the parents' queues too"
        )
    if history:
        lines.append(f"history: restored {history_added:,} of {history:,} entries")
    if history_added < history and settings.history_ms is not None:
        lines.append("The queue still has the others, got them earlier, or keeps none that old")
    if records:
        lines.append(f"outcomes and results: restored {records_added:,} of {records:,} records")
    if records_added < records:
        lines.append("The others have expired, or the queue still has them or got them earlier")
    if schedules:
        lines.append(_describe_schedules(schedules, schedules_added, is_copy=name != args.queue))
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


def _verify(
    saved: SavedQueue, large: LargeMessages, *, require_complete: bool
) -> tuple[int, int, int, int]:
    """Read all that the restore needs.

    Return the number of messages, how many of them are dead, the length of the history, and the
    number of positions, which includes the journals of runs.
    """
    total = dead = history = fragments = 0
    for one in _with_progress(saved, "messages verified"):
        if isinstance(one, SavedEntry):
            history += 1
            continue
        if one.item.fragment is not None:
            fragments += 1
            continue
        total += 1
        dead += one.item.dead
        large.add(one.item)
    missing = large.verify()
    if missing and saved.manifest.cache_error and require_complete:
        raise CliError(
            f"backup {saved.manifest.name} is incomplete, and lacks the bodies of {missing:,} "
            "large messages, so nothing was restored. Use another backup, or add "
            "--no-require-complete",
            code="backup_incomplete",
        )
    if missing:
        print(
            f"warning: the backup lacks the bodies of {missing:,} large messages. They become "
            "dead letters, unless the cache still has their bodies",
            file=sys.stderr,
        )
    return total, dead, history, total + history + fragments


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
    saved: SavedQueue,
    large: LargeMessages,
    target: TargetQueue,
    status: RestoreStatus,
    history_ms: int | None,
    again: bool,
) -> _Sent:
    """Send what earlier runs have not stored, and return the counts."""
    rounds, reached = divmod(status.position, ROUND_POSITIONS)
    if again and status.position:
        rounds, reached = rounds + 1, 0
    # A later round omits the history, which would otherwise list each task twice.
    oldest_end_ms = math.inf if rounds or history_ms is None else 1_000 * time.time() - history_ms
    # Batches are sent one at a time, so only the last one can be missing from a partition.
    done = max(0, reached - BATCH_ITEMS_MAX)
    is_original = (target.name, status.incarnation) == (saved.entry.name, saved.entry.incarnation)

    def encode(one: SavedMessage) -> msgspec.Raw | None:
        if isinstance(one, SavedEntry) and one.item.ended_at_ms < oldest_end_ms:
            return None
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
    added = history_added = cancelled = 0
    for batch in _batches(remaining, encode):
        result = target.add(status.incarnation, batch.messages, batch.history)
        added += result.added
        history_added += result.history_added
        cancelled += result.cancelled
    return _Sent(added, history_added, cancelled)


def _send_records(
    saved: SavedQueue, target: TargetQueue, status: RestoreStatus, after: int, again: bool
) -> int:
    """Send the ended records, whose positions are above `after`. Return how many were added."""
    rounds, reached = divmod(status.position, ROUND_POSITIONS)
    is_original = (target.name, status.incarnation) == (saved.entry.name, saved.entry.incarnation)
    if is_original or rounds or (again and reached):
        return 0  # The queue has the records already.

    def encode(one: SavedRecord) -> msgspec.Raw | None:
        is_done = one.item.position <= reached - BATCH_ITEMS_MAX
        return None if is_done else msgspec.Raw(msgspec.msgpack.encode(one))

    batches = _batches(_with_progress(saved.records(after), "task records restored"), encode)
    results = (target.add_records(status.incarnation, batch.messages) for batch in batches)
    return sum(result.records_added for result in results)


def _send_schedules(
    saved: SavedQueue, target: TargetQueue, status: RestoreStatus
) -> tuple[int, int]:
    """Send the stored schedules. Return their number, and how many of them were added."""
    schedules = _with_progress(saved.schedules(), "schedules restored")
    if target.name != saved.entry.name:  # The original queue may still send the same runs.
        schedules = (replace(schedule, paused=True) for schedule in schedules)
    total = added = 0
    for batch in batched(schedules, BATCH_SCHEDULES, strict=False):
        total += len(batch)
        added += target.add_schedules(status.incarnation, batch).schedules_added
    return total, added


def _describe_schedules(total: int, added: int, *, is_copy: bool) -> str:
    paused = ", paused (dss schedule resume)" if is_copy and added else ""
    others = ". The queue has the others" if added < total else ""
    return f"stored schedules: restored {added:,} of {total:,}{paused}{others}"


def _batches[Item: SavedMessage | SavedRecord](
    items: Iterable[Item], encode: Callable[[Item], msgspec.Raw | None]
) -> Iterator[_Batch]:
    """Group the items, except those for which `encode` returns None.

    A batch spans at most BATCH_ITEMS_MAX positions, because a resumed restore repeats that many.
    """
    batch, size, end = _Batch([], []), 0, 0
    for one in items:
        if (encoded := encode(one)) is None:
            continue
        if size and (one.item.position >= end or size + len(encoded) > BATCH_BYTES):
            yield batch
            batch, size = _Batch([], []), 0
        if not size:
            end = one.item.position + BATCH_ITEMS_MAX
        (batch.history if isinstance(one, SavedEntry) else batch.messages).append(encoded)
        size += len(encoded)
    if size:
        yield batch


def _with_progress[Item](items: Iterable[Item], what: str) -> Iterator[Item]:
    show = progress_printer()
    for count, item in enumerate(items, 1):
        yield item
        show(f"{count:,} {what} so far")
