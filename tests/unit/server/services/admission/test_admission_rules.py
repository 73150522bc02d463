"""Generated loads against the rules of admission control, on a simulated CPU.

1. Every job gets one decision, a connection's jobs start in order, and all accounts return to zero.
2. A burst, a fixed number of callers, a stall, a slow disk and stuck requests cause no refusal.
3. Under overload, even a slow node keeps its goodput, and a light client is not refused.
4. Unread responses stay within their limit, and clients that never read do not starve the others.
"""

import asyncio
import random
from collections import defaultdict
from contextlib import contextmanager
from unittest.mock import Mock, patch

import pytest

from dss.base.errors import Overloaded
from dss.base.limits import MIB
from dss.server.backing_store.batching import OperationQueue
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.admission.flows import Flow, Job
from dss.server.services.admission.overload import OverloadDetector
from helpers.waiting import run

seeds = pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 20))]
)


class BusyLoop(asyncio.SelectorEventLoop):
    """A loop whose clock advances only by the simulated work, and by the waits that it skips."""

    busy_s = idle_s = 0.0

    def __init__(self):
        super().__init__()
        self._selector.select = self._skip

    def _skip(self, timeout_s):
        self.idle_s += timeout_s or 1e-6
        return []

    def time(self):
        return self.busy_s + self.idle_s


class Socket:
    unsent, is_closed = 0, False

    def is_closing(self):
        return self.is_closed

    def abort(self):
        self.is_closed = True

    def get_extra_info(self, name):
        return None

    def get_write_buffer_size(self):
        return self.unsent


class Node:
    def __init__(self, seed):
        self.rng = random.Random(seed)
        self.loop = asyncio.get_running_loop()
        self.capacity = self.rng.choice([1_000, 500, 2_000])
        self.disk_s = self.rng.choice([0, 0.001, 0.008])
        self.admission = AdmissionControl(16 * MIB, cpu_s=lambda: self.loop.busy_s)
        self.flows = [Flow(Socket()) for _ in range(self.rng.choice([1, 4, 30]))]
        self.starts = defaultdict(list)
        self.count = 0
        self.store = None

    def request(self, flow=None, wait_s=0.0, response_bytes=0, since_s=None):
        """Return a future for the latency of one request, which is None after a refusal."""
        flow, loop, admission = flow or self.rng.choice(self.flows), self.loop, self.admission
        future, since_s = loop.create_future(), since_s or loop.time()
        number = self.count = self.count + 1

        def complete():
            loop.busy_s += 0.7 / self.capacity
            if response_bytes:
                flow.transport.unsent += response_bytes
                admission.memory.set_unread(flow, flow.transport.unsent)
            admission.finish(job)
            future.set_result(loop.time() - since_s)

        def on_decision(job, refusal):
            if refusal:
                admission.finish(job)
                future.set_result(None)
                return
            self.starts[flow].append(number)
            loop.busy_s += 0.3 / self.capacity
            if self.store is None:
                loop.call_later(self.disk_s + wait_s, complete)
            else:
                self.store.usage().add_done_callback(lambda _: complete())

        job = Job(flow, 1, 100, on_decision)
        job.response_bytes = response_bytes
        if not response_bytes and admission.try_start(job):
            on_decision(job, None)
        else:
            admission.enqueue(job)
        return future

    async def offer(self, load, seconds, **options):
        """Send `load` times the capacity in an open loop, and return the latencies."""
        per_s, began_s, futures = load * self.capacity, self.loop.time(), []
        for number in range(int(per_s * seconds)):
            due_s = began_s + number / per_s
            if due_s > self.loop.time():
                await asyncio.sleep(due_s - self.loop.time() + 0.002)
            futures.append(self.request(since_s=due_s, **options))
        return await asyncio.gather(*futures)


@contextmanager
def slow_store(node, batch_s):
    """Pass the node's requests through a store that needs `batch_s(size)` for each batch."""
    store = node.store = OperationQueue(lambda: None)
    node.admission.is_store_backlogged = store.is_backlogged
    node.capacity, node.flows = 20_000, node.flows[:4]

    async def work():
        while True:
            batch = store.take()
            await asyncio.sleep(batch_s(len(batch)) if batch else 0.001)
            for operation in batch:
                operation.succeed(None)

    with patch("dss.server.backing_store.batching.time", Mock(monotonic=node.loop.time)):
        task = asyncio.create_task(work())
        yield
        task.cancel()


def simulated(scenario):
    async def main(seed):
        node = Node(seed)
        await scenario(node)
        await asyncio.sleep(5)
        admission, memory = node.admission, node.admission.memory
        assert all(numbers == sorted(numbers) for numbers in node.starts.values())
        assert (memory.request_bytes, memory.response_bytes, memory.upload_bytes) == (0, 0, 0)
        assert not admission._is_watching
        assert not admission._executing

    @seeds
    def test(seed):
        run(main(seed), 600, loop_factory=BusyLoop)

    return test


@simulated
async def test_burst_beside_steady_load__nothing_is_refused(node):
    burst = [node.request() for _ in range(node.capacity * node.rng.randint(1, 8))]
    assert None not in await node.offer(node.rng.uniform(0, 0.5), 3) + await asyncio.gather(*burst)


@simulated
async def test_gradual_burst_of_clients_that_do_not_retry__nothing_is_refused(node):
    for flow in node.flows:
        flow.retries = False
    assert None not in await node.offer(node.rng.uniform(2, 3), 3)


@simulated
async def test_fixed_number_of_callers__nothing_is_refused(node):
    callers = node.rng.choice([100, 500, 3_000])

    async def call():
        while node.count < 6 * node.capacity:
            assert await node.request() is not None

    await asyncio.gather(*(call() for _ in range(callers)))


@simulated
async def test_stall_of_the_node__nothing_is_refused(node):
    load = asyncio.create_task(node.offer(node.rng.uniform(0.2, 0.8), 7))
    await asyncio.sleep(node.rng.random())
    node.loop.busy_s += node.rng.uniform(0.3, 4)
    assert None not in await load


@simulated
async def test_slow_and_stuck_requests__do_not_delay_the_others(node):
    slow = node.offer(0.5, 4, wait_s=node.rng.choice([0.3, 2, 30]))
    slow, others = await asyncio.gather(slow, node.offer(0.2, 4))
    assert None not in slow + others
    assert max(others) < 0.3


@simulated
async def test_overload__keeps_the_goodput_and_spares_a_light_client(node):
    node.flows = node.flows[:4]
    heavy, light = await asyncio.gather(
        node.offer(node.rng.uniform(1.5, 4), 6), node.offer(0.02, 6, flow=Flow(Socket()))
    )
    served = [latency for latency in heavy[len(heavy) // 2 :] if latency is not None]
    assert len(served) > 0.85 * 3 * node.capacity
    assert max(served) < 0.5
    assert None not in light


@contextmanager
def busy_with_keepalives(node):
    """Spend all of the node's spare CPU time on urgent requests."""

    async def work():
        while True:
            node.admission.start(job := Job(Flow(Socket()), 1, 100, Mock()))
            node.admission.finish(job)
            for _ in range(25):
                node.loop.busy_s += 0.002
                await asyncio.sleep(0)

    task = asyncio.create_task(work())
    yield
    task.cancel()


@simulated
async def test_overload_of_a_slow_node__admitted_requests_finish_in_time(node):
    per_s = node.rng.randint(60, 120)
    with slow_store(node, lambda size: size / per_s), busy_with_keepalives(node):
        node.flows = node.flows[:1]
        latencies = await node.offer(3 * per_s / node.capacity, 15)
    assert sum(each is not None and each < 0.5 for each in latencies[-9 * per_s :]) > 2.4 * per_s


@simulated
async def test_long_polls_begin_under_overload__the_goodput_returns(node):
    node.flows, node.capacity = node.flows[:1], node.rng.randint(100, 300)
    with busy_with_keepalives(node):
        load = asyncio.create_task(node.offer(3, 14))
        await asyncio.sleep(3)
        polls = []
        for _ in range(node.rng.randint(70, 100)):
            polls.append(node.request(Flow(Socket()), wait_s=20))
            await asyncio.sleep(0.05)
        latencies = (await load)[-9 * node.capacity :]
    assert len(latencies) - latencies.count(None) > 2 * node.capacity
    await asyncio.gather(*polls)


@pytest.mark.slow
@simulated
async def test_three_times_the_capacity_of_the_store__keeps_the_goodput(node):
    per_s = node.rng.choice([300, 500, 1_000])
    with slow_store(node, lambda size: size / per_s):
        latencies = await node.offer(3 * per_s / node.capacity, 12)
    assert sum(each is not None and each < 1 for each in latencies[-9 * per_s :]) > 2.4 * per_s


@pytest.mark.slow
@simulated
async def test_burst_and_steady_load_on_a_distant_store__nothing_is_refused(node):
    with slow_store(node, lambda _: 0.2):
        burst = asyncio.gather(*(node.request() for _ in range(3_000)))
        assert None not in await node.offer(0.05, 3) + await burst


@pytest.mark.slow
@simulated
async def test_store_hangs_with_a_backlog__cache_hits_continue(node):
    with slow_store(node, lambda _: 20):
        burst = asyncio.gather(*(node.request() for _ in range(1_500)))
        await asyncio.sleep(3)
        node.store = None
        assert await node.request() < 0.1
        await burst


@simulated
async def test_connection_closes__its_waiting_requests_do_not_start(node):
    flow = node.flows[0]
    burst = [node.request(flow) for _ in range(2_000)]
    await asyncio.sleep(node.rng.uniform(0, 0.3))
    flow.transport.abort()
    started = len(node.starts[flow])
    assert (await asyncio.gather(*burst)).count(None) == 2_000 - started > 0


@simulated
async def test_clients_that_never_read__memory_is_bounded_and_readers_finish(node):
    rng, memory = node.rng, node.admission.memory
    deaf = [Flow(Socket()) for _ in range(rng.randint(1, 8))]
    for flow in deaf * 10:
        node.request(flow, response_bytes=MIB)
    reads = asyncio.gather(
        *(node.request(response_bytes=rng.randint(100_000, MIB)) for _ in range(100))
    )
    while not reads.done():
        await asyncio.sleep(0.05)
        assert memory.response_bytes <= 2 * memory.responses_max() + MIB
        for flow in node.flows:
            flow.transport.unsent = max(0, flow.transport.unsent - 200_000)
    assert None not in reads.result()
    for flow in deaf + node.flows:
        flow.transport.abort()


@simulated
async def test_slow_readers_hold_their_memory__a_fast_reader_is_not_delayed(node):
    slow = [Flow(Socket()) for _ in range(node.rng.randint(2, 4))]
    for flow in slow * 5:
        node.request(flow, response_bytes=MIB)
    await asyncio.sleep(0.5)
    assert await node.request(response_bytes=70_000) < 0.1
    for flow in slow + node.flows:
        flow.transport.abort()


@simulated
async def test_many_uploads_of_which_some_stall__memory_is_bounded_and_the_others_finish(node):
    memory, step = node.admission.memory, 128 * 1024

    async def upload(stalls):
        flow, resumed = Flow(Socket()), asyncio.Event()
        flow.resume_upload = resumed.set
        for size in range(step, MIB, step):
            if not memory.note_upload(flow, size):
                resumed.clear()
                await resumed.wait()
            assert memory.upload_bytes <= 8 * MIB + 60 * step
            await asyncio.sleep(node.rng.random() / 10)
        assert not flow.transport.is_closed
        while stalls and not flow.transport.is_closed and not live.done():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        memory.end_upload(flow)

    stalled = asyncio.gather(*(upload(True) for _ in range(10)))
    live = asyncio.gather(*(upload(False) for _ in range(50)))
    await asyncio.gather(live, stalled)


@simulated
async def test_writes_beside_a_stuck_key__start_in_order_within_the_window(node):
    writes, rng, started = node.admission.writes, node.rng, defaultdict(list)
    writes.bytes_max = lambda: 2 * MIB

    async def write(key, number, size):
        await writes.acquire(key, size)
        try:
            started[key].append(number)
            assert writes._in_flight <= 4.2 * MIB
            await asyncio.sleep(1_000 if key == "stuck" else rng.random() / 10)
        finally:
            writes.release(key, size)

    stuck = [asyncio.create_task(write("stuck", n, MIB)) for n in range(30)]
    tasks = []
    for number in range(60):
        tasks.append(
            asyncio.create_task(write(rng.choice("abc"), number, rng.choice([9, MIB // 2])))
        )
        await asyncio.sleep(rng.random() / 50)
        if rng.random() < 0.2:
            tasks.pop(rng.randrange(len(tasks))).cancel()
    await asyncio.gather(*tasks)
    for task in stuck:
        task.cancel()
    assert isinstance((await asyncio.gather(*stuck, return_exceptions=True))[-1], Overloaded)
    assert all(numbers == sorted(numbers) for numbers in started.values())
    assert (writes._in_flight, writes._running, writes._queued) == (0, {}, {})


def test_shedding__is_reported_during_and_after_it():
    detector = OverloadDetector()
    assert detector.overloaded_ago_ms() is None
    for backlog in range(0, 20_000, 1_000):
        detector.observe(backlog, 100, dropped=1, intervals=1, may_shed=True)
    assert detector.overloaded_ago_ms() == 0
    for _ in range(20):
        detector.observe(0, 100, dropped=0, intervals=1, may_shed=True)
    assert detector.overloaded_ago_ms() > 0


def test_shedding__is_logged_once_when_it_begins_and_ends(caplog):
    caplog.set_level("INFO")
    detector = OverloadDetector()
    for backlog in [*range(0, 20_000, 1_000), *[0] * 20]:
        detector.observe(backlog, 100, dropped=bool(backlog), intervals=1, may_shed=True)
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]
