"""Near caches with real nodes: one process reads from its near cache while another one writes."""

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from near_reader import board_of

from dss.base.errors import DssError
from dss.client import sync
from helpers.processes.cache_nodes import CacheNodes

pytestmark = pytest.mark.slow

KEYS = 40
PAUSE_S = 0.8
"""More than twice the lease."""
READER = Path(__file__).with_name("near_reader.py")


class Writer(threading.Thread):
    """Writes each key in turn, and notes what has been acknowledged."""

    def __init__(self, url: str, board_path: Path) -> None:
        super().__init__(daemon=True)
        board_path.write_bytes(bytes(8 * (KEYS + 1)))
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
                    client.cache.set(f"near-{key}", number)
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
        reader = subprocess.Popen([*command, str(KEYS)], stdout=subprocess.PIPE, text=True)
        assert reader.stdout is not None
        assert reader.stdout.readline() == "reads\n"

        def wait_for_hits():
            hits, writes = writer.board[KEYS] + 5 * KEYS, len(writer.took_s) + KEYS // 2

            def has_read():
                assert reader.poll() is None, reader.stdout.read()
                return writer.board[KEYS] > hits and len(writer.took_s) > writes

            nodes.until(has_read, "the reader uses its near cache during writes")

        writer.start()
        for _ in range(4):
            wait_for_hits()
            os.kill(reader.pid, signal.SIGSTOP)
            time.sleep(PAUSE_S)
            done = len(writer.took_s)
            nodes.until(
                lambda done=done: len(writer.took_s) > done + 5,
                "writes continue without the reader",
            )
            os.kill(reader.pid, signal.SIGCONT)
        wait_for_hits()
        nodes.kill("cache-1")
        nodes.start_node("cache-1")
        nodes.wait_ready()
        wait_for_hits()
        writer.stopped.set()
        writer.join(30)
    finally:
        if reader is not None:
            reader.kill()
            reader.communicate()
        nodes.stop()
