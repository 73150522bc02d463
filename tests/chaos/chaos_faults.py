"""The ways to break the system. Each is a context manager that removes its fault on exit."""

import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from chaos_lab import Lab

from helpers.processes.fault_proxy import DROP, PASS

Injector = Callable[[Lab, list[str]], AbstractContextManager[None]]

VOLUME_SYNC_MS = 8
"""The sync time of a network volume, at which a node syncs in a thread instead of its loop."""
VOLUME_WARM_UP_S = 3


@contextmanager
def nothing(lab: Lab, nodes: list[str]) -> Iterator[None]:
    yield


@contextmanager
def busy_cores(lab: Lab, nodes: list[str]) -> Iterator[None]:
    spin = [sys.executable, "-c", "while True: pass"]
    with lab.program("busy-1", spin), lab.program("busy-2", spin):
        yield


@contextmanager
def kill(lab: Lab, nodes: list[str]) -> Iterator[None]:
    lab.kept_down.update(nodes)
    lab.send(nodes, signal.SIGKILL)
    yield
    lab.kept_down.clear()


@contextmanager
def pause(lab: Lab, nodes: list[str]) -> Iterator[None]:
    lab.send(nodes, signal.SIGSTOP)
    yield
    lab.send(nodes, signal.SIGCONT)


def host(**faults: Any) -> Injector:
    """Return an injector of disk or clock faults. If no node is singled out, all nodes get them."""

    @contextmanager
    def inject(lab: Lab, nodes: list[str]) -> Iterator[None]:
        hosts = [lab.host(name) for name in nodes or lab.all_names()]
        for each in hosts:
            each.set(**faults)
        yield
        for each in hosts:
            each.set()

    return inject


@contextmanager
def network_volumes(lab: Lab, nodes: list[str]) -> Iterator[None]:
    with host(sync_delay_ms=VOLUME_SYNC_MS)(lab, nodes):
        time.sleep(VOLUME_WARM_UP_S)
        yield


@contextmanager
def drop_packets(lab: Lab, nodes: list[str]) -> Iterator[None]:
    """Cut nodes off from their peers and Redis. Unlike paused nodes, they still get clients."""
    links = [(node, other) for node in nodes for other in (*lab.all_names(), "redis")]
    links += [(other, node) for node, other in links]
    lab.proxy.change(links, DROP)
    yield
    lab.proxy.change(links, PASS)


@contextmanager
def remove_token_file(lab: Lab, nodes: list[str]) -> Iterator[None]:
    (file,) = map(lab.token_file, nodes)
    moved = file.rename(file.with_suffix(".moved"))
    yield
    moved.rename(file)


@contextmanager
def rolling_restart(lab: Lab, nodes: list[str]) -> Iterator[None]:
    for name in nodes:
        lab.restart(name)
        lab.wait_ready()
    yield


@contextmanager
def stop_redis(lab: Lab, nodes: list[str]) -> Iterator[None]:
    lab.redis.close()
    yield
    lab.start_redis()
