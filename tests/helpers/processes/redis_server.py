"""A Redis server that a test can signal, wipe and restart on the same port."""

import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import redis

from helpers.processes.backing_stores import server_program
from helpers.processes.free_ports import free_port

PAIR_SETTINGS = ("--appendonly", "yes", "--appendfsync", "always", "--min-replicas-to-write", "1")


class RedisProcess:
    """Runs inside a `with` block. Its data is in `folder`, and its log beside that folder."""

    prefix: Sequence[str] = ()
    """A program that runs the server, with its arguments."""

    def __init__(self, folder: Path, settings: Sequence[str] = PAIR_SETTINGS) -> None:
        self.folder, self.settings, self.port = folder, list(settings), free_port()
        self.address = f"127.0.0.1:{self.port}"

    def __enter__(self) -> RedisProcess:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start the server, without waiting until it listens."""
        self.folder.mkdir(parents=True, exist_ok=True)
        place = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", str(self.folder)]
        with self.folder.with_suffix(".log").open("ab") as log:
            self.process = subprocess.Popen(
                [*self.prefix, server_program(), *self.settings, *place], stdout=log
            )

    def stop(self, number: signal.Signals = signal.SIGKILL, *, lose_disk: bool = False) -> None:
        self.process.send_signal(number)
        self.process.wait(60)
        if lose_disk:
            shutil.rmtree(self.folder)

    def call(self, *command: Any) -> Any:
        with redis.Redis("127.0.0.1", self.port, decode_responses=True) as client:
            return client.execute_command(*command)
