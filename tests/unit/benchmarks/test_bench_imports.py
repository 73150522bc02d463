"""mypy does not check benchmarks/, so these tests catch renames that break its imports."""

import importlib
import pkgutil
import subprocess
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


MODULES = {module.name for module in pkgutil.iter_modules(benchmarks.__path__, "benchmarks.")}


# Importing Locust would make gevent patch this process.
@pytest.mark.parametrize("name", sorted(MODULES - {"benchmarks.load_test_scenarios"}))
def test_bench_module__imports(name: str) -> None:
    if name in OPTIONAL_PACKAGES:
        pytest.importorskip(OPTIONAL_PACKAGES[name])
    importlib.import_module(name)


def test_locustfile__offers_the_scenarios_of_loadtest(tmp_path):
    path = f"{benchmarks.__path__[0]}/load_test_scenarios.py"
    command = [sys.executable, "-m", "locust", "-f", path, "--list"]
    listed = subprocess.check_output(command, cwd=tmp_path, text=True).split()
    assert {"LockUser", "QueueUser", "CacheUser"} <= set(listed)
