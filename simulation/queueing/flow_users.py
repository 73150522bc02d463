"""The simulated users of fair and limited queues. See users.py for how a user works."""

import random
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from dss.server.core.queues.commands import (
    Ack,
    ChangeKey,
    Configure,
    Extend,
    KeySettings,
    Message,
    MessageWithOptions,
    Pause,
    Promote,
    QueueSettings,
    Rate,
    Receive,
    Redrive,
    Reject,
    Release,
    Resume,
    Send,
    SendUnique,
    SendWithOptions,
    Withdraw,
)
from simulation.queueing import users
from simulation.queueing.users import DEAD, User

if TYPE_CHECKING:
    from simulation.queueing.load import QueueWorkload

LIMITED: Final = "limited"
"""A queue that at times has no limit."""
FAIR: Final = "fair"
FAIR_ORDERED: Final = "fair-ordered"
QUEUES: Final = (LIMITED, FAIR, FAIR_ORDERED)
KEYS: Final = ("large", "large", "large", "a", "b", "c", "d", None)
UNIQUE_IDS: Final = ("x", "y", "z", None, None, None, None)
WAITING_MAX: Final = 20
LIMITS: Final[dict[str, tuple[Any, ...]]] = {
    "max_in_flight": (None, None, 1, 4, 8),
    "rate": (None, None, Rate(3), Rate(30), Rate(7, 300, 5), Rate(4, burst=8), Rate(3, 2, 2)),
    "key_max_in_flight": (None, 1, 2, 3),
    "key_rate": (None, Rate(1), Rate(7), Rate(25), Rate(2, 900, 2), Rate(1, 600, 4)),
}


def everyone(load: QueueWorkload) -> list[User]:
    return [
        *(administrator(load, queue) for queue in QUEUES),
        *(producer(load, queue) for queue in QUEUES),
        *(users.consumer(load, [queue]) for queue in (*QUEUES, FAIR)),
        users.consumer(load, QUEUES),
        users.batcher(load, [LIMITED, FAIR], WAITING_MAX),
        users.dead_letter_janitor(load, QUEUES),
        redriver(load),
        key_administrator(load),
        *(worker(load, queue) for queue in QUEUES),
    ]


def administrator(load: QueueWorkload, queue: str) -> User:
    """Create a queue, and keep changing some of its settings."""
    rng, version = load.rng, 0
    settings = QueueSettings(fair=queue != LIMITED, ordered=queue == FAIR_ORDERED)
    while True:
        version += 1
        if rng.random() < (0.15 if settings.fair else 0.4):
            settings = replace(
                settings, fair=not settings.fair, key_max_in_flight=None, key_rate=None
            )
        if queue == FAIR_ORDERED and rng.random() < 0.4:
            settings = replace(settings, ordered=not settings.ordered, key_max_in_flight=None)
        settings = _changed(rng, queue, settings)
        home = rng.choices([None, load.model.partition, load.model.partition + 1], [4, 15, 1])[0]
        status, _ = yield Configure(queue, 1, version, settings, home)
        yield rng.expovariate(1.0) * (rng.choice([100.0, 3_000.0]) if status == 200 else 300.0)


def _changed(rng: random.Random, queue: str, settings: QueueSettings) -> QueueSettings:
    names = [name for name in LIMITS if settings.fair or not name.startswith("key_")]
    if settings.ordered and settings.fair:
        names.remove("key_max_in_flight")
    limits = {name: rng.choice(LIMITS[name]) for name in names if rng.random() < 0.6}
    if rng.random() < 0.5:  # Use a single limit, because the tightest one hides the others.
        name = rng.choice(["rate", *names[-2:]])
        limits = {**dict.fromkeys(names), name: rng.choice(list(filter(None, LIMITS[name])))}
    return replace(
        settings,
        visibility_ms=rng.choice([100, 1_000]),
        max_deliveries=rng.choice([1, 2, 5]),
        paused=rng.random() < 0.05,
        dead_letter_queue=rng.choice([None, DEAD, LIMITED if queue != LIMITED else None]),
        **limits,
    )


def key_administrator(load: QueueWorkload) -> User:
    """Pause, resume and limit single keys, and end timed pauses and delays."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 300.0
        queue, key = rng.choice(QUEUES), rng.choice(["large", "a", "b"])
        limits = rng.choice([None, None, 1, 4]), rng.choice([None, rng.choice(LIMITS["key_rate"])])
        named: Any = tuple(rng.sample(KeySettings.__struct_fields__, rng.randint(1, 3)))
        yield ChangeKey(queue, key, KeySettings(rng.random() < 0.3, *limits), named)
        if rng.random() < 0.2:
            yield Resume(queue)
        if queue in load.model.queues and (held := list(load.model.queues[queue].messages)):
            yield Promote(queue, tuple(rng.choices(held, k=5)))


def worker(load: QueueWorkload, queue: str) -> User:
    """Skip or snooze messages, at times late or twice, or stop while they run."""
    rng = load.rng
    while True:
        yield load.think()
        status, taken = yield Receive(queue, rng.choice([1, 1, 3]), 700, provisional=True)
        if status != 200 or not taken:
            continue
        receipts = tuple((one.sequence, one.receipt_number) for one in taken)
        yield rng.expovariate(1.0) * rng.choice([1.0, 200.0])
        if rng.random() < 0.15:
            yield Pause(queue, rng.choice([0, 50, 400]), taken[0].key)
            yield Release(queue, receipts, 100, snoozed=True, reason="snoozed")
        elif rng.random() < 0.2:
            yield Extend(queue, receipts, 50, draining=True)
        else:
            for _ in range(rng.choice([1, 2])):
                kind = rng.choice([Ack, Reject, Release, Release])
                yield kind(queue, receipts, unstarted=True)


def producer(load: QueueWorkload, queue: str) -> User:
    """Keep a backlog with several keys, and withdraw some of it. Retry sends after a timeout."""
    rng = load.rng
    while True:
        yield 2 * load.think()
        if queue not in load.model.queues:
            continue
        if len(waiting := load.model.queues[queue].messages) > WAITING_MAX:
            yield Withdraw(queue, tuple(rng.sample(list(waiting), 2)))
            continue
        items = tuple(_message(load, queue) for _ in range(rng.choice([1, 3, 8])))
        if rng.random() < 0.1:  # The next send may arrive before all of these timers have fired.
            items = (*items, replace(_message(load, queue), unique_id=load.next_body().decode()))
            brief = [_message(load, queue) for _ in range(10)] + [items[-1]]
            yield SendUnique(queue, 1, tuple(replace(m, ttl_ms=1, dedup_id=None) for m in brief))
        # Only `SendUnique` honours a unique id, because older releases can apply the other command.
        command = (SendUnique if rng.random() < 0.8 else SendWithOptions)(queue, 1, items)
        for _ in range(3):
            status, body = yield command
            if status == 200:
                load.record_sent(command, body)
            if status not in (503, 504) and rng.random() < 0.8:
                break
            yield load.think()


def _message(load: QueueWorkload, queue: str) -> MessageWithOptions:
    rng, body = load.rng, load.next_body()
    return MessageWithOptions(
        Message(body, key=rng.choice(KEYS)),
        delay_ms=rng.choice([0, 0, 0, 300]),
        ttl_ms=rng.choice([None, None, None, 50, 400, 3_000]),
        priority=0 if queue == FAIR_ORDERED else rng.choice([0, 0, 0, 0, 5, 9]),
        dedup_id=body.decode() if rng.random() < 0.5 else None,
        unique_id=rng.choice(UNIQUE_IDS),
    )


def redriver(load: QueueWorkload) -> User:
    """Redrive dead letters, at times into a queue that must refuse them because of its limits."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 700.0
        yield Redrive(rng.choice(QUEUES), to=rng.choice([None, None, LIMITED, FAIR]))


def timer_starter(load: QueueWorkload, duration_ms: int) -> User:
    """Leave messages that wait `duration_ms` for a token of their queue, or of their key."""
    rate = Rate(1, duration_ms)
    for name, settings in (
        (LIMITED, QueueSettings(rate=rate)),
        (FAIR, QueueSettings(fair=True, key_rate=rate)),
    ):
        if name in load.model.queues:
            yield Configure(name, 1, load.model.queues[name].version + 1, settings)
            yield Send(name, 1, tuple(Message(load.next_body(), key=key) for key in "aabb"))
            yield Receive(name, 4, 100)
