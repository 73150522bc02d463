"""Free TCP ports of 127.0.0.1 for servers that a test starts, stops and starts again.

A port that is free now could be taken by a parallel test while its server is down. So each test
process reserves a block of ports and allocates only from that block. All blocks lie below the
ephemeral range, from which the kernel picks the local port of a connection.
"""

import atexit
import itertools
import random
import socket
from functools import cache
from typing import Final

from dss.local.port_owners import first_taken

BLOCK_SIZE: Final = 500
PEER_OFFSET: Final = 1_000
"""The distance from a cluster's client ports to its peer ports.

Each test process therefore reserves two port ranges that are this far apart.
"""
BLOCKS: Final = [first + n for first in range(12_000, 32_000, 2_000) for n in (0, BLOCK_SIZE)]
BLOCKS.remove(26_000)  # Beside the tests, .ci/run checks released data on this block's peer ports.
CLUSTER_SIZE: Final = 50
CLUSTERS: Final = 7
"""How many clusters fit in a test process's port range. `free_port` uses the remaining ports."""

_clusters = itertools.cycle(range(0, CLUSTERS * CLUSTER_SIZE, CLUSTER_SIZE))
_SINGLES: Final = [
    half + n for half in (0, PEER_OFFSET) for n in range(CLUSTERS * CLUSTER_SIZE, BLOCK_SIZE)
]
_singles = itertools.cycle(_SINGLES)


@cache
def _block() -> int:
    """Reserve a block of ports for this process, by keeping its first port bound until exit."""
    guard = socket.socket()
    atexit.register(guard.close)
    for first in random.SystemRandom().sample(BLOCKS, len(BLOCKS)):
        try:
            guard.bind(("127.0.0.1", first))
        except OSError:
            continue
        return first
    raise AssertionError(f"all {len(BLOCKS)} port blocks are reserved: run fewer tests in parallel")


def free_port() -> int:
    """Return a free port. Ports are used round-robin, so one test does not get a port twice."""
    for offset in itertools.islice(_singles, len(_SINGLES)):
        if first_taken("127.0.0.1", [_block() + offset]) is None:
            return _block() + offset
    raise AssertionError(f"no free port in the block at {_block()}")


def free_base_port() -> int:
    """Return a value for `dss up --base-port` whose client and peer ports are all free."""
    for offset in itertools.islice(_clusters, CLUSTERS):
        base = _block() + offset
        ports = [base + half + n for half in (0, PEER_OFFSET) for n in range(1, CLUSTER_SIZE)]
        if first_taken("127.0.0.1", ports) is None:
            return base
    raise AssertionError(f"no free port range for a cluster in the block at {_block()}")
