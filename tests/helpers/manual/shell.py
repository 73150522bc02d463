"""Type the manual's commands into a shell, and compare their output with the page's."""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

from helpers.manual.examples import Example, commands

DONE = "-- done --"
TIMEOUT_S = 60
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
PORTS = re.compile(r"127\.0\.0\.1:8(\d\d\d)|localhost:8(\d\d\d)")


def rewrite_ports(text: str, base_port: int) -> str:
    """Replace the default ports of `dss up` with those of the test cluster."""
    return PORTS.sub(lambda port: f"127.0.0.1:{base_port + int(port[1] or port[2])}", text)


class Shell:
    """The bash process of one page. `make` is a no-op, because DSS is already installed."""

    timeout_s = TIMEOUT_S
    """The shell is killed if one example takes longer."""

    def __init__(self, folder: Path, base_port: int, env: dict[str, str]) -> None:
        self.base_port = base_port
        self.script = folder / ".typed"
        self.process = subprocess.Popen(
            ["bash", "--noprofile", "--norc"], cwd=folder, text=True, bufsize=1, process_group=0,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            env=env,
        )  # fmt: skip
        self._write("set -o pipefail; make() { :; }\n")

    def _write(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(text)

    def run(self, typed: str, *, strict: bool = False) -> tuple[int, str]:
        """Run commands and return their exit code and output. `strict` stops at a failure."""
        typed = rewrite_ports(typed, self.base_port)
        self.script.write_text(f"set -e\n{typed}\nset +e\n" if strict else typed)
        self._write(f". {shlex.quote(str(self.script))} </dev/null; echo; echo '{DONE}' $?\n")
        lines: list[str] = []
        assert self.process.stdout is not None
        watchdog = threading.Timer(self.timeout_s, self._kill)
        watchdog.start()
        try:
            for line in self.process.stdout:
                if line.startswith(DONE):
                    return int(line.removeprefix(DONE)), "".join(lines).strip("\n")
                lines.append(line)
        finally:
            watchdog.cancel()
            watchdog.join()
        return self.process.wait(), "".join(lines)

    def _kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def close(self) -> None:
        """End the shell and its background jobs, which would otherwise keep its output open."""
        self._kill()
        self.process.communicate()


def normalize(text: str) -> str:
    """Mask what differs between runs: numbers, ids, units, column widths and the host name."""
    text = text.replace(socket.gethostname(), "vm")
    text = re.sub(r"\b[0-9a-f]{8,}\b", "1", text)
    text = re.sub(r"\d+(?:[.,]\d+)*(?: (?:ms|s)\b)?", "1", text)
    return re.sub(r"[ \t]+", " ", re.sub(r"[ \t]+$", "", text, flags=re.MULTILINE)).strip()


def assert_printed(shown: str, got: str, location: str) -> None:
    """Compare a command's output with the output on the page, where `…` matches any text."""
    parts = [re.escape(part.strip(" ")) for part in normalize(shown).split("…")]
    found = re.fullmatch(r"[ ]?.*[ ]?".join(parts), normalize(got), re.DOTALL)
    assert found, f"{location} shows\n{shown}\nbut the output was:\n{got}"


def run_shell(shell: Shell, example: Example) -> None:
    if example.language == "sh":
        code, got = shell.run(example.text, strict=True)
        assert code == 0, f"{example.location} exited with {code}:\n{got}"
        return
    for command in commands(example):
        _, got = shell.run(command.text)
        assert_printed(command.shown, got, f"{example.location}: {command.text}")


def save(example: Example, folder: Path) -> None:
    """Write an example to its file, but never through a symlink into the checkout."""
    path = folder / example.file
    assert path.resolve().is_relative_to(folder.resolve()), f"{example.location}: name is in use"
    path.write_text(example.text)
