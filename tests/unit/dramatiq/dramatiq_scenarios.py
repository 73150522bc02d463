"""Run a scenario with a `DssBroker` on three queue nodes."""

import asyncio
from collections.abc import Callable
from typing import Any

import dramatiq

from dss.client import DeadLetter, sync
from dss.dramatiq import DssBroker
from helpers.in_process.queue_servers import Setting, run_with_queue_servers


def with_broker(scenario: Callable[[DssBroker], None], **options: Any) -> None:
    """Run `scenario` with a new broker, in a separate thread because Dramatiq's API blocks."""

    def work(urls: list[str]) -> None:
        broker = DssBroker(sync.connect(urls), **options)
        broker.emit_after("process_boot")
        try:
            scenario(broker)
        finally:
            broker.close()
            broker.client.close()

    async def main(setting: Setting) -> None:
        await asyncio.to_thread(work, setting.urls)

    run_with_queue_servers(main)


def assert_stats(broker: DssBroker, **expected: int) -> None:
    found = broker.client.queue("default").stats()
    assert {name: found[name] for name in expected} == expected


def dead_letters(broker: DssBroker) -> list[DeadLetter]:
    return list(broker.client.queue("default").dead_letters())


class RunningWorker:
    """Runs a Dramatiq worker during a `with` block. On exit, it waits for the queue to drain."""

    def __init__(self, broker: DssBroker, threads: int = 8) -> None:
        self.broker = broker
        self.worker = dramatiq.Worker(broker, worker_threads=threads, worker_timeout=100)

    def __enter__(self) -> dramatiq.Worker:
        self.worker.start()
        return self.worker

    def __exit__(self, kind: Any, *error: object) -> None:
        if kind is None:
            self.broker.join("default", timeout=60_000)
            self.worker.join()
        self.worker.stop()
