"""The cache on real nodes: the MESI states of a line as both nodes see it."""

import json
import os
import signal
from typing import Any

import pytest

from helpers.processes.dss_up import Cluster, dss, request
from helpers.waiting import wait_until


def put(url: str, key: str, value: bytes) -> None:
    reply = request("PUT", f"{url}/v1/cache/{key}", raw=value)
    assert reply.status < 300, reply


def get(url: str, key: str) -> bytes:
    reply = request("GET", f"{url}/v1/cache/{key}")
    assert reply.status == 200, reply
    return bytes(reply.body)


def state(url: str, key: str) -> Any:
    reply = request("GET", f"{url}/v1/cache/{key}/line")
    assert reply.status == 200, reply
    return reply.body["state"]


def test_write__line_is_modified_on_the_writer_and_invalid_on_the_other_node(
    cluster: Cluster,
) -> None:
    one, two = cluster.urls("cache")
    put(one, "mesi-a", b"1")
    assert (state(one, "mesi-a"), state(two, "mesi-a")) == ("M", "I")
    assert get(two, "mesi-a") == b"1"
    assert (state(one, "mesi-a"), state(two, "mesi-a")) == ("S", "S")
    put(two, "mesi-a", b"2")
    assert (state(one, "mesi-a"), state(two, "mesi-a")) == ("I", "M")
    assert get(one, "mesi-a") == b"2"


def test_read_after_write_on_the_other_node__never_stale(cluster: Cluster) -> None:
    one, two = cluster.urls("cache")
    for number in range(100):
        writer, reader = (one, two) if number % 2 else (two, one)
        put(writer, "mesi-b", str(number).encode())
        assert get(reader, "mesi-b") == str(number).encode()


def test_deleted__gone_on_both(cluster: Cluster) -> None:
    one, two = cluster.urls("cache")
    put(one, "mesi-c", b"1")
    assert get(two, "mesi-c") == b"1"
    assert request("DELETE", f"{one}/v1/cache/mesi-c").status < 300
    assert request("GET", f"{two}/v1/cache/mesi-c").status == 404
    assert request("GET", f"{one}/v1/cache/mesi-c").status == 404


@pytest.mark.slow
@pytest.mark.smoke
def test_command_with_more_keys_than_a_batch__all_are_written_and_read(cluster: Cluster) -> None:
    one = cluster.url("cache-1")
    values = {f"many-{n}": f"ü {n}" for n in range(1_001)}
    words = [word for pair in values.items() for word in pair]
    done = dss("cache", "set-many", *words, "--ttl", "600", "--tag", "many", "--endpoints", one)
    assert done.stdout == "1001 written\n", done
    assert "dss-ttl-ms" in request("GET", f"{one}/v1/cache/many-0").headers
    done = dss("cache", "get-many", "many-none", *values, "--json", "--endpoints", one)
    assert {item["key"]: item["value"] for item in json.loads(done.stdout)["items"]} == values
    request("POST", f"{one}/v1/cache:forget", {"tags": ["many"]})
    put(one, "many-bytes", b"\xff")
    done = dss("cache", "get-many", "many-0", "many-bytes", "--endpoints", one)
    assert done.stdout.splitlines()[1:] == ["many-bytes  (binary: use --json)"]


@pytest.mark.slow
@pytest.mark.smoke
def test_unresponsive_home__its_keys_fail_over(cluster: Cluster) -> None:
    one = cluster.url("cache-1")
    key = next(
        key
        for key in (f"mesi-home-{n}" for n in range(100))
        if request("GET", f"{one}/v1/cache/{key}/line").body["home"] == "cache-2"
    )
    stopped = cluster.pid("cache-2")
    os.kill(stopped, signal.SIGSTOP)
    try:
        for _ in range(2):
            reply = request("GET", f"{one}/v1/cache/{key}")
            assert (reply.status, reply.body["code"]) == (404, "not_found"), reply
    finally:
        os.kill(stopped, signal.SIGCONT)
    served = wait_until(
        "a response", lambda: request("GET", f"{one}/v1/cache/{key}").status == 404, 30
    )
    assert served
