"""The command line's HTTP client: unknown outcomes and unknown routes."""

import json
import socket
import threading
import urllib.error
from collections.abc import Callable
from typing import Any

import pytest

from dss.cli.main import main
from helpers.fakes.http_node import Node, dss

WRITES = [("cache", "incr", "k"), ("cache", "set", "k", "v"), ("queue", "send", "q", "a", "b")]


@pytest.mark.parametrize("words", WRITES, ids=lambda words: words[1])
@pytest.mark.parametrize(
    "reply",
    [(502, b"<h1>Bad Gateway</h1>"), (503, b"upstream reset"), (504, {"code": 504})],
    ids=lambda reply: str(reply[0]),
)
def test_proxy_error_after_a_write__is_indeterminate_and_not_resent(
    serve: Callable[..., Node],
    capsys: pytest.CaptureFixture[str],
    words: tuple[str, ...],
    reply: Any,
) -> None:
    proxy, other = serve({".*": reply}), serve({})
    assert main([*words, "--json", "--endpoints", f"{proxy.url},{other.url}"]) == 1
    assert json.loads(capsys.readouterr().err)["code"] == "indeterminate"
    assert (len(proxy.requests), other.requests) == (2, [])  # a probe, and then the write


@pytest.mark.parametrize("words", WRITES, ids=lambda words: words[1])
@pytest.mark.parametrize(
    "partial",
    [b"", b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 99\r\n\r\n<"],
    ids=["none", "cut"],
)
def test_connection_dropped_after_a_write__is_indeterminate_and_not_resent(
    serve: Callable[..., Node],
    capsys: pytest.CaptureFixture[str],
    words: tuple[str, ...],
    partial: bytes,
) -> None:
    other = serve({})
    with socket.create_server(("127.0.0.1", 0)) as server:

        def drop() -> None:
            for reply in (b"HTTP/1.1 204 No Content\r\n\r\n", partial):  # a probe, then the write
                with server.accept()[0] as connection:
                    connection.recv(65_536)
                    connection.sendall(reply)

        thread = threading.Thread(target=drop, daemon=True)
        thread.start()
        endpoints = f"http://127.0.0.1:{server.getsockname()[1]},{other.url}"
        assert main([*words, "--json", "--endpoints", endpoints]) == 1
        thread.join()
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert json.loads(capsys.readouterr().err)["code"] == "indeterminate"
    assert other.requests == []


def test_first_endpoint_hangs__a_write_goes_to_the_next_one(serve: Callable[..., Node]) -> None:
    other = serve({".*": (200, {"value": 1, "version": 1})})
    with socket.create_server(("127.0.0.1", 0)) as hung:
        endpoints = f"http://127.0.0.1:{hung.getsockname()[1]},{other.url}"
        assert main(["cache", "incr", "k", "--endpoints", endpoints]) == 0
        with hung.accept()[0] as connection:
            assert connection.recv(100).startswith(b"GET /healthz")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("order", ["{hung},{lock}", "{lock},{hung}", "{lock}"])
def test_node_hangs__a_write_goes_to_a_discovered_node(serve, order) -> None:
    cache = serve({".*": (200, {"value": 1, "version": 1})})
    with socket.create_server(("127.0.0.1", 0)) as server:
        hung = f"http://127.0.0.1:{server.getsockname()[1]}"
        nodes = [{"id": url, "role": "cache", "url": url} for url in (hung, cache.url)]
        lock = serve({"GET /v1/cluster": (200, {"nodes": nodes})})
        endpoints = order.format(hung=hung, lock=lock.url)
        assert main(["cache", "incr", "k", "--endpoints", endpoints]) == 0
    assert cache.requests[-1][0] == "POST /v1/cache:incr"


def test_503_of_a_node__still_means_try_again(serve: Callable[..., Node]) -> None:
    node = serve({".*": (503, {"code": "stopping", "detail": "cache-1 is stopping"})})
    assert dss(node, "cache", "incr", "k") == 75


@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({"code": "not_found", "detail": "no such key"}, "not_found"),
        ({"code": "not_found", "detail": "no route GET /x; GET /docs lists them"}, "unknown_route"),
        (b"<h1>Not Found</h1>", "unknown_route"),
    ],
    ids=["miss", "older-node", "proxy"],
)
def test_404__distinguishes_a_miss_from_an_unknown_route(
    serve: Callable[..., Node], capsys: pytest.CaptureFixture[str], body: Any, code: str
) -> None:
    assert dss(serve({".*": (404, body)}), "cache", "get", "k", "--json") == 1
    assert json.loads(capsys.readouterr().err)["code"] == code


def test_no_node_reachable__only_real_connection_refusals_are_summarized(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    errors: list[OSError] = [ConnectionRefusedError()]

    def fail(*_: Any, **__: Any) -> None:
        raise urllib.error.URLError(errors[-1])

    monkeypatch.setattr("urllib.request.OpenerDirector.open", fail)
    words = ["status", "--endpoints", "http://127.0.0.1:1,http://127.0.0.1:2"]
    assert main(words) == 69
    assert "(connection refused)" in capsys.readouterr().err
    errors.append(OSError(1, "Handshake refused"))
    assert main(words) == 69
    assert "(http://127.0.0.1:1: handshake refused; " in capsys.readouterr().err
