"""Writes a data directory without a snapshot, with `dss serve` of the `dss` on the module path.

The log gives another result if it is replayed with the rules of feature level 7: the acknowledged
message "second" returns. The expectation is what the release itself serves after a restart.
"""

import json
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final
from urllib.request import Request, urlopen

from tools.stored_logs.model import STORED

ORDERS: Final = "/v1/queues/orders"
START_S_MAX: Final = 120


def archive_of(level: int) -> Path:
    return STORED / f"serve-{level}.tar.xz"


def expectation_of(level: int) -> Path:
    return STORED / f"serve-{level}.json"


def request(url: str, method: str = "POST", **body: Any) -> Any:
    data = None if method == "GET" else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"}
    with urlopen(Request(url, data, headers, method=method), timeout=30) as response:  # noqa: S310
        return json.load(response)


def receive(url: str) -> list[dict[str, Any]]:
    return list(request(f"{url}{ORDERS}/receive", max=10, wait_ms=2_000)["messages"])


def settle(url: str, op: str, messages: list[dict[str, Any]]) -> None:
    request(f"{url}{ORDERS}/{op}", receipts=[message["receipt"] for message in messages])


def write(url: str) -> None:
    request(url + ORDERS, "PUT", ordered=True)
    for body in ("first", "second"):
        request(f"{url}{ORDERS}/messages", body=body, key="customer")
    settle(url, "reject", receive(url))
    second = receive(url)
    request(f"{url}{ORDERS}/dead/redrive", all=True)
    settle(url, "release", second)
    settle(url, "ack", receive(url))


def drain(url: str) -> list[list[str]]:
    """Acknowledge all messages, and return the id and the body of each."""
    found = []
    while messages := receive(url):
        found += [[message["id"], message["body"]] for message in messages]
        settle(url, "ack", messages)
    return found


@contextmanager
def serving(data: Path) -> Iterator[str]:
    """Run `dss serve`, and yield its URL. Then kill it, so that it takes no snapshot."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    url = f"http://127.0.0.1:{port}"
    command = [sys.executable, "-m", "dss.cli.main", "serve", f"--data-dir={data}"]
    with subprocess.Popen([*command, f"--port={port}"], stdout=subprocess.DEVNULL) as server:
        try:
            deadline_s = time.monotonic() + START_S_MAX
            while not is_ready(url):
                assert server.poll() is None, "dss serve has exited"
                assert time.monotonic() < deadline_s, "dss serve is not ready"
                time.sleep(0.2)
            yield url
        finally:
            server.kill()


def is_ready(url: str) -> bool:
    with suppress(OSError), urlopen(f"{url}/readyz", timeout=5):  # noqa: S310
        return True
    return False


def main(level: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        data = Path(folder, "data")
        with serving(data) as url:
            write(url)
        assert not list(data.glob("*/snapshots/*")), "the release has taken a snapshot"
        for spare in data.glob("*/wal/*.free"):
            spare.unlink()
        with tarfile.open(archive_of(level), "w:xz") as archive:
            archive.add(data, "data")
        with serving(data) as url:
            expectation_of(level).write_text(json.dumps(drain(url)) + "\n")


if __name__ == "__main__":
    main(int(sys.argv[1]))
