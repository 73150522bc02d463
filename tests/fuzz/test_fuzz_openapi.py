"""Every response of every node conforms to its `/openapi.json`.

`make test-slow` runs a small sample, and `make fuzz` runs FUZZ_CASES (20,000) requests.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import requests
from fuzzing import Fuzzer

from helpers.processes.dss_up import Cluster
from helpers.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    # Hypothesis cannot find the owner of its generator, because conftest.py has frozen the heap.
    pytest.mark.filterwarnings("ignore:It looks like `register_random` was passed an object"),
]

SAMPLE = 200
"""Cases for each role with `make test-slow`."""
# Each role's share of the cases is proportional to its number of operations.
SHARES = {"lock": 0.4, "queue": 0.33, "cache": 0.27}


def running_cluster(path: Path, counts: tuple[int, int, int]) -> Iterator[Cluster]:
    made = Cluster(path / "data", counts=counts)
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.fixture(scope="module")
def small(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from running_cluster(tmp_path_factory.mktemp("small"), (1, 1, 1))


@pytest.fixture(scope="module")
def large(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from running_cluster(tmp_path_factory.mktemp("large"), (3, 3, 2))


def assert_no_failures(cluster: Cluster, role: str, fuzzer: Fuzzer) -> None:
    print(f"\n{role}: {fuzzer.report()}")
    assert not fuzzer.failures, "\n".join([*fuzzer.failures.values(), cluster.report()])
    wait_until("every node is ready afterwards", cluster.all_ready, 60)


@pytest.mark.smoke(first_only=True)
@pytest.mark.processes
@pytest.mark.parametrize("role", SHARES)
def test_small_sample__all_responses_conform(small: Cluster, role: str) -> None:
    fuzzer = Fuzzer(small.urls(role))
    fuzzer.run(SAMPLE)
    assert_no_failures(small, role, fuzzer)


@pytest.mark.fuzz
@pytest.mark.parametrize("role", SHARES)
def test_full_run__all_responses_conform(large: Cluster, role: str) -> None:
    number = int(os.environ.get("FUZZ_SEED", "1"))
    fuzzer = Fuzzer(large.urls(role), number)
    fuzzer.run(round(int(os.environ.get("FUZZ_CASES", "20000")) * SHARES[role]) + 1)
    assert_no_failures(large, role, fuzzer)


@pytest.mark.processes
@pytest.mark.parametrize("role", SHARES)
def test_document__is_the_same_on_every_node_and_names_the_roles_that_serve_each_path(
    small: Cluster, role: str
) -> None:
    url = small.urls(role)[0]
    api = requests.get(f"{url}/openapi.json", timeout=30).json()
    assert api == requests.get(f"{small.url('lock-1')}/openapi.json", timeout=30).json()
    for path, methods in api["paths"].items():
        # No route has the method OPTIONS, so a node lists the methods that it serves instead.
        response = requests.options(url + re.sub(r"{\w+}", "1", path), timeout=30)
        served = set(response.headers.get("Allow", "").lower().replace(",", "").split())
        # Other nodes have the membership routes only to respond with 421.
        if role == "lock" or not path.startswith("/v1/raft/members"):
            assert served == {name for name, each in methods.items() if role in each["x-roles"]}
