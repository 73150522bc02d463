"""Checks that a queue's messages allow a change of `ordered` or `partitions`.

Only an enforced queue can change them (`Managed.enforced`). Its messages stay where they are:

| Change | Condition | Reason |
|---|---|---|
| More partitions, unordered | None | Any partition can deliver any message. |
| `ordered` | At most CONVERTED_MAX messages | A partition converts them in one log entry. |
| Becoming ordered | No moved messages | They return only to a queue that was ordered. |
| Fewer partitions, or several ordered ones | Empty | A message may be in the wrong partition. |

A moved message is one that has failed, and now waits in a dead-letter queue. While a queue must be
empty, all nodes refuse its sends, which the clients retry. An empty queue has no stored schedules.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

from dss.base.errors import Conflict, DssError
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.queues.fences import SendFences
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

CONVERTED_MAX: Final = 10_000


class Contents(NamedTuple):
    """What one partition holds of a queue."""

    messages: int
    dead_letters: int
    moved: int


CONTENTS: Final = Method[str, dict[int, Contents]]("queue.contents")
"""The RPC that returns a queue's contents in each partition that a node leads."""
HOLD_SENDS: Final = Method[tuple[str, int], bool]("queue.hold_sends")
"""The RPC that fences a version of a queue, and returns True if no send is in progress. Version 0
ends the fence.
"""


class Restructuring:
    """Decides whether a queue can change its `ordered` and `partitions` settings now.

    Args:
        others: returns the ids of the other queue nodes.
        is_sending: returns True if this node has a send to the named queue in progress.
        has_schedules: returns True if a queue has any stored schedule.
    """

    def __init__(
        self,
        transport: Transport,
        partitions: Partitions,
        fences: SendFences,
        others: Callable[[], list[str]],
        is_sending: Callable[[str], bool],
        has_schedules: Callable[[QueueEntry], Awaitable[bool]],
    ) -> None:
        self._has_schedules = has_schedules
        self._transport = transport
        self._partitions = partitions
        self._fences = fences
        self._others = others
        self._is_sending = is_sending

    def start(self) -> None:
        CONTENTS.serve(self._transport, lambda _, name: self._led_contents(name))
        HOLD_SENDS.serve(self._transport, lambda _, request: self._hold(*request))

    @asynccontextmanager
    async def allowing(self, entry: QueueEntry, wanted: QueueSettings) -> AsyncIterator[None]:
        """Keep the change safe during the block, which proposes it. Raise Conflict if it is not."""
        before = len(self._partitions.layout(entry))
        after = wanted.partitions or before
        code = "ordered_fixed" if after == before else "partitions_fixed"
        must_be_empty = after < before or (wanted.ordered and after > 1)
        if must_be_empty or wanted.ordered != entry.settings.ordered:
            await self._check_contents(entry, wanted, code, must_be_empty=must_be_empty)
        if not must_be_empty:
            yield
            return
        if not await self._hold_everywhere(entry.name, entry.version):
            await self._hold_everywhere(entry.name, 0)
            raise Conflict(
                code,
                f"queue {entry.name!r} must be idle for this change, but a message is being sent "
                "or a queue node is unreachable",
            )
        try:
            await self._check_contents(entry, wanted, code, must_be_empty=True)
        except DssError:
            await self._hold_everywhere(entry.name, 0)
            raise
        # The fence ends with the queue's version. If the proposal fails, it may still be committed
        # later, so the fence is then left to expire.
        yield

    async def _check_contents(
        self, entry: QueueEntry, wanted: QueueSettings, code: str, *, must_be_empty: bool
    ) -> None:
        name = entry.name
        found = self._led_contents(name)
        responses, _ = await CONTENTS.call_each(self._transport, self._others(), name)
        for response in responses.values():
            found |= response
        if len(found) < self._partitions.count:
            raise Conflict(code, f"queue {name!r} cannot change while a partition has no leader")
        if must_be_empty and await self._has_schedules(entry):
            raise Conflict(
                code,
                f"queue {name!r} has stored schedules, and may have none for this change. Delete "
                "them, and create them again afterwards",
            )
        messages, dead_letters, moved = map(sum, zip(*found.values(), strict=True))
        if messages > (0 if must_be_empty else CONVERTED_MAX):
            limit = "none" if must_be_empty else f"at most {CONVERTED_MAX}"
            raise Conflict(
                code,
                f"queue {name!r} has {messages} messages, and may have {limit} for this change. "
                "Stop its senders until its workers have processed them, including delayed ones",
            )
        if dead_letters and must_be_empty:
            count, command = dead_letters, name
        elif moved and (must_be_empty or wanted.ordered):
            target = entry.settings.dead_letter_queue or "<dead-letter queue>"
            count, command = moved, f"{target} --source {name}"
        else:
            return
        raise Conflict(
            code,
            f"queue {name!r} has {count} dead letters, and may have none for this change. Let its "
            f"workers process them again: dss queue redrive {command}",
        )

    def _led_contents(self, name: str) -> dict[int, Contents]:
        found = {}
        for partition in self._partitions.led:
            machine = self._partitions.machines[partition]
            moved = sum(
                count
                for queue in machine.occupied_queues()
                for index in (queue.messages, queue.dead)
                for (origin, _), count in index.failures.origins.items()
                if origin == name
            )
            found[partition] = Contents(machine.length(name), machine.dead(name), moved)
        return found

    async def _hold_everywhere(self, name: str, version: int) -> bool:
        nodes, is_held = self._others(), self._hold(name, version)
        responses, _ = await HOLD_SENDS.call_each(self._transport, nodes, (name, version))
        return is_held and sum(responses.values()) == len(nodes)

    def _hold(self, name: str, version: int) -> bool:
        self._fences.set(name, version, "is being reconfigured")
        return not self._is_sending(name)
