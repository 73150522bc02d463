"""Runs `dss serve` as a child process."""

import subprocess
import sys
from pathlib import Path

from helpers.processes.dss_up import environment
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until


class Serve:
    """One data directory and port, on which the server can be started repeatedly."""

    def __init__(self, folder: Path) -> None:
        self.prefix: list[str] = []
        """A program that runs the server, with its arguments."""
        self.data = folder / "data"
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self._log = folder / "serve.log"
        self.process: subprocess.Popen[bytes] | None = None

    def launch(self, *options: str, **env: str) -> None:
        command = [sys.executable, "-m", "dss.cli.main", "serve", f"--data-dir={self.data}"]
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [*self.prefix, *command, f"--port={self.port}", *options],
                env=environment() | env,
                stdout=log,
                stderr=log,
            )

    def start(self, *options: str, **env: str) -> None:
        self.launch(*options, **env)
        wait_until(
            "dss serve is ready or has exited",
            lambda: "ready at" in self.log() or self.process.poll() is not None,
            120,
        )
        assert self.process.poll() is None, self.log()

    def log(self) -> str:
        return self._log.read_text()

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
