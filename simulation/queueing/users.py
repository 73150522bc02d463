"""The simulated users of a queue partition.

Each user is a generator. It yields either a time to sleep, or a command, whose result is sent back
into the generator. Users crash while holding messages, cancel receives in progress, retry after
timeouts, and present stale or guessed receipts. load.py runs them and checks the results.
"""

from collections.abc import Generator, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.server.core.queues.commands import (
    Ack,
    AckRanges,
    AckReceiptRanges,
    ChangeKey,
    Configure,
    Delivered,
    DropDead,
    Extend,
    Fail,
    KeySettings,
    Managed,
    Message,
    MessageWithOptions,
    Nack,
    Purge,
    QueueSettings,
    Receive,
    Redrive,
    Reject,
    Release,
    Send,
    SendBodies,
    SendWithOptions,
    TrimHistory,
    TrimRecords,
    Withdraw,
)
from dss.server.core.queues.receipts import SECRET_MIN
from dss.server.core.queues.reports import FailureReport

if TYPE_CHECKING:
    from simulation.queueing.load import QueueWorkload

PLAIN: Final = "plain"
ORDERED: Final = "ordered"
DEAD: Final = "dead"
"""The queue that the other queues sometimes use as their `dead_letter_queue`."""
QUEUES: Final = (PLAIN, ORDERED, DEAD)
BACKLOG: Final = "backlog"
"""The queue whose messages and dead letters stay across many snapshots."""
KEYS: Final = ("a", "b", None)
WAITING_MAX: Final = 60
"""Producers pause above this backlog, because the reference model scans every message repeatedly.
"""
OLD_RECEIPTS: Final = 50

Result = tuple[int, Any]
User = Generator[float | msgspec.Struct, Result]
Deliveries = tuple[tuple[int, int], ...]


def administrator(load: QueueWorkload) -> User:
    """Create the queues, and change their settings occasionally."""
    version = 0
    while True:
        version += 1
        for queue in (*QUEUES, BACKLOG):
            status = 0
            while status != 200:
                settings = _settings(load, queue)
                status, _ = yield Configure(queue, 1, version, settings)
                yield load.rng.uniform(1.0, 100.0)
        yield load.rng.expovariate(1.0) * 10_000.0


def _settings(load: QueueWorkload, queue: str) -> QueueSettings:
    """Return random queue settings."""
    rng = load.rng
    settings = QueueSettings(
        visibility_ms=rng.choice([100, 1_000, 5_000]), max_deliveries=rng.choice([1, 2, 5])
    )
    made = load.model.queues.get(queue)
    ordered = made.settings.ordered if made is not None else queue == ORDERED
    if queue == ORDERED:
        ordered = rng.random() < 0.7
    if queue == DEAD:
        managed = Managed("a DSSQueue", (), enforced=rng.random() < 0.7)
        settings = msgspec.structs.replace(settings, managed=managed, max_bytes=100)
    return msgspec.structs.replace(
        settings,
        ordered=ordered,
        paused=rng.random() < 0.1,
        dead_letter_queue=DEAD if queue != DEAD and rng.random() < 0.3 else None,
        dedup_window_ms=rng.choice([60_000, 300_000]),
    )


def _waiting(load: QueueWorkload, names: Sequence[str]) -> int:
    return sum(len(queue.messages) for name, queue in load.model.queues.items() if name in names)


def _message(load: QueueWorkload, delay_ms: int) -> Message:
    body = load.next_body()
    load.record_delay(body, delay_ms)
    headers = {"number": body.decode()} if load.rng.random() < 0.3 else None
    return Message(body, headers=headers, key=load.rng.choice(KEYS), delay_ms=delay_ms)


def producer(load: QueueWorkload) -> User:
    rng = load.rng
    while True:
        yield load.think()
        if _waiting(load, QUEUES) > WAITING_MAX:
            continue
        queue = rng.choice([PLAIN, PLAIN, ORDERED, ORDERED, DEAD])
        count = rng.choice([1, 1, 3])
        messages = tuple(_message(load, rng.choice([0, 0, 0, 300])) for _ in range(count))
        command: Send | SendWithOptions = Send(queue, 1, messages)
        if rng.random() < 0.5:
            command = SendWithOptions(queue, 1, tuple(_with_options(load, one) for one in messages))
        for _ in range(3):  # A retry after a timeout may duplicate messages that have no dedup_id.
            status, body = yield command
            if status == 200:
                load.record_sent(command, body)
                if rng.random() < 0.1:
                    yield from _withdraw(load, queue, body)
            if status == 409:
                command = Send(queue, 1, messages)
            elif status not in (503, 504):
                break
            yield rng.uniform(5.0, 100.0)


def _with_options(load: QueueWorkload, message: Message) -> MessageWithOptions:
    rng = load.rng
    return MessageWithOptions(
        msgspec.structs.replace(message, delay_ms=0),
        delay_ms=message.delay_ms,
        ttl_ms=rng.choice([None, None, 400, 3_000]),
        priority=rng.choice([0, 0, 5, 9]) if message.key is None else 0,
        dedup_id=message.body.decode() if rng.random() < 0.7 else None,
    )


def _withdraw(load: QueueWorkload, queue: str, sent: Any) -> User:
    """Remove just-sent messages from the queue, as a producer does after sending by mistake."""
    sequences = sent.sequences if hasattr(sent, "sequences") else (sent.first,)
    yield load.think()
    yield Withdraw(queue, sequences)


def _receive(load: QueueWorkload, queue: str, count: int, visibility_ms: int | None) -> Receive:
    """Return a receive command. A few have no secret, as if an older node had forwarded them."""
    secret = SECRET_MIN + load.rng.randrange(SECRET_MIN) if load.rng.random() < 0.9 else 0
    return Receive(queue, count, visibility_ms, secret=secret)


def _receipts(taken: Sequence[Delivered]) -> Deliveries:
    return tuple((one.sequence, one.receipt_number) for one in taken)


def consumer(load: QueueWorkload, queues: Sequence[str] = QUEUES) -> User:
    """Simulate a consumer that receives messages and randomly acks, nacks or requeues them.

    It also cancels receive requests, crashes, and reuses the receipts of earlier deliveries.
    """
    rng = load.rng
    old: list[tuple[int, int]] = []
    while True:
        yield load.think()
        requested_at = load.now
        queue = rng.choice(queues)
        want, visibility_ms = rng.choice([1, 1, 5]), rng.choice([None, None, 50, 2_000])
        receive = _receive(load, queue, want, visibility_ms)
        status, taken = yield msgspec.structs.replace(receive, provisional=rng.random() < 0.5)
        if status != 200 or not taken:
            continue
        load.check_received(requested_at, taken)
        receipts = _receipts(taken)
        old = [*old, *receipts][-OLD_RECEIPTS:]
        if rng.random() < 0.3:  # The receive was cancelled while its response was in transit.
            yield Release(queue, receipts)
            continue
        if taken[0].lost_leases is not None and (started := receipts[: rng.randint(0, want)]):
            yield Extend(queue, started, 500, started=True, final_delivery=rng.random() < 0.5)
        yield load.think()
        if rng.random() < 0.1:
            continue  # The consumer crashes.
        if rng.random() < 0.05:
            yield Release(queue, receipts, rng.choice([0, 400]), interrupted=rng.random() < 0.7)
            continue
        if rng.random() < 0.3:
            yield Extend(queue, receipts, rng.choice([50, 100, 3_000]))
            yield load.think()
        yield from _settle(load, queue, taken, receipts)
        if rng.random() < 0.2:
            some = tuple(dict.fromkeys(rng.sample(old, min(len(old), 3))))
            yield rng.choice([Extend(queue, some, 500), Nack(queue, some), Ack(queue, some)])


def _settle(
    load: QueueWorkload, queue: str, taken: Sequence[Delivered], receipts: Deliveries
) -> User:
    """Either ack all the messages, or nack or reject some and requeue the rest unprocessed."""
    rng = load.rng
    done = rng.choice([0, len(taken), len(taken)])
    if done:
        yield from acknowledge(load, queue, receipts)
        return
    failed = rng.randint(0, len(taken))
    if receipts[:failed]:
        some, delay_ms = receipts[:failed], rng.choice([0, 0, 400])
        # Few distinct reports, so that failures with different reasons share them.
        report = FailureReport("stack", pid=failed % 2) if some[0][0] % 3 else None
        fail = Fail(queue, some, delay_ms, f"why {some[0][0]}", report)
        status, _ = yield rng.choice(
            [Nack(queue, some, delay_ms), fail, Reject(queue, some, report=report)]
        )
        if status == 409:
            yield Nack(queue, some, delay_ms)
    if receipts[failed:]:
        yield Release(queue, receipts[failed:])


def acknowledge(load: QueueWorkload, queue: str, receipts: Deliveries) -> User:
    for _ in range(3):
        status, body = yield Ack(queue, receipts)
        if status == 200:
            load.record_acked([one for at, one in enumerate(receipts) if at not in body.stale])
        if status not in (503, 504):
            return
        yield load.rng.uniform(5.0, 100.0)


def batcher(
    load: QueueWorkload, queues: Sequence[str] = (PLAIN, *QUEUES), waiting_max: int = WAITING_MAX
) -> User:
    """Simulate a client that sends and receives in batches, and acks random message ranges.

    The messages have no headers or options. Some are acknowledged twice and some never. Other
    simulated consumers receive single messages out of the same batches.
    """
    rng = load.rng
    while True:
        yield 3 * load.think()
        queue = rng.choice(queues)
        if _waiting(load, queues) <= waiting_max:
            command = SendBodies(
                queue, 1, [load.next_body() for _ in range(rng.choice([3, 9, 20]))]
            )
            status, body = yield command
            if status == 200:
                load.record_sent(command.expand(), body)
                if rng.random() < 0.1:
                    yield Withdraw(queue, (body.first + 1,))
        requested_at = load.now
        status, taken = yield _receive(load, queue, rng.choice([4, 30]), rng.choice([None, 2_000]))
        if status != 200 or not taken:
            continue
        load.check_received(requested_at, taken)
        for _ in range(3):
            ranges = tuple(
                (one.sequence, rng.randint(1, 5), one.receipt_number)
                for one in rng.choices(taken, k=2)
            )
            ack: AckRanges | AckReceiptRanges = AckReceiptRanges(queue, ranges)
            if not taken[0].secret:
                ack = AckRanges(queue, tuple((first, count) for first, count, _ in ranges))
            status, body = yield ack
            if status == 200:
                named = ack.expand().deliveries
                load.record_acked([one for at, one in enumerate(named) if at not in body.stale])


def guesser(load: QueueWorkload) -> User:
    """Try to settle other consumers' messages, with the numbers that a client can learn.

    Those are a message's delivery count, and the secrets of other receives.
    """
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 200.0
        held = [
            (name, sequence, message)
            for name, queue in load.model.queues.items()
            for sequence, message in queue.messages.items()
            if message.leased and message.secret
        ]
        if not held:
            continue
        (name, sequence, message), (_, _, other) = rng.choices(held, k=2)
        foreign = other.secret if other.secret != message.secret else 0
        guesses = ((sequence, message.deliveries), (sequence, foreign))
        command = rng.choice(
            [
                Ack(name, guesses),
                AckReceiptRanges(name, tuple((sequence, 1, number) for _, number in guesses)),
                Nack(name, guesses),
                Reject(name, guesses),
                Release(name, guesses),
                Extend(name, guesses, 500),
            ]
        )
        status, body = yield command
        assert status != 200 or body.stale == (0, 1), f"a guess was accepted: {command}"


def backlog_producer(load: QueueWorkload) -> User:
    """Keep the backlog queue full. A few of its messages are delayed for much of the run."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 150.0
        if _waiting(load, [BACKLOG]) <= WAITING_MAX:
            delays = rng.choices([0, 4_000, 15_000], [20, 2, 1], k=rng.choice([2, 12]))
            command = Send(BACKLOG, 1, tuple(_message(load, delay_ms) for delay_ms in delays))
            status, body = yield command
            if status == 200:
                load.record_sent(command, body)


def backlog_consumer(load: QueueWorkload) -> User:
    """Consume the oldest part of the backlog in bursts, and leave a few dead letters behind."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 500.0
        status, taken = yield _receive(load, BACKLOG, rng.choice([3, 20]), 2_000)
        if status != 200 or not taken:
            continue
        receipts = list(_receipts(taken))
        if rng.random() < 0.3:
            yield Reject(BACKLOG, (receipts.pop(rng.randrange(len(receipts))),))
        if receipts:
            yield from acknowledge(load, BACKLOG, tuple(receipts))


def dead_letter_janitor(load: QueueWorkload, queues: Sequence[str] = QUEUES) -> User:
    """Redrive and drop dead letters at random, and occasionally purge a queue."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 3_000.0
        queue = rng.choice(queues)
        letters = list(load.model.queues[queue].dead) if queue in load.model.queues else []
        some = tuple(rng.sample(letters, min(len(letters), 2)))
        yield rng.choice(
            [
                Redrive(queue, to=rng.choice([None, PLAIN])),
                Redrive(queue, some),
                DropDead(queue, some or (1,)),
                Purge(queue) if rng.random() < 0.2 else DropDead(queue),
            ]
        )


def redriver(load: QueueWorkload) -> User:
    """Redrive the dead-letter queue often, so that the same message can fail repeatedly."""
    while True:
        yield load.rng.expovariate(1.0) * 200.0
        yield Redrive(DEAD)


def timer_starter(load: QueueWorkload, duration_ms: int) -> User:
    """Start a lease, a retry backoff, a delay and a TTL that all last `duration_ms`."""
    yield Send(PLAIN, 1, (_message(load, 0), _message(load, 0), _message(load, duration_ms)))
    status, taken = yield _receive(load, PLAIN, 2, duration_ms)
    if status == 200 and taken:
        yield Nack(PLAIN, _receipts(taken[:1]), duration_ms)
    yield SendWithOptions(PLAIN, 1, (MessageWithOptions(_message(load, 0), ttl_ms=duration_ms),))


def drainer(load: QueueWorkload) -> User:
    """Lift all pauses and limits, drain every queue, and drop some dead letters and histories."""
    for _ in range(20):
        if load.sim.plan.queues.tasks and load.model.tasks.are_expiring(load.model.unix_ms):
            _, body = yield TrimRecords()
            if not getattr(body, "more", False):
                break
    for name, queue in list(load.model.queues.items()):
        settings = msgspec.structs.replace(
            queue.settings, paused=False, max_in_flight=None, rate=None, key_max_in_flight=None,
            key_rate=None,
        )  # fmt: skip
        if settings != queue.settings or not queue.flow.is_home:
            yield Configure(name, 1, queue.version + 1, settings)
        for key, own in list(queue.flow.own.items()):
            if key is not None and own.settings != KeySettings():
                yield ChangeKey(name, key, KeySettings(), ("paused", "max_in_flight", "rate"))
        status, taken = yield _receive(load, name, 100, 1_000)
        if status == 200 and taken:
            yield from acknowledge(load, name, _receipts(taken))
        for _ in range(20):
            if queue.dead and name in load.drops_dead:
                yield DropDead(name)
        for _ in range(5):
            if queue.history and name in load.drops_dead:
                yield TrimHistory(name, size=2**40)
