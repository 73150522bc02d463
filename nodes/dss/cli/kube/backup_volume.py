"""`kubectl dss backups`, which lists the backups on a PVC from a temporary pod.

It needs no DSSCluster, DSSBackup or operator, because the accident may have deleted them all.
"""

import argparse
import contextlib
import json
import secrets
import time
from typing import Final

from dss.base.errors import EXIT_TRY_AGAIN
from dss.cli.backup.listing import show
from dss.cli.common.http import CliError
from dss.cli.common.output import Output, escape_controls
from dss.cli.kube.kubectl import Kubectl, Object
from dss.deploy.kube.backup import CLAIM_PATH
from dss.deploy.kube.pods import container_security, mount, security_context

POLL_INTERVAL_S: Final = 1.0
POD_GRACE_S: Final = 60
"""How much longer than --wait the pod may run. It then frees the PVC even if kubectl was killed."""


def list_backups(kubectl: Kubectl, args: argparse.Namespace) -> int:
    """List the backups on a PVC, with the paths that `spec.restoreFrom` takes."""
    kubectl.get("persistentvolumeclaim", args.claim)  # A pod would wait for a missing PVC.
    name = f"dss-list-backups-{secrets.token_hex(3)}"
    kubectl.output("create", "--filename=-", stdin=json.dumps(_pod(name, args)))
    try:
        exit_code = _wait_for_exit(kubectl, name, args.wait)
        log = kubectl.output("logs", name, "--container=list")
    finally:
        with contextlib.suppress(CliError):  # A cleanup error must not hide the result.
            kubectl.output("delete", "pod", name, "--wait=false")
    try:
        document = json.loads(log)
    except ValueError:
        document = {"message": log.strip().rpartition("\n")[2]}
    if exit_code or "backups" not in document:
        cause = escape_controls(document.get("message") or "no output")
        raise CliError(f"`dss backups` failed in the image {args.image}: {cause}")
    for backup in document["backups"]:
        del backup["location"]  # That path existed only in the pod.
    show(Output(args.json), document, f"the PVC {args.claim}", name="path")
    return 0


def _pod(name: str, args: argparse.Namespace) -> Object:
    container = {
        "name": "list",
        "image": args.image,
        "imagePullPolicy": "IfNotPresent",
        "command": ["dss", "backups", CLAIM_PATH, "--json"],
        "resources": {
            "requests": {"cpu": "50m", "memory": "128Mi"},
            "limits": {"cpu": "1", "memory": "512Mi"},
        },
        "securityContext": container_security(),
        "volumeMounts": [mount("backup", CLAIM_PATH)],
    }
    claim = {"claimName": args.claim, "readOnly": True}
    spec = {
        "restartPolicy": "Never",
        "activeDeadlineSeconds": int(args.wait) + POD_GRACE_S,
        "terminationGracePeriodSeconds": 1,
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        # The image's user wrote the backups, unless the platform assigns the user to both pods.
        "securityContext": security_context(None),
        "containers": [container],
        "volumes": [{"name": "backup", "persistentVolumeClaim": claim}],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def _wait_for_exit(kubectl: Kubectl, name: str, wait_s: float) -> int:
    """Wait until the pod's own container has exited, and return its exit code."""
    deadline = time.monotonic() + wait_s
    while True:
        status = kubectl.get("pod", name).get("status", {})
        # The pod's phase is not enough, because an injected sidecar may never exit.
        containers = status.get("containerStatuses", ())
        state: Object = next((each["state"] for each in containers if each["name"] == "list"), {})
        if "terminated" in state:
            return int(state["terminated"]["exitCode"])
        causes = [status, state.get("waiting", {}), *status.get("conditions", ())]
        cause = next((each["message"] for each in causes if each.get("message")), "no status")
        if status.get("phase") == "Failed" or time.monotonic() >= deadline:
            raise CliError(
                f"the pod that mounts the PVC did not finish: {escape_controls(cause)}. Check "
                "--image, and that no pod on another machine uses the PVC",
                EXIT_TRY_AGAIN,
            )
        time.sleep(POLL_INTERVAL_S)
