"""Validation of a client's bearer token, and the servers that it may be sent to."""

import asyncio
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Any

import pytest

from dss.base.bearer import authorization
from dss.base.errors import Invalid
from dss.cli.common.http import CliError, HttpClient
from dss.cli.main import main
from dss.client.client import connect
from dss.client.transport import discovery as sdk_nodes
from helpers.processes.free_ports import free_port

TOKEN = "alice-token-0123456789abcdef"


@pytest.mark.parametrize("text", [TOKEN, f"{TOKEN}\r\n", f"\ufeff{TOKEN}\r", f" {TOKEN}\n"])
def test_surrounding_whitespace__is_stripped(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DSS_TOKEN", text)
    assert authorization() == authorization(text) == {"Authorization": f"Bearer {TOKEN}"}


@pytest.mark.parametrize("text", [f"{TOKEN}\r\nother", f"{TOKEN}\x00x", f"{TOKEN}\udcff"])
def test_token_invalid_in_a_header__is_refused_and_not_shown(
    text: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(Invalid) as refused:
        connect(token=text)
    assert TOKEN not in str(refused.value)
    if "\x00" not in text:  # an environment variable cannot contain NUL
        monkeypatch.setenv("DSS_TOKEN", text)
        assert main(["status", "--endpoints", f"http://127.0.0.1:{free_port()}"]) != 0
        output = capsys.readouterr().err
        assert "DSS_TOKEN" in output
        assert TOKEN not in output
        assert "Traceback" not in output


class Server(HTTPServer):
    """Records the headers of each request, and redirects to `to` if that is set."""

    def __init__(self) -> None:
        self.seen: list[Any] = []
        self.to = ""

        class Handler(BaseHTTPRequestHandler):
            def respond(handler) -> None:
                self.seen.append(handler.headers)
                handler.send_response(302 if self.to else 200)
                if self.to:
                    handler.send_header("Location", self.to)
                handler.send_header("Content-Length", "2")
                handler.end_headers()
                handler.wfile.write(b"{}")

            do_GET = do_POST = respond

            def log_message(handler, *_: Any) -> None:
                """Suppress the access log."""

        super().__init__(("127.0.0.1", 0), Handler)
        Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()


def test_redirect__token_is_not_forwarded_and_a_post_is_not_turned_into_a_get() -> None:
    first, other = Server(), Server()
    try:
        first.to = f"http://localhost:{other.server_port}/x"
        client = HttpClient([f"http://127.0.0.1:{first.server_port}"], token=TOKEN)
        assert client.request("any", "GET", "/v1/cluster").status == 200
        assert first.seen[0]["Authorization"] == f"Bearer {TOKEN}"
        assert other.seen[0]["Authorization"] is None
        with pytest.raises(CliError, match="redirects POST to http://localhost"):
            client.request("any", "POST", "/v1/x", {})
        assert len(other.seen) == 1
    finally:
        for server in (first, other):
            server.shutdown()
            server.server_close()


def test_endpoints_all_https__discovered_http_addresses_are_skipped() -> None:
    listed = [
        {"id": "lock-1", "role": "lock", "url": "http://10.0.0.1:8000"},
        {"id": "lock-2", "role": "lock", "url": "http://10.0.0.2:8000"},
        {"id": "queue-1", "role": "queue", "url": "http://10.0.0.3:8000"},
    ]

    async def urls(*given: str) -> tuple[list[str], dict[str, str]]:
        found = sdk_nodes.Nodes(None, given)  # type: ignore[arg-type]

        async def get_all(urls: Any, path: str) -> dict[str, Any]:
            return {given[0]: {"node_id": "lock-1", "nodes": listed}}

        found._get_all = get_all  # type: ignore[method-assign]
        return [*await found.of_role("lock"), *await found.of_role("queue")], found.skipped("queue")

    safe, passed_over = asyncio.run(urls("https://a.example"))
    assert set(safe) == {"https://a.example"}
    assert list(passed_over) == ["http://10.0.0.3:8000"]
    plain, none = asyncio.run(urls("http://a.example"))
    assert "http://10.0.0.2:8000" in plain
    assert none == {}
    assert (
        HttpClient(["https://a.example"]).get_from(f"http://127.0.0.1:{free_port()}", "/healthz")
        is None
    )
