"""Sends the signals of one queue: those of a run in their order, and all runs concurrently.

A signal is *deferred* while its run is still in the outbox, or its partition is unavailable. It has
no error, and only the later signals of that run wait for it. A signal that a node refuses is a
refused row like any other.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec

from dss.base.errors import Conflict, DssError, Invalid, NotFound, TooLarge, Unavailable
from dss.base.task_ids import is_outbox_id
from dss.client.client import Client
from dss.client.queues.queue import requests_of
from dss.client.worker.outbox.forwarding import SEND_S, Outcomes
from dss.client.worker.outbox.rows import PENDING, Row
from dss.client.worker.outbox.signal_rows import StoredSignal, queue_of, signal_in
from dss.client.worker.outbox.table import Table

COMMIT_MS: Final = 10_000
"""For how long after a signal its run's transaction may commit, before that counts as an error."""


class _Signal(NamedTuple):
    row: Row
    stored: StoredSignal


async def forward_signals(
    client: Client, rows: Sequence[Row], table: Table, outcomes: Outcomes
) -> None:
    """Send signals, and add their outcomes.

    Raises:
        DssError: the table cannot be read, or the queue has taken no signal for any run.
    """
    by_run: dict[str, list[_Signal]] = {}
    first_deferred = await table.first_deferred(rows)
    for row in sorted(rows):
        if (stored := signal_in(row)) is None:
            outcomes.add_refused(row, "its row cannot be read as a signal")
        elif first_deferred.get(stored.id, row.seq) < row.seq:
            outcomes.add_deferred(row)
        else:
            by_run.setdefault(stored.id, []).append(_Signal(row, stored))
    run_rows = await table.get_many([run_id for run_id in by_run if is_outbox_id(run_id)])
    errors = await asyncio.gather(
        *[
            _forward_to_run(client, signals, run_rows.get(run_id), outcomes)
            for run_id, signals in by_run.items()
        ]
    )
    if errors and all(errors):
        assert errors[0] is not None
        raise errors[0]


async def _forward_to_run(
    client: Client, signals: list[_Signal], run_row: Row | None, outcomes: Outcomes
) -> DssError | None:
    """Give each signal an outcome. Return the error if the queue has failed."""
    left = signals.copy()
    try:
        if run_row is not None and run_row.state == PENDING and run_row.error is None:
            return None
        # The run's own row knows the queue of a `with_options`.
        queue = queue_of(run_row or signals[0].row)
        async with asyncio.timeout(SEND_S):
            while left and await _send(client, queue, left[0], outcomes):
                del left[0]
    except TimeoutError:
        return Unavailable(f"the queue nodes have not responded within {SEND_S:g} s")
    except DssError as error:
        return error
    finally:
        for signal in left:
            outcomes.add_deferred(signal.row)
    return None


async def _send(client: Client, queue: str, signal: _Signal, outcomes: Outcomes) -> bool:
    """Send a signal, and add its outcome. Return False instead if its run may still arrive."""
    row, stored = signal
    try:
        await requests_of(client.queue(queue)).call("run.signal", msgspec.to_builtins(stored))
    except (NotFound, Conflict, Invalid, TooLarge) as error:
        if isinstance(error, NotFound) and is_outbox_id(stored.id) and row.age_ms() < COMMIT_MS:
            return False
        reason = f"the signal {stored.signal!r} for run {stored.id} was refused: {error.message}"
        outcomes.add_refused(row, reason)
    else:
        outcomes.add_sent(row, stored.id)
    return True
