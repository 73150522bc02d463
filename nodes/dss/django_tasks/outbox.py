"""The backend's option "outbox": a task is enqueued in the transaction of a database."""

import time
from typing import Final

from dss.base.errors import Unavailable
from dss.client.worker.lookups import POLL_BACKOFF
from dss.client.worker.outbox.rows import PENDING
from dss.django.outbox import Outbox

RELAY_WAIT_S: Final = 10.0


class TaskOutbox(Outbox):
    """The outbox of a `DssBackend`."""

    _schema_setting = 'add "outbox_schema" to the OPTIONS of TASKS'

    def wait_for_relay(self, row_id: str) -> None:
        """Wait until a task's row has left the state `pending`, or raise Unavailable."""
        deadline_s = time.monotonic() + RELAY_WAIT_S
        polls = 0
        while (row := self._visible_row(row_id)) is not None and row.state == PENDING:
            if time.monotonic() >= deadline_s:
                raise Unavailable(
                    f"task {row_id} has no message yet: its transaction has not committed, or "
                    "no worker has relayed it from the outbox"
                )
            time.sleep(POLL_BACKOFF.delay_s(polls))
            polls += 1
