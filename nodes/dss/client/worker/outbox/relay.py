"""The relay: a worker's loop that moves an outbox's committed rows to their queues.

Only the elected relay polls the table often. The election is an optimization, so a relay that
cannot take part polls too, only less often. A standby also reads the table once a minute, in case
the leader cannot send some rows, or serves another database of the same name.
"""

import asyncio
import hashlib
import logging
import math
import random
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from contextvars import Context
from typing import Any, Final, Literal

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Forbidden
from dss.base.heartbeats import OutboxLag
from dss.base.names import fitting_key
from dss.base.tasks import TaskSet, supervised
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.errors import Closed, LockTimeout
from dss.client.queues.consumer import reason_of
from dss.client.worker.outbox.base import OutboxBase
from dss.client.worker.outbox.connection import Connection
from dss.client.worker.outbox.database import DatabaseError
from dss.client.worker.outbox.forwarding import SEND_S, Outcomes, forward, outgoing
from dss.client.worker.outbox.reader import QUEUES_MAX, Reader
from dss.client.worker.outbox.rows import Row, now_ms
from dss.client.worker.outbox.signal_forwarding import forward_signals
from dss.client.worker.outbox.signal_rows import SIGNALS_PREFIX, is_signal
from dss.client.worker.outbox.table import BATCH_ROWS, COUNT_ROWS_MAX, Backlog, Table

LOCK_PREFIX: Final = "dss/outbox/"
LOCK_TTL_S: Final = 5.0
"""How long a dead leader delays the rows."""
CAMPAIGN_S: Final = 10.0
"""A candidate renews its request this often, so that it notices an outage of the lock nodes."""
POLL_BACKOFF: Final = Backoff(0.005, 0.25)
"""The leader's intervals while it finds no rows."""
GATHER_S: Final = 0.02
"""The time from a read that finds less than a full batch to the next. Under load, this makes the
batches larger, which saves commits in the database and on the queue nodes.
"""
LISTENING_POLL_S: Final = 2.0
"""The longest interval while the database notifies the leader."""
UNELECTED_POLL_S: Final = 1.0
STANDBY_POLL_S: Final = 60.0
FAILURE_BACKOFF: Final = Backoff(0.1, 5.0, jitter=True)
"""The intervals after a failure of the election or a queue."""
DATABASE_BACKOFF: Final = Backoff(0.1, 2.0, jitter=True)
"""With the connection's `OVERDUE_S`, this bounds the recovery after an outage of the database."""
SLOW_QUEUE_S: Final = 0.5
"""How long the next read waits for a queue. It then leaves out that queue's rows."""
WAITING_QUEUE_S: Final = 0.05
"""What each waiting queue adds to the backoff of the others, so that retries delay no sends."""
CLEANUP_S: Final = 60.0
SURVEY_S: Final = 5.0
"""How often the backlog is counted while there may be one."""
BEHIND_S: Final = 10.0
LOG_S: Final = 30.0
"""The age of the oldest row at which a relay logs that it is behind, and how often it does so."""
STOP_S: Final = 2.0
"""How long a stopping relay tries to record the rows that it has sent."""

Role = Literal["leader", "standby", "unelected"]

_log = logging.getLogger("dss.worker")


class Relay:
    """Relays one outbox. Create and use it on the client's event loop."""

    def __init__(self, outbox: OutboxBase, client: Client) -> None:
        self._outbox = outbox
        self._client = client
        self._table = Table(Connection(outbox._database()))
        self._name = f"outbox {self._table.connection.database.table}"
        self._reader = Reader(self._table)
        self._outcomes = Outcomes(self._table)
        self._role: Role = "standby"
        self._wake = asyncio.Event()
        self._resign = asyncio.Event()
        self._busy: dict[str, asyncio.Task[None]] = {}
        """The queues that are being sent to, or that wait after a failure."""
        self._failures: dict[str, tuple[int, str]] = {}
        """The number of consecutive failures, and the last error, of those that wait."""
        self._backlog = Backlog()
        self._may_have_backlog = True
        self._unreadable_since_s: float | None = None
        self._database_error = ""
        self._read_at_s = 0.0
        self._cleanup_at_s = 0.0
        self._logged_s = -math.inf

    async def run(self) -> None:
        """Relay until cancelled."""
        tasks = TaskSet()
        tasks.spawn(self._campaign(), "dss-outbox-election")
        survey = tasks.spawn(self._survey(), "dss-outbox-backlog")
        try:
            await self._poll()
        finally:
            survey.cancel()
            try:
                await self.close()
            finally:
                await tasks.stop()

    async def close(self) -> None:
        """Record the rows that were sent, and disconnect from the database."""

        async def finish() -> None:
            if self._sending():
                await asyncio.wait(self._sending(), timeout=STOP_S / 2)
            await self._outcomes.save()

        finishing = asyncio.create_task(finish())
        try:
            await asyncio.wait([finishing], timeout=STOP_S)
        finally:
            tasks = [finishing, *self._busy.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._table.connection.close()

    def lag(self) -> OutboxLag:
        """Return how far the relay is behind. A standby leaves that to the leader."""
        lag_ms = 0
        if self._backlog.oldest_ms is not None:
            lag_ms = max(0, now_ms() - self._backlog.oldest_ms)
        if self._unreadable_since_s is not None:  # A row may have been waiting since then.
            lag_ms = max(lag_ms, round(1_000 * (clock_s() - self._unreadable_since_s)))
        return OutboxLag(min(lag_ms, 2**40), self._backlog.refused)

    # --- the election -----------------------------------------------------------------------

    def _lock_name(self) -> str:
        database = self._table.connection.database
        # The URL of an engine with a `creator` does not identify its database.
        position = self._outbox._worker._outboxes.index(self._outbox)
        digest = hashlib.sha256(
            f"{database.location} {database.table} {position}".encode()
        ).hexdigest()
        return fitting_key(f"{LOCK_PREFIX}{self._outbox._worker.queue}/{digest[:16]}")

    def _become(self, role: Role) -> None:
        if role != self._role:
            self._role = role
            self._may_have_backlog = True
            if role == "standby":
                self._backlog = Backlog()
            self._wake.set()

    @supervised
    async def _campaign(self) -> None:
        name = self._lock_name()
        wait_s = 0.0  # A request without a wait soon shows whether the lock nodes respond.
        failures = 0
        has_warned = False
        while True:
            try:
                await self._lead(name, wait_s)
            except LockTimeout:
                self._become("standby")
                wait_s, failures = CAMPAIGN_S, 0
                continue
            except Closed:
                return
            except Forbidden:
                delay_s = STANDBY_POLL_S
                if not has_warned:
                    has_warned = True
                    _log.warning(
                        "%s: each worker polls it once a second, because the bearer token does not "
                        "allow an election. Add lock.acquire on %s/",
                        self._name, name.rpartition("/")[0],
                    )  # fmt: skip
            except DssError:
                delay_s = FAILURE_BACKOFF.delay_s(failures)
            else:
                delay_s = FAILURE_BACKOFF.max_s  # This lets another worker try the database.
            self._become("unelected")
            await asyncio.sleep(delay_s)
            wait_s, failures = 0.0, failures + 1

    async def _lead(self, name: str, wait_s: float) -> None:
        """Wait for the lock, and lead until it is lost or the database fails."""
        async with self._client.election(name, ttl=LOCK_TTL_S, wait=wait_s) as held, held.guard():
            self._resign.clear()
            if self._unreadable_since_s is None:
                _log.info("%s: this process relays it now", self._name)
            self._become("leader")
            await self._resign.wait()

    # --- relaying ---------------------------------------------------------------------------

    async def _poll(self) -> None:
        connection = self._table.connection
        idle_polls = failures = 0
        await self._sleep(STANDBY_POLL_S)  # The election usually ends this at once.
        while True:
            await asyncio.sleep(max(0.0, self._read_at_s - clock_s()))
            self._wake.clear()
            try:
                if self._role == "leader":
                    await connection.listen(self._wake.set)
                has_more = await self._step()
                has_more |= await self._clean_up()
            except DatabaseError as error:
                self._on_database_error(error)
                await asyncio.sleep(DATABASE_BACKOFF.delay_s(failures))
                failures += 1
                continue
            if self._unreadable_since_s is not None:
                _log.info("%s: the database responds again", self._name)
            self._unreadable_since_s, failures = None, 0
            if has_more:
                idle_polls = 0
            elif self._role == "standby":
                await connection.close()
                await self._sleep(STANDBY_POLL_S * random.uniform(1.0, 1.2))  # noqa: S311
            else:
                connection.watch_socket()
                was_woken = await self._sleep(self._interval_s(idle_polls))
                idle_polls = 0 if was_woken else idle_polls + 1

    def _interval_s(self, idle_polls: int) -> float:
        if self._role == "unelected":
            return UNELECTED_POLL_S
        if self._table.connection.is_listening:
            return POLL_BACKOFF._replace(max_s=LISTENING_POLL_S).delay_s(idle_polls)
        return POLL_BACKOFF.delay_s(idle_polls)

    async def _sleep(self, seconds: float) -> bool:
        """Wait for the time, or for a reason to read the table. Return True for the latter."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._wake.wait()
        return self._wake.is_set()

    def _on_database_error(self, error: DatabaseError) -> None:
        self._resign.set()  # Another worker may reach the database.
        self._database_error = error.message
        if self._unreadable_since_s is None:
            self._unreadable_since_s = clock_s()
            _log.error(
                "%s. Its tasks wait. Check the database, and that its migrations have run",
                error.message,
            )

    async def _step(self) -> bool:
        """Relay one batch of rows. Return True if the next read should follow at once."""
        # A queue that stops being busy during these statements may have added further outcomes.
        excluded = set(self._busy)
        await self._outcomes.save()
        if len(excluded) > QUEUES_MAX:
            return False
        started_s = clock_s()
        due = await self._reader.due(excluded)
        deadline_s = self._reader.selected_s + SEND_S
        if 0 < len(due) < BATCH_ROWS:
            self._read_at_s = started_s + GATHER_S
        by_queue: dict[str, list[Row]] = {}
        for row in due:
            by_queue.setdefault(row.queue, []).append(row)
        if not by_queue:
            if self._reader.has_more:
                return True
            self._failures = {
                name: self._failures[name] for name in self._failures.keys() & excluded
            }
            return False
        self._may_have_backlog = True
        was_first = True
        for are_signals in (False, True):  # A signal's run may be among the tasks.
            sends = [
                self._start(queue, rows, deadline_s)
                for queue, rows in by_queue.items()
                if is_signal(rows[0]) == are_signals
            ]
            if sends:
                await asyncio.wait(sends, timeout=SLOW_QUEUE_S)
                was_first &= await self._outcomes.save()
        return was_first or self._role == "leader"

    def _start(self, queue: str, rows: list[Row], deadline_s: float) -> asyncio.Task[None]:
        async def send() -> None:
            try:
                await self._forward(queue, rows, deadline_s)
            except Exception as error:
                count = self._failures.get(queue, (0, ""))[0]
                self._failures[queue] = count + 1, reason_of(error)
                delay_s = FAILURE_BACKOFF.delay_s(count) + WAITING_QUEUE_S * len(self._failures)
                self._occupy(queue, asyncio.sleep(delay_s), "waiting")
            else:
                self._failures.pop(queue, None)

        return self._occupy(queue, send(), "sending")

    async def _forward(self, queue: str, rows: list[Row], deadline_s: float) -> None:
        if is_signal(rows[0]):  # A run remembers its signals, so they have no deadline.
            await forward_signals(self._client, rows, self._table, self._outcomes)
            return
        items = list(outgoing(rows, self._outcomes))
        time_limit_s = deadline_s - clock_s()
        if items and time_limit_s > 0:
            target, worker = self._client.queue(queue), self._outbox._worker
            await forward(target, items, worker, self._outcomes, time_limit_s)

    def _occupy(self, queue: str, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Leave a queue's rows out of the reads until `work` has ended."""
        started_s = clock_s()

        def on_done(task: asyncio.Task[None]) -> None:
            if self._busy.get(queue) is task:
                del self._busy[queue]
                if name == "waiting" or clock_s() - started_s >= SLOW_QUEUE_S:
                    self._wake.set()

        task = self._busy[queue] = asyncio.create_task(work, name=f"dss-outbox-{name}")
        task.add_done_callback(on_done)
        return task

    def _sending(self) -> list[asyncio.Task[None]]:
        return [task for task in self._busy.values() if task.get_name() == "dss-outbox-sending"]

    async def _clean_up(self) -> bool:
        """Delete a batch of old rows, if that is due. Return True if more may be left."""
        if self._role == "standby" or clock_s() < self._cleanup_at_s:
            return False
        self._cleanup_at_s = clock_s() + CLEANUP_S
        try:
            has_more = await self._table.delete_old()
        except DatabaseError as error:  # A missing DELETE privilege must not stop the relay.
            _log.warning("old rows were not deleted: %s", error.message)
            return False
        if has_more:
            self._cleanup_at_s = 0.0
        return has_more

    async def drain(self) -> tuple[int, list[str]]:
        """Relay the pending rows without an election, as far as their queues take them.

        Returns:
            How many rows can still be sent, and the errors of some refused ones.
        """
        while await self._step():
            pass
        backlog = await self._table.backlog()
        errors = await self._table.first_errors(10) if backlog.refused else []
        return backlog.rows - backlog.refused, errors

    # --- the backlog ------------------------------------------------------------------------

    @supervised
    async def _survey(self) -> None:
        """Count the pending rows, while there may be any. An idle relay adds no query."""
        while True:
            await asyncio.sleep(SURVEY_S)
            if self._role != "standby" and (self._may_have_backlog or self._backlog.rows):
                self._may_have_backlog = False
                with suppress(DatabaseError):
                    self._backlog = await self._table.backlog()
                    self._table.connection.watch_socket()
            self._log_lag()

    def _log_lag(self) -> None:
        lag = self.lag()
        lag_s = lag.lag_ms / 1_000
        if lag_s < BEHIND_S and not lag.refused:
            if self._logged_s > -math.inf and self._role != "standby":
                _log.info("%s: the relay has caught up", self._name)
            self._logged_s = -math.inf
        elif clock_s() >= self._logged_s + LOG_S:
            self._logged_s = clock_s()
            rows = self._backlog.rows
            _log.warning(
                "%s: the relay is %.0f s behind, with %s rows pending, of which %d were refused%s",
                self._name, lag_s, rows if rows < COUNT_ROWS_MAX else f"at least {rows}",
                lag.refused, self.cause(),
            )  # fmt: skip

    def cause(self) -> str:
        """Return why rows are pending, as the end of a sentence, or "" if that is unknown."""
        if self._unreadable_since_s is not None:
            return f": {self._database_error}"
        for queue, (_, reason) in self._failures.items():
            name = queue.removeprefix(SIGNALS_PREFIX)
            return (
                f". Queue {name!r} takes no {'messages' if name == queue else 'signals'}: {reason}"
            )
        return ""


class Relays:
    """Runs a worker's relays from now until `end`. Create it on the client's event loop."""

    def __init__(self, client: Client, outboxes: Sequence[OutboxBase]) -> None:
        self._relays: dict[OutboxBase, Relay] = {}
        self._tasks = [
            asyncio.create_task(self._run(outbox, client), name="dss-outbox", context=Context())
            for outbox in outboxes
        ]

    @supervised
    async def _run(self, outbox: OutboxBase, client: Client) -> None:
        self._relays[outbox] = Relay(outbox, client)
        await self._relays[outbox].run()

    def lag(self) -> OutboxLag | None:
        """Return the state of all relays for a heartbeat, or None if the worker has no outbox."""
        lags = [relay.lag() for relay in list(self._relays.values())]
        if not lags:
            return None
        return OutboxLag(max(lag.lag_ms for lag in lags), sum(lag.refused for lag in lags))

    async def end(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
