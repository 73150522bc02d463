"""A fork server for nodes. Without it, the nodes' imports would take half of a sequence's CPU time.

The server is this file, run as a program. It imports one release, and executes JSON commands.
"""

import ctypes
import gc
import importlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

PR_SET_PDEATHSIG = 1


class ForkServer(subprocess.Popen):
    """A context manager. `env` selects the release, and must preload the host faults' library."""

    def __init__(self, env: dict[str, str]) -> None:
        pipe = subprocess.PIPE
        super().__init__([sys.executable, __file__], env=env, stdin=pipe, stdout=pipe, text=True)

    def call(self, **command: Any) -> Any:
        print(json.dumps(command), file=self.stdin, flush=True)
        return json.loads(self.stdout.readline())


class ForkedNode:
    """A node's process, with a part of the interface of `subprocess.Popen`."""

    def __init__(self, server: ForkServer, env: dict[str, str], log: Path) -> None:
        self._server = server
        self.pid: int = server.call(env=env, log=str(log))
        self.returncode: int | None = None

    def poll(self) -> int | None:
        if self.returncode is None:
            self.returncode = self._server.call(poll=self.pid)
        return self.returncode


def _become_node(env: dict[str, str], log: str) -> None:
    os.setsid()
    os.environ.clear()
    os.environ.update(env)
    libraries = ctypes.CDLL(None)
    libraries.prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    libraries.host_faults_map_settings()
    with open(log, "ab") as file:
        for stream in (sys.stdout, sys.stderr):
            os.dup2(file.fileno(), stream.fileno())
    gc.enable()
    sys.exit(sys.modules["dss.server.node.process"].run(os.environ))


def _serve() -> None:
    gc.disable()
    roles = [f"dss.server.node.{role}_role" for role in ("cache", "lock", "queue")]
    for module in ("dss.server.node.process", *roles, "redis.asyncio"):
        importlib.import_module(module)
    gc.freeze()
    for command in map(json.loads, sys.stdin):
        if "poll" in command:
            pid, status = os.waitpid(command["poll"], os.WNOHANG)
            result = os.waitstatus_to_exitcode(status) if pid else None
        elif (result := os.fork()) == 0:
            _become_node(**command)
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    _serve()
