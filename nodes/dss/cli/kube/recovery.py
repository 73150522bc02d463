"""`kubectl dss recover`: runs `dss recover --node` on the volume of each surviving member.

The command runs in temporary pods, because a member's own pod may be failing, and must be stopped.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dss.base.errors import EXIT_USAGE
from dss.cli.common.confirmation import can_ask, confirm
from dss.cli.common.http import CliError
from dss.cli.kube.kubectl import CLUSTERS, Cluster, Object
from dss.deploy.kube.nodes import POD_INDEX_LABEL

RECOVERY: Final = "dss.io/recovery"
"""The temporary pods' label, and the annotation that says how to resume a stopped cluster."""
_ROLES: Final = ("queue", "lock")
"""The order in which the nodes apply the plan, as in `dss recover --data-dir`."""
_CONTAINER_FIELDS: Final = (
    "name", "image", "imagePullPolicy", "securityContext", "resources", "env", "envFrom",
    "volumeMounts",
)  # fmt: skip


def recover(cluster: Cluster, args: argparse.Namespace) -> int:
    kubectl = cluster.kubectl
    sets = {role: kubectl.get("statefulset", f"{cluster.name}-{role}") for role in _ROLES}
    interrupted = (cluster.resource["metadata"].get("annotations") or {}).get(RECOVERY)
    before = {role: sets[role]["spec"]["replicas"] for role in _ROLES}
    before["paused"] = cluster.resource["spec"].get("paused", False)
    before |= json.loads(interrupted or "{}")
    survivors = _survivors(cluster, before, args.lost)
    step = ["--survivors=-", *["--force"] * args.force]
    step += ["--accept-lost-partitions"] * args.accept_lost_partitions
    must_resume = bool(interrupted) and not args.dry_run
    try:
        with _temporary_pods(cluster, sets, survivors, args.wait):
            reports = _reports(cluster, survivors, "--dry-run")
            code = kubectl.show(*_exec(cluster, survivors[0], *step, "--dry-run"), stdin=reports)
            if code or args.dry_run:
                return code
            if can_ask(args):
                confirm("stop the lock and queue nodes, and accept these losses?")
            must_resume = True
            _stop(cluster, before, survivors, args.wait)
            reports = _reports(cluster, survivors)
            for member in survivors:
                _log(f"recovering {member}")
                kubectl.output(*_exec(cluster, member, *step), stdin=reports)
    finally:
        # A half-applied plan is safe to start: the nodes that lack it stay out until a rerun.
        if must_resume:
            _scale(cluster, before)
            _patch(cluster, None, paused=before["paused"])
    print("Recovered. The members are starting: kubectl dss status")
    for pod in (f"{cluster.name}-{member}" for member in args.lost):
        namespace = cluster.resource["metadata"]["namespace"]
        print(
            f"{pod} rejoins once it has an empty volume: "
            f"kubectl -n {namespace} delete --wait=false pvc/data-{pod} pod/{pod}"
        )
    return 0


def _survivors(cluster: Cluster, replicas: Object, lost: list[str]) -> list[str]:
    """Return the members that have a volume, even an empty one, and are not declared lost."""
    members = [f"{role}-{n + 1}" for role in _ROLES for n in range(replicas[role])]
    if unknown := sorted(set(lost) - set(members)):
        raise CliError(f"--lost {unknown[0]}: expected one of {', '.join(members)}", EXIT_USAGE)
    bound = {
        pvc["metadata"]["name"].removeprefix(f"data-{cluster.name}-")
        for pvc in cluster.kubectl.items("persistentvolumeclaims")
        if pvc["status"].get("phase") == "Bound" and not pvc["metadata"].get("deletionTimestamp")
    }
    survivors = [member for member in members if member in bound and member not in lost]
    if not survivors:
        raise CliError("no lock or queue node has a volume: restore a backup (spec.restoreFrom)")
    return survivors


@contextmanager
def _temporary_pods(
    cluster: Cluster, sets: dict[str, Object], members: list[str], wait_s: float
) -> Iterator[None]:
    kubectl, pods = cluster.kubectl, cluster.pods()
    selector = f"--selector={RECOVERY}={cluster.name}"
    # A pod on a lost machine never confirms its end. The data directory's lock makes --force safe.
    delete = ("delete", "pods", selector, "--force", "--wait=false")
    kubectl.output(*delete)
    try:
        _log(f"mounting the volumes of {', '.join(members)}")
        for member in members:
            template = sets[member.partition("-")[0]]["spec"]["template"]
            pod = _pod(cluster, member, template, pods.get(member))
            kubectl.output("create", "--filename=-", stdin=json.dumps(pod))
        for member in members:
            name = f"pod/{_pod_name(cluster, member)}"
            try:
                kubectl.output("wait", name, "--for=condition=Ready", f"--timeout={wait_s:.0f}s")
            except CliError as error:
                raise CliError(
                    f"cannot mount the volume of {member} ({error}). If the volume or its machine "
                    f"is lost for good, add: --lost {member}"
                ) from None
        yield
    finally:
        kubectl.output(*delete)


def _pod(cluster: Cluster, member: str, template: Object, running: Object | None) -> Object:
    """Return an idle pod with a member's settings and volume, which no Service or owner selects."""
    role, _, ordinal = member.partition("-")
    omitted = ("initContainers", "topologySpreadConstraints", "readinessGates")
    spec = {key: value for key, value in template["spec"].items() if key not in omitted}
    spec["affinity"] = {"nodeAffinity": spec.get("affinity", {}).get("nodeAffinity")}
    [node] = [each for each in spec["containers"] if each["name"] == role]
    container = {field: node[field] for field in _CONTAINER_FIELDS if field in node}
    claim = {"claimName": f"data-{cluster.name}-{member}"}
    spec |= {
        "containers": [container | {"command": ["sleep", "86400"]}],
        "volumes": [*spec["volumes"], {"name": "data", "persistentVolumeClaim": claim}],
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        # Most volumes attach to one machine at a time.
        "nodeName": running["spec"].get("nodeName") if running else None,
    }
    labels = {
        key: value
        for key, value in template["metadata"]["labels"].items()
        if not key.startswith(("dss.io/", "app.kubernetes.io/"))
    }
    metadata = {
        "name": _pod_name(cluster, member),
        "labels": labels | {RECOVERY: cluster.name, POD_INDEX_LABEL: ordinal},
        "annotations": template["metadata"].get("annotations"),
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def _pod_name(cluster: Cluster, member: str) -> str:
    return f"{cluster.name}-{member}-recover"


def _exec(cluster: Cluster, member: str, *options: str) -> list[str]:
    pod = _pod_name(cluster, member)
    return ["exec", "--stdin", pod, "--", "dss", "recover", "--node", *options]


def _reports(cluster: Cluster, members: list[str], *options: str) -> str:
    lines = []
    for member in members:
        _log(f"reading {member}")
        try:
            lines.append(cluster.kubectl.output(*_exec(cluster, member, "--report", *options)))
        except CliError as error:
            advice = f"Retry, or recover without this volume: --lost {member}"
            raise CliError(f"{member}: {error}\n{advice}") from None
    return "".join(lines)


def _stop(cluster: Cluster, before: Object, members: list[str], wait_s: float) -> None:
    _log("pausing the operator, and stopping the lock and queue nodes")
    kubectl = cluster.kubectl
    generation = _patch(cluster, json.dumps(before), paused=True)["metadata"]["generation"]
    with suppress(CliError):  # The operator may have been lost too.
        seen = f"--for=jsonpath={{.status.observedGeneration}}={generation}"
        kubectl.output("wait", f"{CLUSTERS}/{cluster.name}", seen, "--timeout=60s")
    _scale(cluster, dict.fromkeys(_ROLES, 0))
    for member in members:
        pod = f"pod/{cluster.name}-{member}"
        kubectl.output("wait", pod, "--for=delete", f"--timeout={wait_s:.0f}s")


def _scale(cluster: Cluster, replicas: Object) -> None:
    for role in _ROLES:
        name = f"statefulset/{cluster.name}-{role}"
        cluster.kubectl.output("scale", name, f"--replicas={replicas[role]}")


def _patch(cluster: Cluster, note: str | None, *, paused: bool) -> Object:
    change = json.dumps({"metadata": {"annotations": {RECOVERY: note}}, "spec": {"paused": paused}})
    options = ("--type=merge", f"--patch={change}", "--output=json")
    return dict(json.loads(cluster.kubectl.output("patch", CLUSTERS, cluster.name, *options)))


def _log(step: str) -> None:
    print(step, file=sys.stderr, flush=True)
