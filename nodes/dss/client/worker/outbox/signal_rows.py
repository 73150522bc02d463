"""The format of a row that holds a signal for a workflow's run, instead of a task.

The table's columns are the same, and two have another meaning:

* `queue` has `SIGNALS_PREFIX` before the queue's name, so the signals do not wait behind the tasks
  of a full queue. Its waiting runs may need these signals in order to end.
* `message_id` is the run's id, from the start.

A relay of 0.4.0 cannot decode the message, so it leaves the row pending.
"""

from contextlib import suppress
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from dss.base.errors import Invalid, TooLarge
from dss.base.limits import DEDUP_ID_CHARS_MAX, NAME_BYTES_MAX
from dss.base.names import has_dot_segment, size_if_too_long
from dss.base.task_ids import fitting_name, is_own_id
from dss.client.queues.signals import signal_arguments
from dss.client.worker.outbox.rows import MESSAGE_BYTES_MAX, NewRow, Row, new_id, now_ms
from dss.client.worker.task_owner import OwnedTask

SIGNALS_PREFIX: Final = "signals//"
"""No queue's name has an empty segment."""


class StoredSignal(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The JSON in the `message` column. The names are those of `run.signal`."""

    id: str
    name: str
    """The workflow's name."""
    signal: str
    value_json: str
    dedup_id: Annotated[str, Meta(min_length=1, max_length=DEDUP_ID_CHARS_MAX)]
    hints: Any = None


decode_signal: Final = msgspec.json.Decoder(StoredSignal).decode


def is_signal(row: Row) -> bool:
    return row.queue.startswith(SIGNALS_PREFIX)


def signal_in(row: Row) -> StoredSignal | None:
    """Return a row's signal, or None if it has none that can be read."""
    with suppress(msgspec.DecodeError, ValueError, RecursionError):
        return decode_signal(row.message or b"")
    return None


def new_signal_row(
    workflow: OwnedTask, run_id: str, name: str, value: Any, dedup_id: str | None, keep_s: float
) -> NewRow:
    """Encode a signal. Refuse what every run would refuse."""
    row_id = new_id()
    arguments = signal_arguments(name, value, row_id if dedup_id is None else dedup_id)
    subject, queue = f"signal {name!r}", workflow.queue
    if not (isinstance(run_id, str) and is_own_id(run_id)):
        raise Invalid(
            f"{subject}: a run's id is the 32 hexadecimal digits that its send has returned, not "
            f"{run_id!r:.60}"
        )
    if not isinstance(queue, str) or has_dot_segment(queue) or size_if_too_long(_column(queue)):
        raise Invalid(
            f"{subject}: in an outbox, its queue's name has 1 to "
            f"{NAME_BYTES_MAX - len(SIGNALS_PREFIX)} bytes, and no empty, '.' or '..' segment; not "
            f"{queue!r:.60}"
        )
    data = msgspec.json.encode({"id": run_id, "name": fitting_name(workflow.name), **arguments})
    if len(data) > MESSAGE_BYTES_MAX:
        raise TooLarge(
            f"{subject}: its row has {len(data):,} bytes, and at most {MESSAGE_BYTES_MAX:,} are "
            "allowed. Store the value elsewhere, and send a reference",
            limit=MESSAGE_BYTES_MAX,
        )
    try:
        decode_signal(data)
    except msgspec.ValidationError as error:
        raise Invalid(f"{subject} has an invalid option: {error}") from None
    return NewRow(row_id, _column(queue), data, now_ms(), round(1_000 * keep_s), run_id)


def _column(queue: str) -> str:
    return SIGNALS_PREFIX + queue


def queue_of(row: Row) -> str:
    """Return the queue of a row's task, or of its signal's run."""
    return row.queue.removeprefix(SIGNALS_PREFIX)
