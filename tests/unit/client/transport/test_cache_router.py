"""The cache router on simulated streams: requests for one key are executed in call order."""

import asyncio
import random
from collections import Counter, deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dss.base.slots import SLOTS
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.transport import cache_router
from dss.client.transport.cache_router import WRITES_AFTER_READ, CacheRouter
from dss.client.transport.stream import Stream
from helpers.instant_timers import instant

HOMES = {
    "boot_id": "1",
    "slots": [1] * SLOTS,
    "nodes": [{"id": "default", "boot_id": "1"}, {"id": "home", "boot_id": "2"}],
}


class FakeStream:
    """Executes its requests in order, one at each call of `execute`."""

    def __init__(self, boot_id, executed):
        self.on_tick, self.opened, self.closed, self.last_id = [], True, False, 0
        self.link = SimpleNamespace(sent={})
        self.on_broken = lambda: None
        self.queue, self.counts = deque(), Counter()
        self._homes, self._executed = {**HOMES, "boot_id": boot_id}, executed

    @property
    def backlog(self):
        return len(self.queue)

    def pending(self):
        return [(op, args) for _, op, args in self.queue]

    def has_pending_up_to(self, request_id):
        return bool(self.queue) and self.queue[0][0] <= request_id

    def submit(self, op, args, on_late_response=None):
        if self.closed:
            raise Closed()
        future = asyncio.get_running_loop().create_future()
        if op == "homes":
            future.set_result((200, self._homes))
            return future
        self.last_id += 1
        self.counts[op] += 1
        self.link.sent[self.last_id] = future
        self.queue.append((self.last_id, op, args))
        return future

    request = submit

    def execute(self):
        if self.queue:
            request_id, op, args = self.queue.popleft()
            self._executed.append((op, args))
            if not (future := self.link.sent.pop(request_id)).done():
                future.set_result((200, {}))

    async def close(self):
        self.closed = True


class Setting:
    def __init__(self):
        self.executed = []
        self.default, self.home = FakeStream("1", self.executed), FakeStream("2", self.executed)
        nodes = Mock(health={"cache": Mock(avoided_s=lambda url: 0)})
        nodes.url_of = lambda node: asyncio.sleep(0, "url")
        post = asyncio.get_running_loop().call_soon
        self.router = CacheRouter(self.default, nodes, lambda url: self.home, post)

    async def call(self, op, key):
        response = self.router.request(op, {"key": key})
        self.default.execute()
        self.home.execute()
        await response
        await asyncio.sleep(0.001)

    async def write_until_routed(self):
        for _ in range(10):
            await self.call("set", "other")
        assert self.home.counts["set"]


def random_request(rng, number):
    op = rng.choices(["set", "incr", "get", "get_many", "set_many"], [30, 10, 2, 1, 1])[0]
    keys = rng.sample("abcd", 2 if op.endswith("many") else 1)
    args = {"number": number, "all": keys}
    if op == "set_many":
        return op, {**args, "items": [{"key": key} for key in keys]}
    return op, {**args, **({"keys": keys} if op == "get_many" else {"key": keys[0]})}


async def simulate(seed):
    """Run random calls, cancellations and pauses. Return the setting and the overtaken writes."""
    rng, setting, calls = random.Random(seed), Setting(), []
    streams = (setting.default, setting.home)
    for number in range(300):
        calls.append(asyncio.ensure_future(setting.router.request(*random_request(rng, number))))
        await asyncio.sleep(rng.choices([0, 0.002, 0.4], [50, 50, 1])[0])
        if rng.random() < 0.05:
            calls[-1].cancel()
        for _ in range(rng.choice([0, 0, 2, 6])):
            rng.choice(streams).execute()
        setting.default.on_tick[0]()
    deadline_s = clock_s() + 1
    while not all(call.done() for call in calls):
        assert clock_s() < deadline_s, f"seed {seed}: a request is still held"
        for stream in streams:
            stream.execute()
        await asyncio.sleep(0.001)
    await setting.router.close()
    overtaken, newest = [], {}
    for op, args in setting.executed:
        for key in args["all"]:
            if not op.startswith("get") and newest.get(key, -1) > args["number"]:
                overtaken.append(args)
            newest[key] = max(newest.get(key, -1), args["number"])
    return setting, overtaken


@pytest.mark.parametrize("seed", range(8))
@instant
async def test_random_calls__no_request_overtakes_a_write_and_all_end(seed, monkeypatch):
    monkeypatch.setattr(cache_router, "WRITTEN_KEYS_MIN", 2)
    setting, overtaken = await simulate(seed)
    assert overtaken == []
    assert setting.home.counts["set"] > 0 < setting.default.counts["set"]


@pytest.mark.parametrize(
    ("target", "name", "bug"),
    [
        (CacheRouter, "_must_hold", lambda self, keys: False),
        (cache_router._Write, "is_in_flight", lambda self: not self.response.done()),
    ],
    ids=["nothing is held", "a cancelled write counts as ended"],
)
@instant
async def test_planted_bug__is_found(target, name, bug, monkeypatch):
    monkeypatch.setattr(target, name, bug)
    assert any([(await simulate(seed))[1] for seed in range(8)])


@instant
async def test_writes_after_a_read__use_the_default_node_at_first_and_then_the_home():
    setting = Setting()
    await setting.write_until_routed()
    await setting.call("get", "k")
    for _ in range(WRITES_AFTER_READ + 2):
        await setting.call("incr", "k")
    assert (setting.default.counts["incr"], setting.home.counts["incr"]) == (WRITES_AFTER_READ, 2)
    await setting.router.close()


@instant
async def test_close__fails_a_held_request():
    setting = Setting()
    await setting.write_until_routed()
    setting.router.request("set", {"key": "k"})
    held = setting.router.request("delete_many", {"keys": ["k"]})
    await setting.default.close()
    await setting.router.close()
    with pytest.raises(Closed):
        await held


async def executed_ops(setting, key):
    """Let the home run ahead of the default node, and return the order of the ops on `key`."""
    for stream in (setting.home, setting.default, setting.default):
        while stream.queue:
            stream.execute()
        await asyncio.sleep(0.02)
    await setting.router.close()
    return [op for op, args in setting.executed if args.get("key", key) == key]


@pytest.mark.parametrize("op", ["set", "incr"])
@instant
async def test_write_after_a_pending_forget__does_not_overtake_it(op):
    setting = Setting()
    await setting.write_until_routed()
    setting.router.request("forget", {"tags": ["t"]})
    setting.router.request(op, {"key": "k"})
    assert await executed_ops(setting, "k") == ["forget", op]


@instant
async def test_write_after_a_completed_forget__goes_to_the_home():
    setting = Setting()
    await setting.write_until_routed()
    await setting.call("forget", None)
    await setting.call("incr", "k")
    assert setting.home.counts["incr"] == 1
    await setting.router.close()


@pytest.mark.parametrize("op", ["get", "get_many"])
@instant
async def test_more_reads_than_are_remembered__no_write_overtakes_a_pending_one(op, monkeypatch):
    monkeypatch.setattr(cache_router, "READ_KEYS_MAX", 2)
    setting = Setting()
    await setting.write_until_routed()
    setting.router.request("get", {"key": "k"})
    for key in "abcdefgh":
        setting.router.request(op, {"key": key, "keys": [key]})
    setting.router.request("delete", {"key": "k"})
    assert await executed_ops(setting, "k") == ["get", "delete"]


@instant
async def test_read_from_before_the_first_route__is_not_overtaken():
    setting = Setting()
    setting.router.request("set", {"key": "other"})
    setting.router.request("set", {"key": "other"})
    setting.router.request("get", {"key": "k"})
    await asyncio.sleep(0.01)
    setting.router.request("delete", {"key": "k"})
    assert await executed_ops(setting, "k") == ["get", "delete"]


@instant
async def test_write_cancelled_before_it_was_sent__the_previous_write_is_not_overtaken():
    setting = Setting()
    await setting.write_until_routed()
    setting.router.request("set", {"key": "k"})
    setting.router.request("incr", {"key": "k"}).cancel()
    del setting.home.link.sent[setting.home.queue.pop()[0]]  # The stream drops the request.
    held = asyncio.ensure_future(setting.router.request("delete_many", {"keys": ["k"]}))
    setting.default.execute()
    assert await executed_ops(setting, "k") == ["set", "delete_many"]
    await held


@instant
async def test_stream__reports_queued_and_sent_requests_up_to_an_id():
    stream = Stream(["http://127.0.0.1:1"])
    stream._start_connecting = lambda: None
    stream.submit("set", {})
    stream.submit("set", {}).cancel()
    assert [stream.has_pending_up_to(number) for number in range(3)] == [False, True, True]
    stream._take_batch(10)
    assert [stream.has_pending_up_to(number) for number in range(3)] == [False, True, True]
    stream._sent.clear()
    assert not stream.has_pending_up_to(2)


@instant
async def test_many_held_requests__are_scanned_once_per_batch_of_responses(monkeypatch):
    setting = Setting()
    await setting.write_until_routed()
    keys = list(map(str, range(200)))
    for key in keys:
        setting.router.request("set", {"key": key})
    held = asyncio.gather(*(setting.router.request("get_many", {"keys": [key]}) for key in keys))
    scans = Mock(wraps=cache_router._keys_of)
    monkeypatch.setattr(cache_router, "_keys_of", scans)
    for _ in range(4):
        for _ in range(50):
            setting.home.execute()
        await asyncio.sleep(0.001)
    assert scans.call_count <= 4 * len(keys)
    await executed_ops(setting, "")
    await held


@instant
async def test_connection_to_the_home_breaks__the_next_write_uses_the_default_node():
    setting = Setting()
    await setting.write_until_routed()
    setting.home.on_broken()
    await setting.call("incr", "k")
    assert (setting.default.counts["incr"], setting.home.counts["incr"]) == (1, 0)
    await setting.router.close()
