"""Wait for the counters of a queue, as the SDK reports them."""

from dss.client import Queue
from helpers.waiting import until


async def counter(queue: Queue, name: str) -> int:
    return (await queue.stats())[name]


async def counts(queue: Queue, **expected: int) -> None:
    """Wait until the queue's counters have the expected values."""

    async def reached() -> bool:
        return expected.items() <= (await queue.stats()).items()

    await until(reached)
