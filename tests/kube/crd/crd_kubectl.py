"""Helpers for the CRD tests: kubectl calls, a temporary namespace and DSSCluster manifests."""

import json
import shutil
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[3]
CALL_S: Final = 60.0
Object = dict[str, Any]


def _command() -> str:
    in_venv = Path(sys.executable).parent / "kubectl"
    return str(in_venv) if in_venv.exists() else shutil.which("kubectl") or "kubectl"


def kubectl(*arguments: str, document: Object | None = None) -> subprocess.CompletedProcess[str]:
    """Run kubectl. Retry while the API server is unreachable, since other tests may restart it."""
    end = time.monotonic() + CALL_S
    while True:
        result = subprocess.run(
            [_command(), *arguments],
            input=None if document is None else json.dumps(document),
            capture_output=True,
            text=True,
            timeout=CALL_S,
        )
        unreachable = "was refused" in result.stderr or "etcdserver" in result.stderr
        if not unreachable or time.monotonic() > end:
            return result
        time.sleep(1)


def kubectl_ok(*arguments: str, document: Object | None = None) -> str:
    """Run kubectl, assert that it succeeds, and return its standard output."""
    result = kubectl(*arguments, document=document)
    assert result.returncode == 0, f"kubectl {' '.join(arguments)}: {result.stderr}"
    return result.stdout


@contextmanager
def namespace() -> Iterator[str]:
    """Yield a new namespace that enforces restricted pods. Start its deletion afterwards."""
    name = f"topo-{uuid.uuid4().hex[:8]}"
    level = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    kubectl_ok(
        "create", "-f", "-",
        document={
            "apiVersion": "v1", "kind": "Namespace",
            "metadata": {"name": name, "labels": level | {"dss.io/test": "crd"}},
        },
    )  # fmt: skip
    try:
        yield name
    finally:
        kubectl("delete", "namespace", name, "--wait=false")


def merged(base: Object, over: Object) -> Object:
    result = dict(base)
    for key, value in over.items():
        below = result.get(key)
        both = isinstance(value, dict) and isinstance(below, dict)
        result[key] = merged(below, value) if both else value
    return result


def cluster(namespace: str, spec: Object, name: str = "demo") -> Object:
    """Return a DSSCluster manifest. It is paused, so that a running operator ignores it."""
    return {
        "apiVersion": "dss.io/v1alpha1",
        "kind": "DSSCluster",
        "metadata": {"name": name, "namespace": namespace},
        "spec": merged({"paused": True}, spec),
    }
