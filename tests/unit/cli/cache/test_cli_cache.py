"""Cache failover in `dss status`, and batches and charsets in `dss cache`."""

import asyncio
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dss.cli.main import main
from helpers.fakes.http_node import Node, dss
from helpers.in_process.cache_cluster import cluster
from helpers.in_process.cache_http import http
from helpers.waiting import run


@pytest.mark.parametrize(
    ("stats", "third_is_up", "served_by", "expected"),
    [
        ({"stands_in_for": ["cache-2"]}, True, "cache-1", "cache-1 until it returns"),
        ({"homes": ["cache-1", "cache-2"]}, False, "", "no node: requests fail with 503"),
        ({}, False, "", "no node: requests fail with 503"),  # an older release
        ({}, True, None, "no node that is reachable from here"),
        ({"homes": ["cache-1"]}, False, None, ""),  # cache-2 is still being added
    ],
)
def test_status_with_a_cache_node_down__names_its_failover_home(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str],
    stats: dict[str, Any], third_is_up: bool, served_by: str | None, expected: str,
) -> None:  # fmt: skip
    unreachable = serve({"GET /v1/cluster": (404, {})})
    listed = [
        {"id": f"cache-{n}", "role": "cache", "url": unreachable.url, "up": up}
        for n, up in enumerate((True, False, third_is_up), 1)
    ]
    node = serve(
        {
            "GET /v1/cluster": (200, {"node_id": "cache-1", "nodes": listed}),
            "GET /readyz": (200, {}),
            "GET /v1/raft/status": (200, {"groups": []}),
            "GET /v1/cache:stats": (200, {"node": "cache-1", **stats}),
        }
    )
    assert dss(node, "status", "--json") == 1
    summary = json.loads(capsys.readouterr().out)
    assert [view["served_by"] for view in summary["nodes"][:2]] == ["cache-1", served_by]
    lines = [line for line in summary["problems"] if "keys of cache-2" in line]
    assert lines == ([f"the keys of cache-2 are served by {expected}"] if expected else [])

    del listed[1:], node.requests[:]
    dss(node, "status")
    assert "the cache is still available" in capsys.readouterr().out
    assert ("GET /v1/cache:stats", None) not in node.requests


def test_set_many__names_a_key_that_fails_or_has_no_value(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    full = {"ok": False, "key": "a", "code": "memory_full", "message": "it is full"}
    node = serve({"POST /v1/cache:set": (200, {"results": [full]})})
    assert dss(node, "cache", "set-many", "a", "1", "b") == 2
    assert '"b" has no value' in capsys.readouterr().err
    assert node.requests == []
    assert dss(node, "cache", "set-many", "a", "1") == 1
    assert '"a": it is full' in capsys.readouterr().err


def test_get_many__does_not_show_the_whitespace_after_json(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str]
) -> None:
    found = {"ok": True, "key": "a", "version": 1, "content_type": "application/json"}
    node = serve({"POST /v1/cache:get": (200, {"results": [found | {"value": "{}\n \t \t"}]})})
    assert dss(node, "cache", "get-many", "a") == 0
    assert capsys.readouterr().out.split() == ["key", "value", "a", "{}"]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("charset", ["iso-8859-1", "utf-16-be", "utf-8"])
def test_get_and_get_many__decode_text_by_its_charset(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], charset: str
) -> None:
    async def scenario() -> None:
        async with cluster(tmp_path) as made, http(made) as (session, one, _):
            headers = {"Content-Type": f"text/plain; charset={charset}"}
            data = "café".encode(charset)
            async with session.put(one("/v1/cache/k"), data=data, headers=headers) as response:
                assert response.ok
            at_node = ["--endpoints", str(one(""))]
            assert await asyncio.to_thread(main, ["cache", "get", "k", "--json", *at_node]) == 0
            assert json.loads(capsys.readouterr().out)["value"] == "café"
            assert await asyncio.to_thread(main, ["cache", "get-many", "k", *at_node]) == 0
            assert capsys.readouterr().out.split() == ["key", "value", "k", "café"]

    run(scenario(), 120)
