"""The outbox's rule, while senders and relays are killed at each of their steps.

Each task is sent in the same transaction or savepoint as an order. So the queue must get exactly
one message for each order that the database has, and in the order in which its sender has sent
them.
"""

import random
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from uuid import uuid4

import pytest
from outbox_crashes import RELAY_STEPS, SENDER_STEPS
from outbox_lab import create_tables, query

from dss.client import sync
from helpers.processes.dss_up import environment
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow
PROGRAM = Path(__file__).with_name("outbox_crashes.py")


@pytest.mark.parametrize(
    ("api", "driver"),
    [
        ("sqlalchemy", "postgresql+asyncpg"), ("sqlalchemy", "postgresql+psycopg"),
        ("sqlalchemy", "mysql+pymysql"), ("sqlalchemy", "mysql+aiomysql"),
        ("sqlalchemy", "sqlite+pysqlite"), ("sqlalchemy", "sqlite+aiosqlite"),
        ("django", "postgresql"), ("django", "mysql"), ("django", "sqlite"),
    ],
)  # fmt: skip
def test_kills__lose_nothing_and_send_nothing_twice_or_uncommitted(
    cluster, new_database, api, driver
):
    url, name, rng = new_database(driver), f"crashes-{uuid4().hex}", random.Random(api + driver)
    create_tables(url)
    env = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}

    def start(role, step, count):
        arguments = [role, api, url, name, uuid4().hex[:8], step, str(count)]
        process = subprocess.Popen([sys.executable, PROGRAM, *arguments], env=env)
        stack.callback(process.wait)
        stack.callback(process.kill)
        return process

    def crash_at_each_step(role, steps, counts):
        for step, count in zip(steps, counts, strict=True):
            process = start(role, step, count)
            # The relays' orders must not run out before they have reached their step.
            while role == "relay" and process.poll() is None:
                assert start("sender", "after commit", 5).wait(120) == -signal.SIGKILL
            assert process.wait(120) == -signal.SIGKILL

    def is_relayed():
        return not query(url, "SELECT seq FROM dss_outbox WHERE state = 'pending'")

    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        lanes = [
            pool.submit(crash_at_each_step, role, part, [rng.randint(low, high) for _ in part])
            for role, steps, low, high in (
                ("sender", SENDER_STEPS, 15, 30), ("relay", RELAY_STEPS, 2, 6),
            )
            for part in (steps[:3], steps[3:])
        ]  # fmt: skip
        for lane in lanes:
            lane.result()
        start("relay", "never", 1)
        wait_until("all rows are relayed", is_relayed, 120)

    with sync.connect(cluster.endpoints()) as client:
        queue = client.queue(name)
        delivered = [message.body["args"][0] for message in queue.consume(idle=0)]
        duplicates = queue.stats()["duplicates"]
    committed = sorted(row.id for row in query(url, "SELECT id FROM orders"))
    by_sender = sorted(delivered, key=lambda order: order.partition("/")[0])  # a stable sort
    assert by_sender == committed
    assert duplicates, "no row was sent again, so the test has shown nothing"
    assert len(list(groupby(order.partition("/")[0] for order in delivered))) > len(SENDER_STEPS)
