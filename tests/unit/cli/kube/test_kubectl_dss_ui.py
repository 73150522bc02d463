"""`kubectl dss ui` as a process, with a fake kubectl whose port-forward serves the pod's name."""

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

import pytest

from dss.server.pki import authority
from helpers.waiting import wait_until
from tools.cluster.http import http

KUBECTL = """
import http.server, json, os, pathlib, ssl, sys

TLS = os.path.exists("node.pem")

def pods():
    return json.loads(pathlib.Path(__file__).with_name("pods.json").read_text())

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print("Handling connection" * 5_000, flush=True)  # more than a pipe holds
        if pod not in pods():
            os._exit(1)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(pod.encode())

    def log_message(self, *_):
        pass

if "port-forward" in sys.argv:
    pod = sys.argv[-2].removeprefix("pod/")
    port = int(sys.argv[-1].partition(":")[0] or 0)
    server = http.server.HTTPServer(("127.0.0.1", port), Handler)
    if TLS:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("node.pem")
        server.socket = context.wrap_socket(server.socket, server_side=True)
    print(f"Forwarding from 127.0.0.1:{server.server_port} -> 8000", flush=True)
    server.serve_forever()
elif "pods" in sys.argv:
    print(json.dumps({"items": [
        {"metadata": {"name": name, "annotations": {"dss.io/tls": "require"} if TLS else {}},
         "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": str(ready)}]}}
        for name, ready in pods().items()
    ]}))
else:
    assert "secret" not in sys.argv
    print(json.dumps({"items": [
        {"metadata": {"namespace": "here", "name": "demo"}, "spec": {"auth": {"enabled": True}}}
    ]}))
"""
PLUGIN = (
    "import sys; from dss.cli.kube import console, main; console.PROBE_INTERVAL_S = 0.1; "
    "sys.exit(main.main())"
)


@pytest.fixture(autouse=True, params=["plaintext", "tls"])
def _certificate(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """Run each test also against nodes that require TLS. The console's URL is the same."""
    if request.param == "tls":
        now = datetime.now(UTC)
        subject = authority.Subject("lock-1", "lock", ("demo-lock",))
        pair = authority.issue(authority.create_authority(now), subject, now)
        (tmp_path / "node.pem").write_bytes(pair.certificate + pair.key)


def set_pods(folder: Path, pods: dict[str, bool]) -> None:
    (folder / "new.json").write_text(json.dumps(pods))
    (folder / "new.json").replace(folder / "pods.json")


@contextmanager
def plugin(folder: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    browser = "import pathlib, sys; pathlib.Path('opened').write_text(sys.argv[1])"
    for name, code in (("kubectl", KUBECTL), ("browser", browser)):
        (folder / name).write_text(f"#!{sys.executable} -S\n{code}")
        (folder / name).chmod(0o755)
    with subprocess.Popen(
        [sys.executable, "-c", PLUGIN, "ui", *words], cwd=folder, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        env=os.environ | {"PATH": str(folder), "BROWSER": str(folder / "browser")},
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.terminate()


def served_by(url: str) -> str:
    try:
        return http("GET", url).body.decode()
    except OSError:
        return ""


@pytest.mark.slow
@pytest.mark.smoke
def test_ui__opens_a_ready_node_and_keeps_its_url_when_pods_go_away(tmp_path: Path) -> None:
    set_pods(tmp_path, {"demo-redis-0": True, "demo-lock-1": False, "demo-queue-1": True})
    with plugin(tmp_path) as process:
        url = re.search(r"http://127\.0\.0\.1:\d+/ui(?= )", process.stdout.readline())[0]
        assert process.stdout.readline().endswith("kubectl dss -n here -c demo tokens viewer\n")
        opened = tmp_path / "opened"
        wait_until("the browser opens", lambda: opened.exists() and opened.read_text() == url, 60)
        assert served_by(url) == "demo-queue-1"

        set_pods(tmp_path, {"demo-redis-0": True})
        assert "lost the connection to demo-queue-1" in process.stderr.readline()
        assert "retrying: no node is running" in process.stderr.readline()
        set_pods(tmp_path, {"demo-lock-1": False})
        assert process.stderr.readline() == "reconnected through demo-lock-1\n"
        assert served_by(url) == "demo-lock-1"

        process.terminate()
        assert process.wait(60) == 0
        assert served_by(url) == "", "kubectl still holds the port"


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("pods", "message"),
    [({}, "no node is running"), ({"demo-lock-1": True}, "choose another with --port")],
)
def test_ui__without_a_node_or_a_free_port__fails(tmp_path: Path, pods, message: str) -> None:
    set_pods(tmp_path, pods)
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        plugin(tmp_path, "--no-open", f"--port={taken.getsockname()[1]}") as process,
    ):
        assert message in process.communicate(timeout=60)[1]
        assert process.returncode == 69
