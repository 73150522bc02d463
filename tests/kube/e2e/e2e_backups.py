"""Helpers that create DSSBackups and run `kubectl dss`."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from e2e_dss import Cluster
from e2e_kubectl import Object, condition

from helpers.waiting import wait_until

PVC = {"claimName": "backups"}


def plugin(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return subprocess.run(
        ["kubectl", "dss", "-n", cluster.namespace, "-c", cluster.name, *words],
        env=os.environ | {"PATH": path}, capture_output=True, text=True, timeout=700, check=False,
    )  # fmt: skip


def plugin_json(cluster: Cluster, *words: str) -> Any:
    done = plugin(cluster, *words, "--json")
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


def make(cluster: Cluster, kind: str, name: str, **body: Any) -> None:
    version = "dss.io/v1alpha1" if kind == "DSSBackup" else "v1"
    metadata = {"name": name, "namespace": cluster.namespace, "labels": {"test": "backup"}}
    cluster.kubectl.apply({"apiVersion": version, "kind": kind, "metadata": metadata, **body})


def back_up(cluster: Cluster, name: str, **spec: Any) -> None:
    make(cluster, "DSSBackup", name, spec={"cluster": cluster.name} | spec)


def wait_for_backup(cluster: Cluster, name: str, reason: str, fragment: str = "") -> Object:
    """Wait until a DSSBackup has `reason` and `fragment` in its message. Return its status."""

    def found() -> Object:
        obj = cluster.kubectl.get("-n", cluster.namespace, "dssbackup", name)
        has, message = (condition(obj, "Ready", field) for field in ("reason", "message"))
        assert has != "Failed" or reason == "Failed", message
        return obj["status"] if has == reason and fragment in message else {}

    return wait_until(f"{name} is {reason}", found, 300, every_s=1)


def remove_backups(cluster: Cluster) -> None:
    delete = ("-n", cluster.namespace, "delete")
    cluster.kubectl(*delete, "dssbackups", "--all")
    cluster.kubectl(*delete, "pvc,pod,service,secret", "-l", "test=backup", timeout_s=300)
