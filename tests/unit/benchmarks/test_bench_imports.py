"""mypy does not check benchmarks/, so these tests catch renames that break its imports."""

import importlib
import pkgutil
import subprocess
import sys

import pytest

import benchmarks
from benchmarks import cli

OPTIONAL_PACKAGES = {
    "benchmarks.console": "playwright",
    "benchmarks.etcd": "grpc",
    "benchmarks.load.plots": "matplotlib",
    "benchmarks.queue_nats": "nats",
    "benchmarks.queue_rabbitmq": "aio_pika",
    "benchmarks.taskiq_app": "taskiq_redis",
}
"""The modules that need a package of an extra. All others must import without the extras."""

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")


MODULES = {module.name for module in pkgutil.walk_packages(benchmarks.__path__, "benchmarks.")}


# Importing Locust would make gevent patch this process.
@pytest.mark.parametrize("name", sorted(MODULES - {"benchmarks.load_test_scenarios"}))
def test_bench_module__imports(name: str) -> None:
    if name in OPTIONAL_PACKAGES:
        pytest.importorskip(OPTIONAL_PACKAGES[name])
    importlib.import_module(name)


@pytest.mark.parametrize("words", ["--only a,c", "--rounds 0", "--seconds nan"])
def test_shared_options__have_defaults_and_refuse_bad_values(words, capsys):
    parser = cli.new_parser("benchmarks", "", seconds=2.0, rounds=3)
    cli.add_choices(parser, "--only", ["a", "b"], "parts")
    assert vars(parser.parse_args([])) == {"seconds": 2.0, "rounds": 3, "only": ["a", "b"]}
    assert parser.parse_args(["--only", "b, a"]).only == ["b", "a"]
    with pytest.raises(SystemExit):
        parser.parse_args(words.split())
    assert f"argument {words.split()[0]}:" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.smoke
def test_locustfile__offers_the_scenarios_of_loadtest(tmp_path):
    path = f"{benchmarks.__path__[0]}/load_test_scenarios.py"
    command = [sys.executable, "-m", "locust", "-f", path, "--list"]
    listed = subprocess.check_output(command, cwd=tmp_path, text=True).split()
    assert {"LockUser", "QueueUser", "CacheUser"} <= set(listed)
