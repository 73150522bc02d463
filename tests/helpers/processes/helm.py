"""Run `helm` on charts/dss-operator."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

CHART: Final = Path(__file__).parents[3] / "charts/dss-operator"
NAME: Final = "dss-operator"
"""The release name that all tests use."""


class HelmFailed(Exception):
    """Helm exited with an error. The message contains its standard error."""


def helm_command() -> str | None:
    """Find `helm` in the virtual environment, where `make e2e-kube` installs it, or on PATH."""
    in_venv = Path(sys.executable).parent / "helm"
    return str(in_venv) if in_venv.exists() else shutil.which("helm")


def helm(*args: str, values: dict[str, Any] | None = None, timeout_s: float = 60) -> str:
    """Run `helm` and return its standard output. Raise HelmFailed if it fails."""
    command = [helm_command() or "helm", *args]
    if values is not None:
        command += ["--values", "-"]
    done = subprocess.run(
        command, input=json.dumps(values), capture_output=True, text=True, timeout=timeout_s
    )
    if done.returncode:
        raise HelmFailed(f"helm {' '.join(args)}: {done.stderr.strip()[-3000:]}")
    return done.stdout


def templates(values: dict[str, Any], namespace: str) -> dict[str, str]:
    """Run `helm template` and return the rendered text of each template, by file name."""
    text = helm("template", NAME, str(CHART), "--namespace", namespace, values=values)
    files: dict[str, str] = {}
    for part in re.split(r"^---\n# Source: ", text, flags=re.MULTILINE)[1:]:
        path, _, body = part.partition("\n")
        name = Path(path).name
        files[name] = f"{files[name]}---\n{body}" if name in files else body
    return files


def notes(values: dict[str, Any], namespace: str) -> str:
    """Return the notes that `helm install` would print."""
    args = ("install", NAME, str(CHART), "--dry-run=client", "--namespace", namespace)
    return helm(*args, values=values).partition("\nNOTES:\n")[2]
