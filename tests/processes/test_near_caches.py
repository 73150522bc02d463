"""Near caches with real nodes: one process reads from its near cache while another one writes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from cache_nodes import CacheNodes
from near_reader import board_of

from dss.base.errors import DssError
from dss.client import sync

pytestmark = pytest.mark.slow

KEYS = 40
SECONDS = 12
PAUSE_S = 0.8
"""More than twice the lease."""
READER = Path(__file__).with_name("near_reader.py")


class Writer(threading.Thread):
    """Writes each key in turn, and notes what has been acknowledged."""

    def __init__(self, url: str, board_path: Path) -> None:
        super().__init__(daemon=True)
        board_path.write_bytes(bytes(8 * KEYS))
        self.board = board_of(str(board_path))
        self.url = url
        self.stopped = threading.Event()
        self.took_s: list[float] = []
        self.failures = 0

    def run(self) -> None:
        number = 0
        with sync.connect(self.url) as client:
            while not self.stopped.wait(0.05):
                number += 1
                key, began_s = number * 7 % KEYS, time.monotonic()
                try:
                    client.cache.put(f"near-{key}", number)
                except DssError:
                    self.failures += 1
                    continue
                self.board[key] = number
                self.took_s.append(time.monotonic() - began_s)


def test_reader_paused_and_its_node_killed__never_reads_a_stale_value(tmp_path: Path) -> None:
    nodes = CacheNodes(tmp_path, 2)
    nodes.start()
    reader = None
    try:
        one, two = nodes.urls("cache")
        writer = Writer(two, tmp_path / "board")
        command = [sys.executable, str(READER), f"{one},{two}", str(tmp_path / "board")]
        reader = subprocess.Popen(
            [*command, str(KEYS), str(SECONDS)], stdout=subprocess.PIPE, text=True
        )
        assert reader.stdout is not None
        assert reader.stdout.readline() == "reads\n"
        writer.start()
        for _ in range(4):
            time.sleep(1)
            os.kill(reader.pid, signal.SIGSTOP)
            time.sleep(PAUSE_S)
            done = len(writer.took_s)
            nodes.until(
                lambda done=done: len(writer.took_s) > done + 5,
                "writes continue without the reader",
            )
            os.kill(reader.pid, signal.SIGCONT)
        slowest_s = max(writer.took_s)
        nodes.kill("cache-1")
        nodes.start_node("cache-1")
        nodes.wait_ready()
        output, _ = reader.communicate(timeout=60)
        writer.stopped.set()
        writer.join(30)
        assert reader.returncode == 0, output
        reads, hits = map(int, output.split())
        print(f"{reads:,} reads, {hits:,} without a request; the slowest write: {slowest_s:.2f} s")
        assert hits > reads // 2
    finally:
        if reader is not None:
            reader.kill()
            reader.wait()
        nodes.stop()
