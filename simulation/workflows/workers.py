"""Executes the generated workflows as the SDK does, and checks what it reads."""

import asyncio
import json
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

from dss.base.errors import DssError, RemoteError
from dss.base.journals import PARENT_HEADER, JournalPage, Outcomes, RunState, Signal, Step
from dss.base.task_ids import ID_HEADER, KIND_HEADER
from dss.server.core.queues import endings
from dss.server.core.queues.commands import (
    AckWithResults,
    Delivered,
    Message,
    MessageWithOptions,
    Receive,
    Reject,
    Release,
    TaskResult,
)
from dss.server.core.queues.endings import Ending
from dss.server.core.queues.receipts import receipt
from dss.server.core.queues.receives import with_payload
from dss.server.core.queues.workflows.commands import GatherChange, Suspension
from dss.server.services.queues.workflows.parts import Child
from simulation.workflows.cluster import PARTITIONS, Cluster, Node
from simulation.workflows.programs import CHILD_QUEUES, Action, Program, value_of

CHILDREN_PER_WRITE: Final = 3
SLEEP_MS: Final = 300

Address = tuple[int, int]
"""A message's partition and sequence number."""


@dataclass
class Facts:
    """What the cluster has confirmed. A restore returns to the facts from before its backup."""

    successes: dict[str, Address] = field(default_factory=dict)
    """By task id."""
    steps: set[tuple[Address | str, str]] = field(default_factory=set)
    """By task id, or by address in the queue whose deletion removes its journals."""
    signals: set[tuple[Address, str]] = field(default_factory=set)
    results: dict[str, Any] = field(default_factory=dict)
    """What the root runs have returned, by path. A cancelled one has None."""

    def copy(self) -> Facts:
        return Facts(dict(self.successes), set(self.steps), set(self.signals), dict(self.results))


def message_of(program: Program, task_id: str = "") -> MessageWithOptions:
    framework = "worker" if program.actions is None else "workflow"
    headers = {KIND_HEADER: f"{framework} 0 task"} | ({ID_HEADER: task_id} if task_id else {})
    return MessageWithOptions(Message(json.dumps(program.path).encode(), headers=headers))


class _Left(Exception):
    """The execution has settled its message, or has lost it."""


class Worker:
    """Runs one message at a time."""

    def __init__(self, cluster: Cluster, programs: dict[str, Program], facts: Facts) -> None:
        self.cluster = cluster
        self.programs = programs
        self.facts = facts
        self.node = Node(cluster, None)
        self.journals = self.node.journals()

    async def run(self) -> None:
        rng, logs = self.cluster.rng, self.cluster.logs
        places = [(queue, partition) for queue in CHILD_QUEUES for partition in range(PARTITIONS)]
        while True:
            ready = [place for place in places if logs[place[1]].leader.ready(place[0])]
            if not ready:
                await asyncio.sleep(0.03)
                continue
            queue, partition = rng.choice(ready)
            secret = 2**62 + rng.getrandbits(62)
            status, leased = await self.cluster.submit(partition, Receive(queue, secret=secret))
            for delivered in leased if status == 200 else ():
                if delivered.on_disk is None:
                    await Execution(self, queue, partition, delivered).run()
                elif payload := logs[partition].files.get(delivered.sequence):
                    await Execution(self, queue, partition, with_payload(delivered, payload)).run()


class Execution:
    """One delivery of a task or a run."""

    def __init__(self, worker: Worker, queue: str, partition: int, delivered: Delivered) -> None:
        self._worker = worker
        self._cluster = worker.cluster
        self._facts = worker.facts
        self._queue = queue
        self._address = partition, delivered.sequence
        self._delivery = delivered.sequence, delivered.receipt_number
        self._receipt = receipt(partition, *self._delivery)
        self._headers = delivered.headers or {}
        self._program = worker.programs[json.loads(delivered.body)]
        self._entries: list[Step | Signal | Outcomes] = []
        self._state: RunState
        self._events = 0

    async def run(self) -> None:
        try:
            await self._maybe_crash()
            if self._program.actions is not None:
                await self._read()
                await self._succeed([await self._execute(each) for each in self._program.actions])
            elif self._program.is_faulty and self._cluster.has_faults:
                await self._settle(Reject(self._queue, (self._delivery,), "faulty"))
            else:
                await self._succeed(self._program.path)
        except _Left:
            pass
        except DssError:
            await self._settle(Release(self._queue, (self._delivery,), 20))

    async def _maybe_crash(self) -> None:
        chance = self._cluster.rng.random() if self._cluster.has_faults else 1.0
        if chance < 0.02:
            raise _Left
        if chance < 0.04:
            await asyncio.sleep(0.9)  # The lease expires meanwhile.

    async def _settle(self, command: Any) -> bool:
        status, body = await self._cluster.submit(self._address[0], command)
        return status == 200 and not body.stale

    async def _ack(self, outcome: int, value: Any) -> None:
        result = TaskResult(json.dumps(value).encode(), 1_000)
        if PARENT_HEADER not in self._headers:
            self._facts.results[self._program.path] = value  # The ack's response may be lost.
        ack = AckWithResults(self._queue, (self._delivery,), False, Ending(outcome), (result,))
        if await self._settle(ack) and outcome == endings.SUCCEEDED:
            first = self._facts.successes.setdefault(self._headers[ID_HEADER], self._address)
            assert first == self._address, f"{self._program.path} has succeeded twice"

    async def _succeed(self, value: Any) -> None:
        self._program.check(value)
        await self._ack(endings.SUCCEEDED, value)

    # --- the journal ---------------------------------------------------------------------

    async def _read(self) -> None:
        known = [name for address, name in self._facts.signals if address == self._address]
        self._entries = []
        page: JournalPage | None = None
        while page is None or page.has_more:
            page = await self._worker.journals.read(
                self._queue, self._receipt, page.after if page else 0
            )
            self._entries += page.entries
        self._state, self._events = page, page.events
        self._gathers = dict(page.gathers)
        signals = Counter(entry.name for entry in self._entries if isinstance(entry, Signal))
        assert all(signals[name] for name in known), f"{self._program.path} has lost a signal"
        assert set(signals.values()) <= {1}, f"{self._program.path} has a signal twice"

    def _step(self, name: str) -> Step | None:
        steps = [each for each in self._entries if isinstance(each, Step) and each.name == name]
        return steps[-1] if steps else None

    async def _write(
        self, *steps: Step, gather: GatherChange | None = None, suspend: Suspension | None = None
    ) -> None:
        await self._maybe_crash()
        request = self._queue, self._receipt, self._state.writes, steps, gather, suspend
        while (result := await self._worker.journals.record(*request))[0] >= 500:
            pass
        if result[0] != 200:
            assert result[1]["code"] in ("stale_receipt", "unknown_queue"), result
            raise RemoteError(*result)
        self._state = result[1]
        self._gathers |= self._state.gathers
        self._entries += steps

    async def _wait(self, *steps: Step, until_ms: int | None = None, signals: bool = False) -> None:
        await self._write(*steps, suspend=Suspension(self._events, until_ms, signals))
        raise _Left

    # --- actions -------------------------------------------------------------------------

    async def _execute(self, action: Action) -> Any:
        step = self._step(action.name)
        if step is not None and step.state == "succeeded":
            return json.loads(step.value or "")
        if action.type == "gather" and (step or not self._state.is_cancelled):
            return await self._gather(action)
        if self._state.is_cancelled:
            await self._clean_up()
        value = json.dumps(value_of(self._program, action))
        if action.type == "sleep":
            if step is None:
                until_ms = self._state.now_ms + SLEEP_MS
                await self._wait(
                    Step(action.name, "sleep", "waiting", timeout_ms=SLEEP_MS), until_ms=until_ms
                )
            elif step.at_ms + SLEEP_MS > self._state.now_ms:
                await self._wait(until_ms=step.at_ms + SLEEP_MS)
        elif action.type == "signal":
            signals = [each for each in self._entries if isinstance(each, Signal)]
            if not (own := [each for each in signals if each.name == action.name]):
                await self._wait(signals=True)
            value = own[0].value
        await self._write(Step(action.name, "step", "succeeded", value))
        # Only the lease holder gets here, so it has read every step that was recorded before.
        fact = self._address if self._queue == "doomed" else self._headers[ID_HEADER], action.name
        assert fact not in self._facts.steps, "a recorded step ran again"
        self._facts.steps.add(fact)
        return json.loads(value)

    async def _clean_up(self) -> None:
        if self._step("cleanup") is None:
            await self._write(Step("cleanup", "step", "succeeded", "null"))
        self._cluster.counts["cleanups"] += 1
        await self._ack(endings.INTERRUPTED, None)
        raise _Left

    async def _gather(self, action: Action) -> list[Any]:
        name, note = action.name, self._step("failure")
        failed_at: list[Any] = json.loads(note.value or "") if note else ["", 0, 0]
        state = self._gathers.get(name)
        is_redriven = (
            state and failed_at[:2] == [name, state.round] and failed_at[2] < self._state.redrives
        )
        if is_redriven and not self._state.is_cancelled:
            await self._write(gather=GatherChange(name, len(action.children), True, "retry"))
            self._cluster.counts["retried_gathers"] += 1
        while name not in self._gathers or (
            self._gathers[name].unsent and not self._gathers[name].is_done
        ):
            if not await self._upload(action):
                break
        if not self._gathers[name].is_done:
            await self._wait()
        await self._read()
        results = self._outcomes(name)
        if self._state.is_cancelled:
            await self._clean_up()
        values = [json.loads(results.get(index) or "null") for index in range(len(action.children))]
        if action.fail_fast and None in values:
            failure = json.dumps([name, self._gathers[name].round, self._state.redrives])
            await self._write(Step("failure", "note", "failed", failure))
            await self._settle(Reject(self._queue, (self._delivery,), "a child has failed"))
            raise _Left
        return values

    def _outcomes(self, name: str) -> dict[int, str | None]:
        """Return the result of each child that has ended in the current round."""
        results: dict[int, str | None] = {}
        for entry in self._entries:
            for child in (
                entry.children if isinstance(entry, Outcomes) and entry.gather == name else ()
            ):
                assert isinstance(entry, Outcomes)
                if child.state == "succeeded" or entry.round == self._gathers[name].round:
                    assert child.index not in results, "a child has two outcomes"
                    results[child.index] = child.result if child.state == "succeeded" else None
        return results

    async def _upload(self, action: Action) -> bool:
        """Record the next children. Return False if the gather has been cancelled."""
        name, total = action.name, len(action.children)
        before = self._gathers.get(name)
        first = before.first_unsent if before else 0
        children = []
        for index in range(first, min(total, first + CHILDREN_PER_WRITE)):
            program = action.children[index]
            ttl_ms = program.ttl_ms if self._cluster.has_faults else None
            item = MessageWithOptions(message_of(program).message, ttl_ms=ttl_ms)
            children.append(Child(index, program.queue, item))
        parts = await self._worker.journals.parts(children, "tenant")
        steps = [] if before else [Step(name, "gather", "waiting")]
        await self._write(*steps, gather=GatherChange(name, total, action.fail_fast, "send", parts))
        return self._gathers[name].first_unsent > first
