"""The process of a test cluster: `python -m dss.testing.nodes DIRECTORY PARENT_PID`.

A lock node, a queue node and a cache node share one event loop, because importing the code is most
of a node's startup time. Once all are ready, the process prints their URLs in one line. It exits
when a node fails, or when the parent process has ended.

For each line on its standard input, the process empties all queues, and then prints that line.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import socket
import sys
import threading
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import uvloop

from dss.base.errors import RemoteError
from dss.config.config import load_node_config
from dss.config.variables import PEER_LISTS, QUEUE_MIB
from dss.core.queues.commands import Drop
from dss.deploy.render_local import HOST
from dss.node import SWITCH_INTERVAL_S, Node
from dss.observe import logs
from dss.services.queues.replicas.reconcile import configure
from dss.services.queues.service import QueueService

_SETTINGS: Final = {
    "CLUSTER_ID": "test",
    "REPLICATION_FACTOR": "1",
    # With one partition, all messages would arrive in an order that production does not guarantee.
    "PARTITIONS": "4",
    "QUEUE_MEMORY_MIB": str(QUEUE_MIB),
}
_READY_POLL_S: Final = 0.01
_PARENT_POLL_S: Final = 0.2


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in sockets]


def _create_nodes(directory: Path) -> list[Node]:
    """Configure one node of each role. The process's environment variables have no effect."""
    ports = iter(_free_ports(2 * len(PEER_LISTS)))
    shared = _SETTINGS | {"CLUSTER_SECRET": secrets.token_hex(32), "BIND_HOST": HOST}
    for name, role in PEER_LISTS.items():
        peer = {"id": f"{role}-1", "host": HOST, "port": next(ports), "peer_port": next(ports)}
        shared[name] = json.dumps([peer])
    nodes = []
    for role in PEER_LISTS.values():
        own = {"NODE_ID": f"{role}-1", "NODE_ROLE": role, "DATA_DIR": str(directory / role)}
        if role == "cache":
            own["MEMORY_URL"] = (directory / "memory.db").as_uri().replace("file:", "sqlite:", 1)
        nodes.append(Node(load_node_config(shared | own)))
    return nodes


async def _empty_queues(service: QueueService) -> None:
    """Discard the state of all queues, but keep their definitions.

    The HTTP API cannot do this. A purge leaves leases, dedup ids and counters, and deleting a queue
    ends its consumers with NotFound.
    """
    for entry in await service.list_queues():
        # Commands that are submitted together share a log entry, so no request sees the gap.
        submitted = [
            service.partitions.submit(partition, command)
            for partition in range(service.partitions.count)
            for command in (Drop(entry.name, entry.incarnation), configure(entry))
        ]
        for status, body in await asyncio.gather(*submitted):
            if status >= 400:
                raise RemoteError(status, body)


async def _serve_resets(nodes: list[Node]) -> None:
    (service,) = [one for node in nodes for one in node._services if isinstance(one, QueueService)]
    while line := await asyncio.to_thread(sys.stdin.readline):
        await _empty_queues(service)
        print(line, end="", flush=True)
    await asyncio.Event().wait()  # the parent has died, and `_exit_with` must delete the data


async def _serve(directory: Path) -> None:
    """Run the nodes until one of them stops."""
    nodes = _create_nodes(directory)
    running: list[asyncio.Task[object]] = [asyncio.create_task(node.run()) for node in nodes]
    ended: set[asyncio.Task[object]] = set()
    while not ended and not all(node.has_all_features() for node in nodes):
        ended, _ = await asyncio.wait(running, timeout=_READY_POLL_S)
    if not ended:
        print(",".join(f"http://{HOST}:{node.config.me.port}" for node in nodes), flush=True)
        running.append(asyncio.create_task(_serve_resets(nodes)))
    ended, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
    print(f"a node has stopped: {ended.pop()}", file=sys.stderr, flush=True)
    os._exit(1)  # the data is disposable, so the other nodes need no graceful shutdown


def _exit_with(parent: int, directory: Path) -> None:
    """Exit once the parent process has ended, even if it was killed and could not clean up."""
    while os.getppid() == parent:
        time.sleep(_PARENT_POLL_S)
    shutil.rmtree(directory, ignore_errors=True)
    os._exit(0)


def main(directory: Path, parent: int) -> None:
    threading.Thread(target=_exit_with, args=(parent, directory), daemon=True).start()
    logs.configure("info", "text", node_id="test")
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    uvloop.run(_serve(directory))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
