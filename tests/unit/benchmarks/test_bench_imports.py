"""mypy does not check benchmarks/, so these tests catch renames that break its imports."""

import importlib
import pkgutil
import sys

import pytest

import benchmarks

OPTIONAL_PACKAGES = {
    "benchmarks.console": "playwright",
    "benchmarks.etcd": "grpc",
    "benchmarks.queue_nats": "nats",
    "benchmarks.queue_rabbitmq": "aio_pika",
}
"""The modules that need a package of an extra. All others must import without the extras."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")


@pytest.mark.parametrize(
    "name", [m.name for m in pkgutil.iter_modules(benchmarks.__path__, "benchmarks.")]
)
def test_bench_module__imports(name: str) -> None:
    if name in OPTIONAL_PACKAGES:
        pytest.importorskip(OPTIONAL_PACKAGES[name])
    importlib.import_module(name)
