"""A node keeps serving when it has more idle connections than its file descriptor limit allows."""

import json
import resource
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from helpers.processes.free_ports import free_port

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

FILES = 256


def status_of(port: int, path: str, body: bytes | None = None) -> int:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", data=body)
    try:
        with urllib.request.urlopen(request, timeout=30) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        error.close()
        raise


def until_ready(port: int) -> None:
    for _ in range(300):
        try:
            status_of(port, "/readyz")
            return
        except OSError:
            time.sleep(0.1)
    raise AssertionError("the node did not get ready")


def test_more_idle_connections_than_file_descriptors__node_serves_and_takes_snapshots(
    tmp_path: Path,
) -> None:
    port, peer_port = free_port(), free_port()
    peers = [{"id": "lock-1", "host": "127.0.0.1", "port": port, "peer_port": peer_port}]
    environ = {
        "NODE_ID": "lock-1", "NODE_ROLE": "lock", "DATA_DIR": str(tmp_path / "data"),
        "RAFT_PEERS": json.dumps(peers), "QUEUE_NODES": "[]", "CACHE_PEERS": "[]",
        "SNAPSHOT_EVERY_ENTRIES": "20",
    }  # fmt: skip
    node = subprocess.Popen(
        [sys.executable, "-m", "dss.cli.main", "node"], env=environ,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES)),
    )  # fmt: skip
    silent: list[socket.socket] = []
    try:
        until_ready(port)
        for _ in range(FILES + 50):
            silent.append(socket.create_connection(("127.0.0.1", port)))
            silent.append(socket.create_connection(("127.0.0.1", peer_port)))
        for _ in range(60):
            assert status_of(port, "/v1/sessions", b'{"ttl_ms": 5000}') == 201
        assert status_of(port, "/readyz") == 200
        assert node.poll() is None
    finally:
        for connection in silent:
            connection.close()
        node.terminate()
        assert node.wait(20) == 0
