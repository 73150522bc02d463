"""Queue nodes in real 512 MiB containers, with backlogs that exceed their memory.

The kernel enforces the limit, and Docker counts every restart. Payloads are stored on disk, so only
millions of messages fill a node's memory. A full cluster must refuse sends, and still serve other
queues, restart a node, make a backup, restore it, and be drained.
"""

import asyncio
import contextlib
import math
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from compose_stack import (
    BUILD_S,
    Stack,
    docker_problem,
    report_progress,
    run_command,
    services,
    taken_ports,
)

from dss.base.limits import SWEEP_WAIT_MS
from dss.client import DssError, NewMessage, connect, sync
from helpers.processes.dss_up import dss
from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.compose

MIB = 2**20
LOCKS = ("lock-1", "lock-2", "lock-3")
QUEUES = ("queue-1", "queue-2", "queue-3")
URLS = [f"http://127.0.0.1:{port}" for port in (8011, 8012, 8013)]
PRODUCERS = 12
PROGRESS_MESSAGES = 20_000


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    missing = docker_problem()
    assert missing is None, missing
    others = tuple(name for name in services() if name not in LOCKS + QUEUES)
    made = Stack("dss-e2e-backlog", tmp_path / ".env", others)
    made.write_env()
    made.compose("down", "-v", "--remove-orphans")
    taken = taken_ports(made.names)
    assert not taken, "; ".join(taken)
    made.run_checked("build", "lock-1", timeout=BUILD_S)
    try:
        made.up()
        yield made
    finally:
        made.compose("down", "-v", "--remove-orphans")


class Producers(threading.Thread):
    """Sends batches through all queue nodes, and ignores the backoff that a refusal asks for."""

    def __init__(self, size: int, options: dict, limit: float) -> None:
        super().__init__(daemon=True)
        self.limit = limit
        body = b"x" * size
        message = NewMessage(body, **options) if options else body
        self.batch = [message] * max(1, min(1_000, 600_000 // size))
        self.accepted = 0
        self.errors: Counter[str] = Counter()
        self.refusal: DssError | None = None
        self.stopping = threading.Event()

    def run(self) -> None:
        async def produce_all() -> None:
            await asyncio.gather(*(self.produce(URLS[at % 3]) for at in range(PRODUCERS)))

        asyncio.run(produce_all())

    async def produce(self, url: str) -> None:
        async with connect([url]) as client:
            while not self.stopping.is_set() and self.accepted < self.limit:
                try:
                    results = await client.queue("jobs").send_many(self.batch, check=False)
                    errors = [result.error for result in results if result.error is not None]
                except DssError as error:
                    errors = [error] * len(self.batch)
                self.accepted += len(self.batch) - len(errors)
                self.errors.update(error.code for error in errors)
                if errors:
                    if errors[0].code == "queue_full":
                        self.refusal = errors[0]
                    await asyncio.sleep(0.1)


@contextlib.contextmanager
def producing(size: int, options: dict, limit: float = math.inf) -> Iterator[Producers]:
    producers = Producers(size, options, limit)
    producers.start()
    try:
        yield producers
    finally:
        producers.stopping.set()
        producers.join()


def assert_no_node_died(stack: Stack, after: str) -> None:
    for name in QUEUES:
        container = stack.container(name)
        assert container["HostConfig"]["Memory"] == 512 * MIB
        state = (container["RestartCount"], container["State"]["OOMKilled"])
        assert state == (0, False), f"{name} died {after}\n{stack.logs()}"
    peaks = [peak_mib(stack, name) for name in QUEUES]
    report_progress(f"{after}: no node died; the peaks of their resident memory are {peaks} MiB")


def peak_mib(stack: Stack, name: str) -> int:
    """Return the node's largest resident size, which includes mapped files."""
    # The node is a child of process 1, and the container's largest process.
    peaks = stack.run_checked("exec", "-T", name, "sh", "-c", "grep -hs VmHWM /proc/*/status; true")
    return max(int(line.split()[1]) for line in peaks.splitlines()) // 1_024


def produce_until(producers: Producers, description: str, is_done: Callable[[], object]) -> None:
    """Wait for as long as the nodes keep accepting messages, however slow the machine is."""
    while not is_done():
        goal = producers.accepted + PROGRESS_MESSAGES
        wait_until(
            f"{description}, or {goal} are accepted (errors so far: {dict(producers.errors)})",
            lambda goal=goal: is_done() or producers.accepted >= goal,
            300,
        )


def fill(producers: Producers) -> None:
    refused = producers.errors["queue_full"] + 5 * PRODUCERS * len(producers.batch)
    produce_until(
        producers, "messages are refused", lambda: producers.errors["queue_full"] > refused
    )


def post(url: str, body: dict, **options: float) -> dict:
    """Make a request that must succeed. It is retried only while a leader changes."""

    def attempt():
        response = http("POST", url, body, **options)
        return response if response.status not in (503, 504) else None

    response = wait_until(f"a leader for {url}", attempt)
    assert response.status < 300, response.body.decode()
    return response.json


def receive_and_ack(url: str) -> int:
    """Receive and ack as many messages as one HTTP request allows, and return their number."""
    response = post(f"{url}/v1/queues/jobs/receive", {"max": 1_000, "wait_ms": 10_000})
    receipts = [message["receipt"] for message in response["messages"]]
    if receipts:
        post(f"{url}/v1/queues/jobs/ack", {"receipts": receipts})
    return len(receipts)


def consume(consumers: int) -> int:
    with ThreadPoolExecutor(consumers) as pool:
        return sum(pool.map(receive_and_ack, (URLS[at % 3] for at in range(consumers))))


def stats() -> dict:
    with sync.connect(URLS) as client:
        return client.queue("jobs").stats()


def send(count: int, size: int) -> int:
    """Send at least `count` messages, none of which may be refused. Return their number."""
    with producing(size, {}, count) as producers:
        produce_until(
            producers,
            "all messages are sent",
            lambda: producers.refusal or not producers.is_alive(),
        )
    assert producers.refusal is None, producers.refusal
    return producers.accepted


async def drain(size: int) -> int:
    """Receive and ack all messages, and return their number."""

    async def consume_all(queue) -> int:
        # Just after a crash, a receive can be empty while the partitions elect their leaders.
        count = empty = 0
        while empty < 30:
            if messages := await queue.receive(1_000, wait=2):
                assert {message.data for message in messages} == {b"x" * size}
                await queue.ack(*messages)
                count, empty = count + len(messages), 0
            elif (left := await queue.stats())["ready"] + left["leased"]:
                empty += 1
            else:
                break
        return count

    async with connect(URLS) as client:
        return sum(await asyncio.gather(*(consume_all(client.queue("jobs")) for _ in range(3))))


def back_up(folder: Path) -> Path:
    # The stack runs without its cache nodes.
    done = dss("backup", "--to", str(folder), "--no-require-complete", timeout=600)
    assert done.returncode == 0, done.stderr
    [backup] = folder.iterdir()
    return backup


def restore(stack: Stack, backup: Path) -> None:
    stack.down(volumes=True)
    assert run_command("chmod", "-R", "a+rX", str(backup)).returncode == 0
    for node in LOCKS + QUEUES:
        stack.run_checked(
            "run", "--rm", "-v", f"{backup}:/backup:ro", "--entrypoint", "dss", node,
            "restore", "--from", "/backup", "--node", "--no-require-complete",
        )  # fmt: skip
    stack.up()


@pytest.mark.parametrize(
    ("size", "count"),
    [
        pytest.param(100_000, 6_000, id="100KB", marks=pytest.mark.smoke),
        pytest.param(1_024, 3_000_000, id="1KB"),
    ],
)
def test_backlog_larger_than_memory__survives_a_crash_and_a_restore(stack, tmp_path, size, count):
    with sync.connect(URLS) as client:
        client.queue("jobs").create()
    sent = send(count // 2, size)
    stack.run_checked("kill", "queue-3")  # It falls so far behind that it must fetch payloads.
    sent += send(count // 2, size)
    stack.up()
    backup = back_up(tmp_path / "backups")
    assert_no_node_died(stack, f"with {sent} messages of {size} bytes, after the backup")

    stack.run_checked("kill", *QUEUES)
    stack.up()
    held = stats()["ready"]
    assert held >= sent
    assert asyncio.run(drain(size)) == held, f"{stats()}\n{stack.logs()}"
    assert_no_node_died(stack, "after a crash of all queue nodes and the drain")

    restore(stack, backup)
    assert stats()["ready"] == held
    assert receive_and_ack(URLS[0]) > 0
    assert_no_node_died(stack, "after the restore")


@pytest.mark.parametrize(
    "options",
    [pytest.param({}, id="plain"), pytest.param({"key": "one", "ttl": 86_400}, id="key-and-ttl")],
)
def test_full_cluster__refuses_sends_and_everything_else_works(stack, tmp_path, options):
    size = 100
    with sync.connect(URLS) as client:
        client.queue("jobs").create()
        client.queue("other").create()
    with producing(size, options) as producers:
        fill(producers)
        assert_no_node_died(stack, f"full at {producers.accepted} messages of {size} bytes")
        documented = 216 * MIB * 16 / 17 / (60 + 24 * len(options))  # reference/memory.md
        assert producers.accepted > 0.85 * documented, "far less fits than the docs say"
        assert "'jobs'" in producers.refusal.message
        assert "dss queue purge jobs" in producers.refusal.message

        for url in URLS:
            for key in ("one customer", *map(str, range(32))):
                post(f"{url}/v1/queues/other/messages", {"body": 1, "key": key})

        # The killed node falls so far behind that it must install snapshots while its own state is
        # full.
        stack.run_checked("kill", "queue-3")
        wait_until("the others serve", lambda: http("GET", f"{URLS[0]}/readyz").status == 200)
        goal = producers.accepted // 20
        consumed = 0
        while consumed < goal:
            consumed += sum(receive_and_ack(url) for url in URLS[:2])
        fill(producers)
        stack.up()
        assert consume(48) > 0
        fill(producers)
        assert_no_node_died(stack, "after a restart and 48 concurrent receives")
    report_progress(f"the producers' errors, in messages: {dict(producers.errors)}")

    before = stats()
    report_progress(f"the full queue holds {before['ready']} messages")
    held = before["ready"] + before["leased"]
    assert 0 <= held + before["acked"] - producers.accepted <= producers.errors["indeterminate"]
    backup = back_up(tmp_path / "backups")
    assert_no_node_died(stack, "after the backup")
    restore(stack, backup)
    assert stats()["ready"] == held
    assert receive_and_ack(URLS[0]) > 0
    post(f"{URLS[0]}/v1/queues/jobs/purge", {}, timeout_s=SWEEP_WAIT_MS / 1_000)
    assert stats()["ready"] == 0
    sent = send(3_000, 100_000)
    assert_no_node_died(stack, f"after the restore, a purge and {sent} large messages")
