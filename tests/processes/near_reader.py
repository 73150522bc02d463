"""A process that reads through a near cache and checks that no value is stale.

    python near_reader.py URL BOARD KEYS SECONDS

BOARD is a memory-mapped file in which the writer records the last number that it successfully
stored under each key. Every read must return that number or a higher one. The process exits with
code 1 at the first stale value. Otherwise, it prints how many reads and near cache hits it had.
"""

from __future__ import annotations

import asyncio
import mmap
import sys
import time

from dss.base.errors import DssError
from dss.client import connect


def board_of(path: str) -> memoryview:
    with open(path, "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


async def main(url: str, board_path: str, keys: int, seconds: float) -> int:
    board = board_of(board_path)
    reads = hits = 0
    ends_s = time.monotonic() + seconds
    async with connect(url.split(","), near_cache="1 MB") as client:
        near = client.cache.near
        assert near is not None
        print("reads", flush=True)
        while time.monotonic() < ends_s:
            for key in range(keys):
                acknowledged = board[key]
                hits += near.find(f"near-{key}") is not None
                try:
                    value = await client.cache.get(f"near-{key}", 0)
                except DssError:
                    continue
                reads += 1
                if value < acknowledged:
                    print(f"near-{key}: read {value} after {acknowledged} was acknowledged")
                    return 1
            await asyncio.sleep(0)
    print(reads, hits)
    return 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))))
