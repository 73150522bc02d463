"""Inspecting a cached value on real nodes leaves the cache as it was."""

import pytest

from helpers.processes.dss_up import Cluster, request

pytestmark = pytest.mark.processes


def test_peek__returns_the_value_on_any_node_and_changes_no_state(cluster: Cluster) -> None:
    urls = cluster.urls("cache")
    keys = [f"peek/{n}" for n in range(8)]  # Some have their home on each node.
    for key in keys:
        put = f"{urls[0]}/v1/cache:value?key={key}&tag=peeked&ttl_ms=600000"
        assert request("PUT", put, raw=b"v", headers={"Content-Type": "text/x"}).status == 201

    def state() -> list:
        counts = [request("GET", f"{url}/v1/node").body["counts"] for url in urls]
        lines = [request("GET", f"{urls[1]}/v1/cache:line?key={key}").body for key in keys]
        return [[(c["hits"], c["misses"]) for c in counts], [line["state"] for line in lines]]

    def peeks(key: str) -> list:
        return [request("GET", f"{url}/v1/cache:value?key={key}&peek=true") for url in urls]

    before = state()
    for reply in (reply for key in keys for reply in peeks(key)):
        assert (reply.status, reply.body, reply.headers["content-type"]) == (200, b"v", "text/x")
        assert 0 < int(reply.headers["dss-ttl-ms"]) <= 601_000
    assert [reply.status for reply in peeks("peek/missing")] == [404, 404]
    assert state() == before
    request("POST", f"{urls[0]}/v1/cache:forget", {"tags": ["peeked"]})
    assert [reply.status for reply in peeks(keys[0])] == [404, 404]
    assert request("GET", f"{urls[0]}/v1/cache:value?key=k&peek=1").status == 422
