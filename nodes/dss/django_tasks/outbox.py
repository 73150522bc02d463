"""The backend's option "outbox": a task is enqueued in the transaction of a database.

Such a task has no record in the cache until a worker starts it. Its row therefore keeps the
message, and stands in for the record.
"""

import time
from typing import Final

import msgspec

from dss.base.errors import Unavailable
from dss.base.task_formats import DJANGO_HEADER
from dss.client.worker.outbox.lookups import POLL_BACKOFF
from dss.client.worker.outbox.rows import PENDING, Row, decode_message
from dss.django.outbox import Outbox
from dss.django_tasks.records import Record, Submission

RELAY_WAIT_S: Final = 10.0


class TaskOutbox(Outbox):
    """The outbox of a `DssBackend`."""

    _keeps_messages = True

    def wait_for_relay(self, result_id: str) -> None:
        """Wait until a task's row has left the state `pending`, or raise Unavailable."""
        deadline_s = time.monotonic() + RELAY_WAIT_S
        polls = 0
        while (row := self._visible_row(result_id)) is not None and row.state == PENDING:
            if time.monotonic() >= deadline_s:
                raise Unavailable(
                    f"task {result_id} has no message yet: its transaction has not committed, or "
                    "no worker has relayed it from the outbox"
                )
            time.sleep(POLL_BACKOFF.delay_s(polls))
            polls += 1


def record_of(row: Row) -> Record | None:
    """Return the record of a task that has not started, or None if the row is no Django task."""
    message = decode_message(row.message) if row.message else None
    if message is None or DJANGO_HEADER not in message.headers:
        return None
    submission = msgspec.json.decode(message.headers[DJANGO_HEADER], type=Submission)
    call = msgspec.json.decode(message.body)
    message_id = row.message_id or ""
    return Record(submission, call["task"], call["args"], call["kwargs"], row.queue, message_id)
