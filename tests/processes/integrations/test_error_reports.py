"""No token, key, password or session id reaches an application's error reports.

That holds for every integration, failure and reporter: the exception and its causes, a traceback
with local variables, Django's error mail, Sentry, logs and spans. reported_site.py makes the calls.
"""

import json
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

import pytest

from helpers.inputs.token_specs import secret_of, token_entry
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import environment
from helpers.processes.free_ports import free_port

pytestmark = pytest.mark.slow

MARK = "zq7marked"
SITE = Path(__file__).with_name("reported_site.py")


@pytest.fixture(scope="module")
def serve(tmp_path_factory):
    tokens = [
        token_entry(f"{MARK}-wide") | {"name": "wide"},
        token_entry(f"{MARK}-narrow", "other/") | {"name": "narrow"},
    ]
    server = Serve(tmp_path_factory.mktemp("error-reports"))
    try:
        server.start(AUTH_TOKENS=json.dumps(tokens), LOG_LEVEL="debug")
        yield server
    finally:
        server.kill()


class BrokenProxy(BaseRequestHandler):
    """Refuses WebSockets, and echoes any other request instead of responding to it."""

    def handle(self):
        with suppress(OSError):
            request = self.request.recv(65_536)
            refusal = b"HTTP/1.1 400 No\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            self.request.sendall(refusal if b"websocket" in request else request)


@pytest.fixture
def proxy_port():
    with ThreadingTCPServer(("127.0.0.1", 0), BrokenProxy) as server:
        server.socket.listen(1_024)
        threading.Thread(target=server.serve_forever).start()
        yield server.server_address[1]
        server.shutdown()


def target(url, name=None):
    return {"endpoints": url, "token": name and secret_of(f"{MARK}-{name}")}


def check_reports(folder, targets):
    """Check that every call fails without a leak, and return the names of the errors."""
    done = subprocess.run(
        [sys.executable, SITE, json.dumps(targets)],
        env=environment() | {"MARK": MARK}, cwd=folder, capture_output=True, text=True, timeout=180,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    calls = [json.loads(line) for line in done.stdout.splitlines()]
    assert [call for call in calls if call["leaks"] or not call["error"]] == []
    assert MARK not in done.stderr
    return {call["error"] for call in calls}


@pytest.mark.smoke
def test_a_denied_request_reveals_no_secret_in_the_application_or_the_node(serve, tmp_path):
    assert "Forbidden" in check_reports(tmp_path, {"scope": target(serve.url, "narrow")})
    assert "access_denied" in serve.log()
    assert MARK not in serve.log()


def test_bad_settings_bad_values_and_busy_locks_reveal_no_secret(serve, tmp_path):
    errors = check_reports(tmp_path, {"mistake": target(serve.url, "wide")})
    assert errors >= {"ImproperlyConfigured", "TooLarge", "LockTimeout", "KeyboardInterrupt"}


def test_outages_timeouts_and_refused_tokens_reveal_no_secret(serve, proxy_port, tmp_path):
    with socket.create_server(("127.0.0.1", 0), backlog=1_024) as silent:
        targets = {
            "refused token": target(serve.url, "unknown"),
            "outage": target(f"http://user:{MARK}@127.0.0.1:{free_port()}"),
            "timeout": target(f"http://127.0.0.1:{silent.getsockname()[1]}", "wide"),
            "broken proxy": target(f"http://127.0.0.1:{proxy_port}", "wide"),
            "password and token": target(f"http://user:{MARK}@127.0.0.1:{proxy_port}", "wide"),
        }
        errors = check_reports(tmp_path, targets)
    assert errors >= {"Unauthenticated", "Unavailable", "Indeterminate", "TimeoutError"}
