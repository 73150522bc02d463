"""Optional features of the test cluster: fault injection, the audit log and an ingress.

| variable | value |
|---|---|
| `E2E_FAULT_CMD` | a command that accepts `pid NAME`, `start NAME` and `kill-node N` |
| `E2E_AUDIT_LOG` | the path of the API server's audit log, in JSON lines |
| `E2E_INGRESS` | the URL of the ingress controller, such as `http://127.0.0.1:18080` |

A test that requires an unset variable is skipped with a prominent notice. Without an ingress, the
other tests use port-forwards.
"""

import json
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
from e2e_kubectl import ROOT, Kubectl, condition, log, log_banner

from helpers.waiting import wait_until

WRITES: Final = frozenset({"create", "update", "patch", "delete", "deletecollection"})
FULL: Final = bool(os.environ.get("E2E_FULL"))
full = pytest.mark.skipif(not FULL, reason="in make e2e-kube-full")


def require_env(variable: str, purpose: str) -> str:
    """Return an environment variable. If it is unset, print a notice and skip the test."""
    value = os.environ.get(variable, "")
    if not value:
        log_banner(
            f"SKIPPED: {purpose}",
            f"It needs {variable}: see docs/internals/testing.md, Kubernetes.",
        )
        pytest.skip(f"{variable} is not set: {purpose}")
    return value


def ingress_url() -> str:
    return os.environ.get("E2E_INGRESS", "").rstrip("/")


class Faults:
    """Stops and starts Kubernetes components by running E2E_FAULT_CMD."""

    def __init__(self, command: str) -> None:
        self._command = shlex.split(command)

    def _run(self, *args: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self._command, *args], capture_output=True, text=True, timeout=120, check=False,
            cwd=ROOT,
        )  # fmt: skip

    def __call__(self, *args: str) -> str:
        done = self._run(*args)
        assert done.returncode == 0, f"{self._command} {args}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def runs(self, part: str) -> bool:
        return self._run("pid", part).returncode == 0

    def stop(self, part: str) -> None:
        """Kill a control plane component with SIGKILL."""
        os.kill(int(self("pid", part)), signal.SIGKILL)
        log(f"{part} killed")

    def start(self, part: str) -> None:
        self("start", part)
        log(f"{part} started")

    def start_node(self, kubectl: Kubectl, node: str) -> None:
        """Start a killed machine, and wait until its Node is ready. A deleted one rejoins."""
        number = node.rpartition("-")[2]

        def is_ready() -> bool:
            # The kubelet exits if containerd is not up yet.
            for part in (f"containerd-{number}", f"kubelet-{number}"):
                if not self.runs(part):
                    self.start(part)
                    time.sleep(2)
            found = kubectl.items("nodes", f"--field-selector=metadata.name={node}")
            return any(condition(each, "Ready") == "True" for each in found)

        wait_until(f"{node} is ready", is_ready)


@dataclass(frozen=True)
class Call:
    """One request in the audit log."""

    user: str
    verb: str
    group: str
    resource: str
    namespace: str
    name: str
    code: int
    message: str

    @property
    def summary(self) -> str:
        return f"{self.verb} {self.resource} {self.namespace}/{self.name} -> {self.code}"

    @property
    def permission(self) -> tuple[str, str, str, str]:
        """The (group, resource, verb, namespace) that a role must grant for this call."""
        return (self.group, self.resource, self.verb, self.namespace)

    @property
    def kind(self) -> tuple[str, str, str]:
        return (self.group, self.resource, self.verb)


class AuditLog:
    """A reader of the audit log from a given offset. Entries appear within a second or two."""

    def __init__(self, file: Path, offset: int | None = None) -> None:
        self._file = file
        size = sum(each.stat().st_size for each in self._files())
        self._offset = size if offset is None else offset
        self._without: list[tuple[int, int]] = []

    def since(self, user: str) -> list[Call]:
        """Return the logged requests of users whose name ends with `user`."""
        return list(self._read(lambda name: name.endswith(user)))

    def settle(self) -> AuditLog:
        """Wait until earlier requests are logged, and return a reader that starts after them."""
        time.sleep(1.5)
        return AuditLog(self._file)

    def whole(self) -> AuditLog:
        """Return a reader that starts at the beginning of the log."""
        return AuditLog(self._file, 0)

    @contextmanager
    def excluded(self) -> Iterator[None]:
        """Make this audit log reader skip the API requests made inside the `with` block."""
        begin = self.settle()._offset
        yield
        self._without.append((begin, self.settle()._offset))

    def _files(self) -> list[Path]:
        """Return the log's files, oldest first. The API server starts a new one every 100 MB."""
        rotated = self._file.parent.glob(f"{self._file.stem}-*{self._file.suffix}")
        return [*sorted(rotated), self._file]

    def _lines(self) -> Iterator[bytes]:
        skip = self._offset
        for path in self._files():
            with open(path, "rb") as file:
                size = os.fstat(file.fileno()).st_size
                file.seek(min(skip, size))
                skip = max(skip - size, 0)
                yield from file

    def _read(self, expected: Callable[[str], bool]) -> Iterator[Call]:
        end = self._offset
        for line in self._lines():
            at, end = end, end + len(line)
            if not line.endswith(b"\n"):
                return
            if any(first <= at < last for first, last in self._without):
                continue
            event = json.loads(line)
            # A watch is logged twice: when it starts and when it ends.
            if event["stage"] not in ("ResponseComplete", "ResponseStarted", "Panic"):
                continue
            call = _call(event)
            if expected(call.user):
                yield call


def _call(event: dict[str, Any]) -> Call:
    at = event.get("objectRef") or {}
    resource = at.get("resource", event.get("requestURI", ""))
    if sub := at.get("subresource"):
        resource += f"/{sub}"
    return Call(
        user=event.get("user", {}).get("username", ""),
        verb=event["verb"],
        group=at.get("apiGroup", ""),
        resource=resource,
        namespace=at.get("namespace", ""),
        name=at.get("name", ""),
        code=(event.get("responseStatus") or {}).get("code", 0),
        message=(event.get("responseStatus") or {}).get("message", ""),
    )
