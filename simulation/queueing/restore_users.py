"""The simulated users that recreate and restore queues. See users.py for how a user works."""

from itertools import count
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict, replace

from dss.server.core.queues.commands import (
    Configure,
    Drop,
    Message,
    QueueSettings,
    Restore,
    RestoredEntry,
    RestoredMessage,
    Send,
)
from dss.server.core.queues.records import REJECTED
from dss.server.core.queues.unique import unique_hash
from simulation.queueing.flow_users import UNIQUE_IDS
from simulation.queueing.users import KEYS, WAITING_MAX, User

if TYPE_CHECKING:
    from simulation.queueing.load import QueueWorkload

RECREATED: Final = "recreated"
UNIQUE_HASHES: Final = {unique_hash(each): each for each in UNIQUE_IDS if each}


def recreator(load: QueueWorkload) -> User:
    """Create a queue again and again, but delete its predecessor only some of the time."""
    for incarnation in count(1):
        yield load.rng.expovariate(1.0) * 1_000.0
        # Every third time, the proposer's metadata still lists the predecessor.
        listed = incarnation - (incarnation % 3 == 0)
        yield Configure(RECREATED, listed, listed, QueueSettings(), drops=incarnation % 4)
        if load.rng.random() < 0.7:
            yield Send(RECREATED, incarnation, (Message(load.next_body()),))
        if load.rng.random() < 0.4:
            yield Drop(RECREATED, incarnation - load.rng.randrange(2))


def restorer(load: QueueWorkload) -> User:
    """Restore backups in batches, with retries and reruns. Each message must be stored once."""
    rng = load.rng
    for number in count():
        yield rng.expovariate(1.0) * 1_000.0
        queues = [one for one in load.model.queues.values() if len(one.messages) < WAITING_MAX]
        if not queues:
            continue
        queue, items = rng.choice(queues), tuple(_item(load, at) for at in range(1, 7))
        done, status = 0, 200
        while done < len(items) and status not in (404, 409):
            batch = items[done : done + rng.randint(1, 4)]
            status, _ = yield Restore(queue.name, queue.incarnation, str(number), batch)
            if status == 200:
                done = 0 if rng.random() < 0.2 else done + len(batch)
            yield rng.uniform(1.0, 100.0)
        for item in items[:done]:
            copies = load.model.restored_bodies[item.message.body]
            may_be_skipped = item.unique_hash or item.is_cancelled or _may_be_entry(item)
            assert copies == 1 or (may_be_skipped and not copies), f"{copies} copies of {item}"


def with_entries(command: Restore) -> Restore:
    """Turn some of a restore's dead letters into entries of a history."""
    entries = tuple(_as_entry(item) for item in command.messages if _may_be_entry(item))
    messages = tuple(item for item in command.messages if not _may_be_entry(item))
    return replace(command, messages=messages, history=entries)


def _may_be_entry(item: RestoredMessage) -> bool:
    return item.dead and item.position % 2 == 0


def _as_entry(item: RestoredMessage) -> RestoredEntry:
    fields: dict[str, Any] = asdict(item) | {"dead": False}
    return RestoredEntry(
        **fields,
        outcome=item.position,
        sent_at_ms=1,
        started_at_ms=item.position,
        ended_at_ms=1_000 * item.position,
    )


def _item(load: QueueWorkload, position: int) -> RestoredMessage:
    rng = load.rng
    message, priority = Message(load.next_body(), key=rng.choice(KEYS)), rng.choice([0, 5])
    if rng.random() < 0.3:
        return RestoredMessage(
            message, position, priority=priority, tries=2, dead=True, cause=REJECTED, reason="why"
        )
    if position == 1:
        return RestoredMessage(message, position, unique_hash=rng.choice(list(UNIQUE_HASHES)))
    return RestoredMessage(
        message,
        position,
        delay_ms=rng.choice([0, 0, 300]),
        ttl_ms=rng.choice([None, None, 1, 3_000]),
        priority=priority,
        tries=rng.choice([0, 0, 1, 3]),
        uncounted=rng.randrange(2),
        is_cancelled=position == 6 and priority > 0,
    )
