"""Record a history of cache operations during a fault, and check that it is linearizable.

A later write or a cache node's copy would hide a write that the store has lost. So the clients
use each key only briefly, and its history ends with a read from both Redis servers themselves.
"""

import math
import random
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from simulation.linearize import Operation, is_linearizable
from tools.cluster.http import request

MISSING = ""
KEY_S = 0.1
"""The clients move on to a new key at this interval."""
KEY_AGES = {"PUT": (0,), "DELETE": (1, 10), "GET": (0, 1, 10, 50)}
"""How many intervals old a request's key may be. A lost delete shows only if the value is older."""
INTERVAL_S = 0.05
TIMEOUT_S = 10
CLIENTS_PER_NODE = 2


class _Register:
    def initial(self) -> str:
        return MISSING

    def step(self, state: str, what: tuple[str, str]) -> str | None:
        kind, value = what
        return value if kind in ("PUT", "DELETE") or value == state else None


def is_key_linearizable(operations: list[Operation]) -> bool:
    """Check one key's history.

    A write with an unknown outcome is left out if nothing has read its value. That cannot change
    the result, and each such write would double the search.
    """
    seen = {one.what[1] for one in operations if not one.optional}
    return is_linearizable(_Register(), [one for one in operations if one.what[1] in seen])


class History:
    """The operations on each key. The clients use HTTP, so that nothing is retried."""

    def __init__(self) -> None:
        self.operations: dict[str, list[Operation]] = defaultdict(list)
        self._prefix = f"history-{secrets.token_hex(4)}"

    @contextmanager
    def record(self, urls: list[str]) -> Iterator[None]:
        stop = threading.Event()

        def run_client(url: str) -> None:
            while not stop.wait(INTERVAL_S):
                method = random.choice(("PUT", "PUT", "PUT", "DELETE", "GET", "GET"))
                number = int(time.monotonic() / KEY_S) - random.choice(KEY_AGES[method])
                self.send(url, method, f"{self._prefix}-{number}")

        with ThreadPoolExecutor(CLIENTS_PER_NODE * len(urls)) as pool:
            clients = [pool.submit(run_client, url) for url in CLIENTS_PER_NODE * urls]
            try:
                yield
            finally:
                stop.set()
        for client in clients:
            client.result()

    def send(self, url: str, method: str, key: str) -> None:
        value = secrets.token_hex(4) if method == "PUT" else MISSING
        called_s = time.monotonic()
        reply = request(
            method, f"{url}/v1/cache/{key}", raw=value.encode() or None,
            headers={"Authorization": "Bearer client"}, timeout=TIMEOUT_S,
        )  # fmt: skip
        if reply.status in (200, 201, 204, 404):
            if method == "GET" and reply.status == 200:
                value = reply.body.decode()
            self.operations[key].append(Operation(called_s, time.monotonic(), (method, value)))
        elif method != "GET" and reply.status != 503 and not _was_refused(reply.status, reply.body):
            self.operations[key].append(Operation(called_s, math.inf, (method, value)))

    def violations(self, servers: Mapping[str, Callable[[str], str | None]]) -> list[str]:
        """Read every key with each server's function, and describe the impossible histories."""
        found = []
        for key, operations in self.operations.items():
            now_s = time.monotonic()
            final = [
                Operation(now_s, now_s, (n, read(key) or MISSING)) for n, read in servers.items()
            ]
            if not is_key_linearizable(operations + final):
                found.append(f"{key} is not linearizable: {operations + final}")
        done = {
            one.what[0] for some in self.operations.values() for one in some if not one.optional
        }
        return found + [f"the history has no successful {name}" for name in KEY_AGES.keys() - done]


def _was_refused(status: int, body: object) -> bool:
    return status == 0 and "Connection refused" in str(body)
