"""mypy does not check bench/, so these tests catch renames that break its imports."""

import importlib
import pkgutil
import sys

import pytest

import bench

PEER_CLIENTS = {
    "bench.etcd": "grpc",
    "bench.queue_nats": "nats",
    "bench.queue_rabbitmq": "aio_pika",
}
"""The modules that need a package of the `bench` extra. All others must import without it."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")


@pytest.mark.parametrize("name", [m.name for m in pkgutil.iter_modules(bench.__path__, "bench.")])
def test_bench_module__imports(name: str) -> None:
    if name in PEER_CLIENTS:
        pytest.importorskip(PEER_CLIENTS[name])
    importlib.import_module(name)
