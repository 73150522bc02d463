"""A process that reads through a near cache and checks that no value is stale.

    python near_reader.py URL BOARD KEYS

BOARD is a memory-mapped file in which the writer records the last number that it successfully
stored under each key. Every read must return that number or a higher one. The process exits with
code 1 at the first stale value. It counts its near cache hits in the slot after the last key.
"""

import asyncio
import mmap
import sys

from dss.base.errors import DssError
from dss.client import connect


def board_of(path: str) -> memoryview:
    with open(path, "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")


async def main(url: str, board_path: str, keys: int) -> int:
    board = board_of(board_path)
    async with connect(url.split(","), near_cache="1 MB") as client:
        near = client.cache.near
        assert near is not None
        print("reads", flush=True)
        while True:
            for key in range(keys):
                acknowledged = board[key]
                board[keys] += near.find(f"near-{key}") is not None
                try:
                    value = await client.cache.get(f"near-{key}", 0)
                except DssError:
                    continue
                if value < acknowledged:
                    print(f"near-{key}: read {value} after {acknowledged} was acknowledged")
                    return 1
            await asyncio.sleep(0)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3]))))
