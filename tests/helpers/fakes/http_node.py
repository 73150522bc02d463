"""A fake node with scripted HTTP responses, and a runner for the `dss` command."""

import json
import re
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from dss.cli.main import main

Reply = tuple[int, Any]


class Node(ThreadingHTTPServer):
    """An HTTP server that replies from a table, and records every request.

    `replies` maps a regex for "METHOD /path" to a (status, body) pair, or to a function of the
    request body that returns one. Any other request gets 421 `wrong_role`.
    """

    def __init__(self, replies: dict[str, Reply | Callable[[Any], Reply]]) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.replies = replies
        self.requests: list[tuple[str, Any]] = []
        self.headers: dict[str, str] = {}
        """The headers of the most recent request."""
        self.response_headers = {"ETag": '"7"'}
        self.daemon_threads = True
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}"


class _Handler(BaseHTTPRequestHandler):
    server: Node

    def _respond(self) -> None:
        size = int(self.headers.get("Content-Length") or 0)
        raw = self.rfile.read(size)
        is_json = self.headers.get("Content-Type") == "application/json"
        body = json.loads(raw) if raw and is_json else raw or None
        line = f"{self.command} {self.path}"
        self.server.requests.append((line, body))
        self.server.headers = dict(self.headers.items())
        for pattern, reply in self.server.replies.items():
            if re.fullmatch(pattern, line):
                status, result = reply(body) if callable(reply) else reply
                break
        else:
            status, result = 421, {"code": "wrong_role", "detail": "not mine"}
        data = result if isinstance(result, bytes) else json.dumps(result).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        for name, value in self.server.response_headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = _respond

    def log_message(self, *_: object) -> None:
        return


def dss(node: Node, *arguments: str) -> int:
    """Run `dss ARGUMENTS` in this process against `node`, and return the exit code."""
    words = list(arguments)
    cut = words.index("--") if "--" in words else len(words)
    return main([*words[:cut], "--endpoints", node.url, *words[cut:]])
