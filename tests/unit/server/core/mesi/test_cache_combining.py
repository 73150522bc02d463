"""Concurrent operations on one key are combined into one request to its home."""

import asyncio
from collections import deque
from pathlib import Path
from typing import Any

import pytest
from agent_effects import take_effects
from cache_simulation import judge, simulate
from msgspec.structs import replace

from dss.base import limits
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.agent import Agent
from dss.server.core.mesi.combining import RequestBatch
from dss.server.core.mesi.conditions import INTEGER_MAX
from dss.server.core.mesi.directory import Directory
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT
from dss.server.core.mesi.states import State
from helpers.in_process.cache_cluster import cluster


def waiting_agent() -> Agent:
    """Return the agent of node `b`, with a write of `k` pending at home `a`."""
    agent = Agent(
        "b",
        "b1",
        home_of=lambda key: "a",
        lease_ms=1_000,
        capacity_bytes=10_000,
        epoch=1,
        trace=deque(),
    )
    agent.on_link_up(fx.LinkUp("a", "a1"), 0)
    agent.on_operation(fx.Write(1, "k", PUT, b"first"), 100)
    take_effects(agent)
    return agent


def granted(agent: Agent, request: int, version: int, value: bytes = b"") -> list[fx.Effect]:
    """Deliver the Grant for `request`, and return the agent's effects."""
    grant = ms.Grant("k", 1, "a1", request, request, State.M, version, value, boot="b1")
    agent.on_message(fx.Receive("a", "a1", grant), 110)
    return take_effects(agent)


def writes(effects: list[fx.Effect]) -> list[ms.GetExclusive]:
    messages = [e.message for e in effects if isinstance(e, fx.Send)]
    return [message for message in messages if isinstance(message, ms.GetExclusive)]


def results(effects: list[fx.Effect]) -> list[tuple[int, int, int, bytes]]:
    return [(e.ref, e.status, e.version, e.value) for e in effects if isinstance(e, CacheResult)]


def test_waiting_puts__only_the_last_value_is_kept_and_each_has_its_version() -> None:
    agent = waiting_agent()
    for ref in (2, 3, 4):
        agent.on_operation(fx.Write(ref, "k", PUT, b"%d" % ref), 101)
    (write,) = writes(granted(agent, 1, 7))
    assert (write.value, write.count) == (b"4", 3)
    assert results(granted(agent, 2, 10)) == [(2, 200, 8, b""), (3, 200, 9, b""), (4, 200, 10, b"")]
    line = agent.lookup("k", 111)
    assert line is not None
    assert (line.value, line.version) == (b"4", 10)


def test_increments_that_need_an_existing_counter__combine_only_with_each_other() -> None:
    agent = waiting_agent()
    for ref, if_match in ((2, (ANY_VERSION,)), (3, (ANY_VERSION,)), (4, None)):
        agent.on_operation(fx.Write(ref, "k", INCR, delta=1, if_match=if_match), 101)
    (write,) = writes(granted(agent, 1, 7))
    assert (write.delta, write.if_match) == (2, (ANY_VERSION,))


def test_waiting_increments__each_returns_its_own_sum() -> None:
    agent = waiting_agent()
    for ref, delta in ((2, 5), (3, 1), (4, 10)):
        agent.on_operation(fx.Write(ref, "k", INCR, delta=delta), 101)
    (write,) = writes(granted(agent, 1, 7))
    assert (write.delta, write.count) == (16, 3)
    sums = [(2, 200, 8, b"105"), (3, 200, 9, b"106"), (4, 200, 10, b"116")]
    assert results(granted(agent, 2, 10, b"116")) == sums


@pytest.mark.parametrize(
    "second",
    [
        fx.Write(3, "k", PUT, b"x"),
        fx.Write(3, "k", DELETE),
        fx.Write(3, "k", INCR, delta=-1),
        fx.Write(3, "k", INCR, delta=INTEGER_MAX),
        fx.Write(3, "k", INCR, delta=1, ttl_ms=5_000),
        fx.Write(3, "k", INCR, delta=1, keep_ttl=True),
        fx.Write(3, "k", INCR, delta=1, if_match=(ANY_VERSION,)),
        fx.Write(3, "k", INCR, delta=1, claim=5),
        fx.Read(3, "k"),
    ],
)
def test_incompatible_operation__is_not_combined(second: fx.Write | fx.Read) -> None:
    agent = waiting_agent()
    agent.on_operation(fx.Write(2, "k", INCR, delta=1), 101)
    agent.on_operation(second, 101)
    agent.on_operation(fx.Write(4, "k", INCR, delta=1), 101)
    (write,) = writes(granted(agent, 1, 7))
    assert (write.delta, write.count) == (1, 1)


def test_combined_increments_overflow__are_retried_one_by_one(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            for key in map(made.key_at, made.configs):
                two = made.nodes["cache-2"].service
                start = two.write(key, PUT, b"%d" % (INTEGER_MAX - 10))
                done = await asyncio.gather(
                    start, *(two.write(key, INCR, delta=delta) for delta in (4, 4, 4, 1))
                )
                assert [result.status for result in done] == [201, 200, 200, 422, 200]
                assert int(done[-1].value) == INTEGER_MAX - 1
                text = [two.write(key, PUT, b"text"), *(two.write(key, INCR) for _ in range(3))]
                statuses = [result.status for result in await asyncio.gather(*text)]
                assert statuses == [200, 422, 422, 422]

    asyncio.run(main())


def test_thousands_at_once__all_succeed(tmp_path: Path) -> None:
    async def main() -> None:
        async with cluster(tmp_path) as made:
            two = made.nodes["cache-2"].service
            for key in map(made.key_at, made.configs):
                reads = await asyncio.gather(*(two.read(key) for _ in range(3_000)))
                assert {result.status for result in reads} == {404}
                put = [two.write(key, PUT, b"%d" % n) for n in range(3_000)]
                done = await asyncio.gather(*put)
                assert [result.status for result in done] == [201] + [200] * 2_999
                versions = [result.version for result in done]
                assert versions == sorted(set(versions))
                assert (await two.read(key)).value == b"2999"
                await two.write(key, DELETE)
                added = await asyncio.gather(*(two.write(key, INCR, delta=1) for _ in range(3_000)))
                assert [int(result.value) for result in added] == list(range(1, 3_001))

    asyncio.run(main())


def test_line_queue_is_full__refused_with_advice(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "CACHE_LINE_QUEUE_MAX", 2)
    agent = waiting_agent()
    for ref in (2, 3, 4):
        agent.on_operation(fx.Write(ref, "k", PUT, b"x", if_match=(1,)), 101)
    (refusal,) = take_effects(agent)
    assert isinstance(refusal, CacheResult)
    assert (refusal.ref, refusal.status) == (4, 429)
    assert "spread them over several keys" in refusal.message


def every_increment_returns_the_final_sum(patch: pytest.MonkeyPatch) -> None:
    results = RequestBatch.results

    def buggy(self: RequestBatch, grant: ms.Grant, ttl_left_ms: int) -> list[CacheResult]:
        return [replace(result, value=grant.value) for result in results(self, grant, ttl_left_ms)]

    patch.setattr(RequestBatch, "results", buggy)


def one_sum_is_left_out(patch: pytest.MonkeyPatch) -> None:
    join = RequestBatch.try_add

    def buggy(self: RequestBatch, op: Any, now_ms: int) -> bool:
        before = self.op
        joined = join(self, op, now_ms)
        if joined and isinstance(before, fx.Write) and len(self.refs) > 2:
            self.op = before
        return joined

    patch.setattr(RequestBatch, "try_add", buggy)


def versions_are_used_twice(patch: pytest.MonkeyPatch) -> None:
    next_version = Directory._next_version
    patch.setattr(Directory, "_next_version", lambda self, key, count=1: next_version(self, key))


@pytest.mark.parametrize(
    "bug", [every_increment_returns_the_final_sum, one_sum_is_left_out, versions_are_used_twice]
)
def test_planted_bug__found_by_the_simulation(bug: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)

    def search() -> None:
        for seed in range(400):
            judge(simulate(seed, loads=True))

    with pytest.raises(AssertionError):
        search()
