"""Fakes for the lock service's dependencies: consensus and a client stream."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import msgspec

from dss.base.errors import NoQuorum
from dss.base.ids import LOCK_GROUP
from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.api.common.audit import AuditLog
from dss.server.api.common.callers import Caller
from dss.server.core.locks.commands import LOG_CODEC
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import PENDING, join_items
from dss.server.engine.ports import Sink


class FakeConsensus:
    """A fake Raft group for locks that commits every proposal at once. Tests set `now_ms`."""

    def __init__(self, machine: LockMachine | None = None, leader: str | None = "lock-1") -> None:
        self.lock_machine = machine or LockMachine()
        if machine is None:
            self.lock_machine.set_level(0, 0, SERVED_LEVEL_MIN)
        self.leader = leader
        self.bootstrapped = True
        self.index = 0
        self.now_ms = 0
        self.held: list[Callable[[], None]] | None = None
        self.submitted: list[bytes] = []
        self.reads = 0
        self.waits: dict[tuple[int, int], tuple[Sink, int]] = {}
        self.listeners: list[Callable[[], None]] = []

    def submit(
        self,
        group: int,
        request_ids: Sequence[int],
        items: bytes,
        commands: Sequence[Any],
        sink: Sink,
    ) -> None:
        assert group == LOCK_GROUP
        self.submitted.append(items)
        payload = join_items(len(request_ids), [items])
        # The encoded payload must match the decoded commands and their request ids.
        assert [item[0] for item in LOG_CODEC.split(payload)] == list(request_ids)
        assert LOG_CODEC.decode(payload) == list(commands)

        def run() -> None:
            self._apply(list(request_ids), list(commands), sink)

        if self.held is None:
            run()
        else:
            self.held.append(run)

    def _apply(self, request_ids: list[int], commands: list[Any], sink: Sink) -> None:
        self.index += 1
        results = self.lock_machine.apply(self.index, self.now_ms, commands)
        sinks = {sink: None}
        for position, (rid, result) in enumerate(zip(request_ids, results, strict=True)):
            if result == PENDING:
                self.waits[self.index, position] = (sink, rid)
            else:
                sink.respond(rid, *result)
        for wake in self.lock_machine.take_wakes():
            target, rid = self.waits.pop((wake.index, wake.position))
            target.respond(rid, wake.status, wake.body)
            sinks[target] = None
        for listener in self.listeners:
            listener()
        for each in sinks:
            each.flush()

    def release_held(self) -> None:
        held, self.held = self.held or [], None
        for run in held:
            run()

    def expire(self) -> None:
        for command in self.lock_machine.due(self.now_ms):
            self._apply([0], [command], _NullSink())

    def call(self, group: int, command: msgspec.Struct) -> asyncio.Future[tuple[int, Any]]:
        future: asyncio.Future[tuple[int, Any]] = asyncio.get_running_loop().create_future()
        item = LOG_CODEC.encode_item(1, command)
        self.submit(group, [1], item, LOG_CODEC.decode(join_items(1, [item])), _Future(future))
        return future

    async def read(self, group: int) -> None:
        self.reads += 1
        await asyncio.sleep(0)
        if not self.is_leader(group):
            raise NoQuorum("not the leader", leader=self.leader)

    def local_waits(self, group: int) -> list[tuple[int, int]]:
        return list(self.waits)

    def leader_of(self, group: int) -> str | None:
        return self.leader

    def is_leader(self, group: int) -> bool:
        return self.leader == "lock-1"

    def machine(self, group: int) -> LockMachine:
        if not self.bootstrapped:
            raise KeyError(group)
        return self.lock_machine

    def on_applied(self, group: int, listener: Callable[[], None]) -> None:
        self.listeners.append(listener)

    def log_ms(self, group: int) -> int:
        return self.now_ms


class _NullSink:
    def respond(self, request_id: int, status: int, body: Any) -> None: ...

    def flush(self) -> None: ...


class _Future:
    def __init__(self, future: asyncio.Future[tuple[int, Any]]) -> None:
        self._future = future

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self._future.set_result((status, body))

    def flush(self) -> None: ...


class ListSink:
    """A fake client stream that records the responses and push notifications sent to it."""

    def __init__(self) -> None:
        self.caller = Caller(None, "127.0.0.1", AuditLog())
        self.identity = ("", "", "")
        self.unread_bytes = 0
        self.pending: list[tuple[int, int, Any]] = []
        self.tracked_waits: dict[int, Any] = {}
        self.pushed: list[Any] = []
        self.flushed: list[list[tuple[int, int, Any]]] = []

    def skip_timing(self, request_id: int) -> None:
        pass

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self.pending.append((request_id, status, body))

    def readable_prefixes(self) -> tuple[str, ...]:
        return ("",)

    def track_wait(self, request_id: int, command: Any) -> None:
        self.tracked_waits[request_id] = command

    def push(self, body: Any) -> None:
        self.pushed.append(body)

    def flush(self) -> None:
        if self.pending:
            self.flushed.append(self.pending)
            self.pending = []

    @property
    def responses(self) -> dict[int, tuple[int, Any]]:
        assert not self.pending, "responses were never flushed"
        return {rid: (status, body) for batch in self.flushed for rid, status, body in batch}
