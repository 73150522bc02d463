"""An exception group counts as its members, however they are nested and ordered."""

import asyncio
import random
from contextlib import suppress

import anyio
import pytest

from dss.base.limits import REASON_CHARS_MAX
from dss.client import Reject, Retry, Snooze
from dss.client.queues.consumer import reason_of
from helpers.clients.queue_stats import counts
from helpers.in_process.worker_scenarios import running, with_worker

BACKOFF_S = 40_000
DELAYS_S = (1_000, 5_000, 80_000)
LEAVES = [
    lambda draw: Reject("stolen"),
    lambda draw: Retry("busy", delay=draw.choice(DELAYS_S)),
    lambda draw: Retry("busy", delay=draw.choice(DELAYS_S)),
    lambda draw: Snooze(draw.choice(DELAYS_S)),
    lambda draw: Snooze(draw.choice(DELAYS_S)),
    lambda draw: KeyError(draw.choice("ab")),
    lambda draw: TimeoutError(),
]


def nested(draw, leaves):
    """Return a group of `leaves` in a random order and shape, possibly with cancellations."""
    members = draw.sample(leaves, len(leaves))
    for _ in range(draw.randrange(4)):
        count = draw.randint(1, len(members))
        members[:count] = [BaseExceptionGroup("inner", members[:count])]
        draw.shuffle(members)
    return BaseExceptionGroup("outer", members + draw.randrange(2) * [asyncio.CancelledError()])


def expected_end(leaves):
    """Return the state, the attempts used, the error's type, and the range of the delay."""
    kinds = {type(leaf) for leaf in leaves}
    if Reject in kinds:
        return "failed", 1, "Reject", None
    chosen_s = max(getattr(leaf, "delay", 0) for leaf in leaves)
    if kinds == {Snooze}:
        return "waiting", 0, None, (chosen_s, chosen_s)
    if unexpected := kinds - {Retry, Snooze}:
        name = min(kind.__name__ for kind in unexpected)
        return "waiting", 1, name, (max(chosen_s, BACKOFF_S / 2), max(chosen_s, BACKOFF_S))
    return "waiting", 1, "Retry", (chosen_s, chosen_s)


@pytest.mark.parametrize("kind", ["async def", "def"])
def test_generated_groups__end_as_their_members_demand(kind):
    draw = random.Random(kind)
    cases = [[draw.choice(LEAVES)(draw) for _ in range(draw.randint(1, 4))] for _ in range(60)]

    def fail(index):
        raise nested(random.Random(index), cases[index])

    async def fail_async(index):
        fail(index)

    async def scenario(worker, queue):
        register = worker.task("fail", pause=BACKOFF_S, pause_max=BACKOFF_S)
        task = register(fail if kind == "def" else fail_async)
        ids = [await task.send(index) for index in range(len(cases))]
        async with running(worker):
            await counts(queue, received=len(cases), leased=0)
        waiting = {message.id: message for message in await queue.peek(len(cases))}
        for task_id, leaves in zip(ids, cases, strict=True):
            state, tries, error_type, delay_s = expected_end(leaves)
            status = await queue.status(task_id)
            assert (status.state, status.error_type) == (state, error_type), leaves
            if delay_s is not None:
                assert waiting[status.id].tries == tries, leaves
                assert delay_s[0] - 500 < waiting[status.id].due <= delay_s[1], leaves

    with_worker(scenario)


def test_generated_groups__have_one_bounded_reason_for_the_same_members():
    draw = random.Random(1)
    for _ in range(300):
        leaves = [draw.choice(LEAVES)(draw) for _ in range(draw.randint(1, 5))]
        reason = reason_of(nested(draw, leaves))
        assert reason == reason_of(nested(draw, 2 * leaves))
        assert all(reason_of(leaf) in reason for leaf in leaves)
        assert len(leaves) > 1 or reason == reason_of(leaves[0])
        noise = [OSError(f"{n} " * draw.randrange(1, 900)) for n in range(draw.randrange(1, 30))]
        reason = reason_of(nested(draw, [*noise, Reject("stolen")]))
        assert reason.startswith("Reject: stolen (also OSError: ")
        assert len(reason) <= REASON_CHARS_MAX
        assert reason.endswith(f"; {len(noise) - 4} more)") == (len(noise) > 4)


def test_group_is_deep_and_has_a_broken_member__it_still_has_a_reason():
    class Broken(Exception):
        __str__ = None

    error = Broken()
    for _ in range(3_000):
        error = ExceptionGroup("twice", [error, error])
    assert reason_of(error) == "Broken"


async def raise_in_groups(*errors):
    """Raise all errors from an anyio task group inside an asyncio one."""

    async def child(error):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        raise error

    async def inner():
        async with anyio.create_task_group() as group:
            for error in errors:
                group.start_soon(child, error)

    async with asyncio.TaskGroup() as group:
        group.create_task(inner())
        group.create_task(asyncio.sleep(3_600))


def test_real_task_groups__reject_at_once_and_can_be_redriven_by_their_cause():
    async def scenario(worker, queue):
        errors = {"stolen": Reject("stolen"), "outage": ConnectionError("the bank is down")}

        @worker.task("charge", retries=1, pause=0)
        async def charge(name):
            await raise_in_groups(errors[name])

        for name in errors:
            await charge.send(name)
        async with running(worker):
            await counts(queue, dead=2)
        letters = {one.reason: one.tries async for one in queue.dead_letters()}
        assert letters == {"Reject: stolen": 1, "ConnectionError: the bank is down": 2}
        assert await queue.redrive(contains="the bank is down") == 1

    with_worker(scenario)


@pytest.mark.parametrize("sibling", [Snooze(9_000), KeyError()], ids=repr)
def test_snooze_pauses_beside_another_member__the_queue_is_paused_for_its_time(sibling):
    async def scenario(worker, queue):
        @worker.task("call", pause=600)
        async def call():
            await raise_in_groups(sibling, Snooze(1_000, pause="queue"))

        await call.send()
        async with running(worker):
            await counts(queue, delayed=1)
        assert 500_000 < (await queue.stats())["pause_left_ms"] <= 1_000_000

    with_worker(scenario)


@pytest.mark.parametrize("leaf", [TimeoutError, asyncio.CancelledError])
def test_timeout_ends_in_a_group__the_reason_is_the_timeout(leaf):
    async def scenario(worker, queue):
        @worker.task("hang", retries=0, timeout=0.01)
        async def hang():
            try:
                await asyncio.sleep(3_600)
            finally:
                raise BaseExceptionGroup("children", [leaf()])

        sent = await hang.send()
        async with running(worker):
            await counts(queue, dead=1)
        assert "longer than its timeout" in (await queue.status(sent)).error

    with_worker(scenario)


def test_group_leaves_a_consume_loop__the_nack_names_its_members():
    async def scenario(worker, queue):
        await queue.create()
        sent = await queue.send(1)
        with suppress(ExceptionGroup):
            async with queue.consume() as messages:
                async for _ in messages:
                    await raise_in_groups(ValueError("b"), KeyError("a"))
        status = await queue.status(sent)
        assert (status.error_type, status.error) == ("KeyError", "'a' (also ValueError: b)")

    with_worker(scenario)
