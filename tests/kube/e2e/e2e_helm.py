"""Manage a Helm release of charts/dss-operator."""

from pathlib import Path
from typing import Final

import pytest
from e2e_kubectl import Object

from helpers.processes.helm import CHART, NAME, helm, helm_command

if helm_command() is None:
    pytest.skip("NO HELM, so the chart is not installed", allow_module_level=True)

ACTION_S: Final = 300


class Release:
    """Runs `helm install`, `upgrade`, `rollback`, `test` and `uninstall` in one namespace."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace

    def _run(self, *args: str, values: Object | None = None) -> str:
        args = (*args, "--namespace", self.namespace, f"--timeout={ACTION_S}s")
        return helm(*args, values=values, timeout_s=ACTION_S + 60)

    def install(self, values: Object, *options: str) -> None:
        self._run("install", NAME, str(CHART), "--wait", *options, values=values)

    def upgrade(self, values: Object, chart: Path = CHART) -> None:
        self._run("upgrade", NAME, str(chart), "--wait", values=values)

    def rollback(self) -> None:
        self._run("rollback", NAME, "--wait")

    def test(self) -> str:
        """Run `helm test` and return its output, which includes the test pod's log."""
        return self._run("test", NAME, "--logs")

    def uninstall(self) -> None:
        self._run("uninstall", NAME, "--ignore-not-found", "--wait")
