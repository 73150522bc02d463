"""Runs Alertmanager, with a webhook on 127.0.0.1 as its receiver."""

import contextlib
import json
import shutil
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.kill()


@contextlib.contextmanager
def alertmanager(folder, address, *options):
    """Listen at `address`, and yield a list that collects the labels of each delivered alert."""
    program = shutil.which("prometheus-alertmanager") or shutil.which("alertmanager")
    if program is None:
        pytest.skip("needs Alertmanager")
    delivered = []

    class Webhook(BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            delivered.extend(alert["labels"] for alert in body["alerts"])
            self.send_response(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Webhook) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        webhook = {"url": f"http://127.0.0.1:{server.server_port}"}
        config = {
            "route": {"receiver": "test", "group_by": ["alertname"], "group_wait": "0s"},
            "receivers": [{"name": "test", "webhook_configs": [webhook]}],
        }
        (folder / "alertmanager.yml").write_text(json.dumps(config))
        try:
            with running(
                program, f"--config.file={folder}/alertmanager.yml", f"--storage.path={folder}/am",
                f"--web.listen-address={address}", "--cluster.listen-address=", *options,
            ):  # fmt: skip
                yield delivered
        finally:
            server.shutdown()
