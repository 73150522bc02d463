"""The process of a test cluster: `python -m dss.testing.nodes DIRECTORY PARENT_PID`.

The process runs the nodes as `dss serve` does. Once all are ready, it prints their URLs in one
line. It exits when a node fails, or when the parent process has ended.

For each line on its standard input, the process empties all queues, and then prints that line.
"""

import asyncio
import os
import secrets
import shutil
import sys
import threading
import time
from pathlib import Path
from typing import Final

import uvloop

from dss.base.errors import RemoteError
from dss.deploy.render_local import HOST
from dss.local.single_process import Settings, SingleProcess
from dss.server.api.http_server.shared_port import NODE_PREFIX
from dss.server.core.queues.commands import Drop
from dss.server.node.node import Node
from dss.server.node.process import prepare_process
from dss.server.node.queue_role import QueueRole
from dss.server.services.queues.replicas.reconcile import configure
from dss.server.services.queues.service import QueueService

_VARIABLES: Final = {
    "CLUSTER_ID": "test",
    # With one partition, all messages would arrive in an order that production does not guarantee.
    "PARTITIONS": "4",
}
"""The settings of the nodes. The process's environment variables have no effect."""
_MEMORY_LIMIT_MIB: Final = 1_024
"""With this limit, the queues hold at least as many messages as those of `dss up`."""
_PARENT_POLL_S: Final = 0.2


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
            for command in (Drop(entry.name, entry.incarnation), configure(entry, drops=None))
        ]
        for status, body in await asyncio.gather(*submitted):
            if status >= 400:
                raise RemoteError(status, body)


async def _serve_resets(nodes: list[Node]) -> None:
    (service,) = [node.role.queues for node in nodes if isinstance(node.role, QueueRole)]
    while line := await asyncio.to_thread(sys.stdin.readline):
        await _empty_queues(service)
        print(line, end="", flush=True)
    await asyncio.Event().wait()  # the parent has died, and `_exit_with` must delete the data


async def _serve(directory: Path) -> None:
    """Run the nodes until one of them stops."""
    settings = Settings(
        data_dir=directory,
        secret=secrets.token_hex(32),
        environ=_VARIABLES,
        memory_limit_mib=_MEMORY_LIMIT_MIB,
    )
    server = SingleProcess(settings)
    prepare_process(server.config, "test", has_queues=True)
    ready: asyncio.Future[int] = asyncio.Future()
    running = asyncio.create_task(server.run(ready.set_result))
    await asyncio.wait([running, ready], return_when=asyncio.FIRST_COMPLETED)
    tasks: list[asyncio.Task[object]] = [running]
    if ready.done():
        base = f"http://{HOST}:{ready.result()}{NODE_PREFIX}"
        print(",".join(base + node.config.node_id for node in server.nodes), flush=True)
        tasks.append(asyncio.create_task(_serve_resets(server.nodes)))
    ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    print(f"a node has stopped: {ended.pop()}", file=sys.stderr, flush=True)
    os._exit(1)  # A normal exit would wait for the thread that reads standard input.


def _exit_with(parent: int, directory: Path) -> None:
    """Exit once the parent process has ended, even if it was killed and could not clean up."""
    while os.getppid() == parent:
        time.sleep(_PARENT_POLL_S)
    shutil.rmtree(directory, ignore_errors=True)
    os._exit(0)


def main(directory: Path, parent: int) -> None:
    threading.Thread(target=_exit_with, args=(parent, directory), daemon=True).start()
    uvloop.run(_serve(directory))


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
