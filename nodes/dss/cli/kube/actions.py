"""The `kubectl dss` commands that modify a cluster."""

import argparse
import json
import sys
import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

from dss.base.errors import EXIT_FAILED, EXIT_TRY_AGAIN, EXIT_USAGE
from dss.cli.cluster.store import confirm_promotion
from dss.cli.common.http import CliError, HttpClient, Problem
from dss.cli.common.output import Output, escape_controls
from dss.cli.kube.kubectl import BACKUPS, CLUSTERS, Cluster, Object, ready_condition
from dss.cli.kube.views import leader
from dss.deploy.backup_crd import VOLUME_RETAINED
from dss.deploy.kube.move import MOVE_TO, REQUESTED_AT, Move, recorded_move, requested_machine
from dss.deploy.kube.names import ClusterRef, service_host
from dss.deploy.model import ROLES

POLL_INTERVAL_S: Final = 1.0
_CLUSTER_CHARS_MAX: Final = 29
"""How much of the cluster's name fits in a generated DSSBackup name, before the timestamp."""


def hand_over(cluster: Cluster, args: argparse.Namespace) -> int:
    """Transfer the leadership of all Raft groups that one node leads to other nodes.

    Exit with 1 if any transfer fails.
    """
    member = args.member or leader(cluster)
    voters = [each for each in cluster.pods() if each.startswith(("lock-", "queue-"))]
    for named in filter(None, (member, args.to)):
        if named not in voters:
            raise CliError(f"{named}: expected one of {', '.join(voters)}", EXIT_USAGE)
    with cluster.node(member) as node:
        groups = node.request("any", "GET", "/v1/raft/status").json()["groups"]
        done = [_transfer(node, group, args.to) for group in groups if group["role"] == "leader"]
    rows = [list(each.values()) for each in done]
    Output(args.json).table(done, ("group", "leader", "problem"), rows, f"{member} leads no groups")
    return EXIT_FAILED if any(each["problem"] for each in done) else 0


def _transfer(node: HttpClient, group: Object, to: str | None) -> Object:
    unchanged = {"group_id": group["group_id"], "leader": group["leader"], "problem": ""}
    if len(group["voters"]) == 1:
        return unchanged | {"problem": "it is the only voter"}
    body = {"group_id": group["group_id"], "to": to}
    try:
        response = node.request("any", "POST", "/v1/raft/transfer", body)
    except Problem as problem:
        if problem.code == "not_leader":  # leadership has already moved
            return unchanged | {"leader": problem.document.get("leader")}
        return unchanged | {"problem": str(problem)}
    return unchanged | {"leader": response.json()["leader"]}


def replace(cluster: Cluster, args: argparse.Namespace) -> int:
    return cluster.dss("members", "replace", args.member, *(["--json"] if args.json else []))


def move(cluster: Cluster, args: argparse.Namespace) -> int:
    """Ask the operator to move a member, and wait for the result."""
    pods = cluster.pods()
    members = [each for each in pods if each.rpartition("-")[0] in (*ROLES, "redis")]
    if args.member not in members:
        raise CliError(f"{args.member}: expected one of {', '.join(members)}", EXIT_USAGE)
    if cluster.resource["spec"].get("paused"):
        raise CliError("the operator moves no member while spec.paused is true")
    for condition in cluster.status.get("conditions", ()):
        if condition["reason"] in ("Forming", "InvalidSpec"):
            cause = escape_controls(f"{condition['reason']}: {condition['message']}")
            raise CliError(f"the operator moves no member while the cluster reports {cause}")
    earlier, pod = _last_move(cluster), f"{cluster.name}-{args.member}"
    # A repeated command follows the running move, instead of requesting a second one.
    if (earlier.member, earlier.phase) == (args.member, "Running"):
        target = earlier.target or requested_machine(pods[args.member])
        if args.to not in ("", target):
            place = escape_controls(target or "a free machine")
            raise CliError(f"{args.member} is moving to {place}. Retry later", EXIT_TRY_AGAIN)
        earlier = Move()
    else:
        cluster.kubectl.output("annotate", "--overwrite", "pod", pod, f"{MOVE_TO}={args.to}")
        with suppress(CliError):  # without this permission, the next periodic reconcile responds
            wake = f"{REQUESTED_AT}={datetime.now(UTC).isoformat()}"
            cluster.kubectl.output("annotate", "--overwrite", CLUSTERS, cluster.name, wake)
    message = _wait_for_move(cluster, args, earlier) if args.wait else "the move is requested"
    Output(args.json).show({"member": args.member, "message": message}, message)
    return 0


def _last_move(cluster: Cluster) -> Move:
    return recorded_move(cluster.kubectl.get("configmap", f"{cluster.name}-peers"))


def _wait_for_move(cluster: Cluster, args: argparse.Namespace, earlier: Move) -> str:
    deadline, last_state = time.monotonic() + args.wait, ""
    while True:
        found, state = _last_move(cluster), "waiting for the operator"
        if found.member == args.member and found.started != earlier.started:
            state = escape_controls(found.message)
            if found.phase == "Succeeded":
                return state
            if found.phase == "Failed":
                raise CliError(state)
        elif found.phase == "Running":
            state = escape_controls(f"waiting for the move of {found.member}")
        if time.monotonic() >= deadline:
            raise CliError(
                f"{state}; not finished after {args.wait:g} s. To withdraw the request: "
                f"kubectl annotate pod {cluster.name}-{args.member} {MOVE_TO}-",
                EXIT_TRY_AGAIN,
            )
        if state != last_state:
            print(last_state := state, file=sys.stderr)
        time.sleep(POLL_INTERVAL_S)


def promote(cluster: Cluster, args: argparse.Namespace) -> int:
    confirm_promotion(args, args.server)
    ref = ClusterRef(name=cluster.name, namespace=cluster.resource["metadata"]["namespace"], uid="")
    flags = [f"--{flag}" for flag in ("force", "json") if getattr(args, flag)]
    return cluster.dss("store", "promote", service_host(ref, args.server), *flags)


def backup(cluster: Cluster, args: argparse.Namespace) -> int:
    """Create a one-off DSSBackup, and wait for it to finish."""
    now = time.strftime("%Y%m%d-%H%M%S", time.gmtime())
    name = args.name or f"{cluster.name[:_CLUSTER_CHARS_MAX]}-{now}"
    spec = {"to": {"claimName": args.claim}} if args.claim else _copy_spec(cluster, args.like)
    if args.require_complete is not None:
        spec["requireComplete"] = args.require_complete
    resource = {
        "apiVersion": cluster.resource["apiVersion"],
        "kind": "DSSBackup",
        "metadata": {"name": name},
        "spec": spec | {"cluster": cluster.name, "keep": 0},
    }
    cluster.kubectl.output("create", "--filename=-", stdin=json.dumps(resource))
    if not args.wait:
        Output(args.json).show({"name": name}, f"dssbackup/{name} started")
        return 0
    status = _wait_for_backup(cluster, name, args.wait)
    backup_info = status["lastSuccessfulBackup"]
    if error := backup_info.get("cacheError"):
        problem = f"the backup lacks cache values: {escape_controls(error)}"
        if spec.get("requireComplete") is not False:  # An older operator reports success.
            raise CliError(f"dssbackup/{name}: {problem}", code="backup_incomplete")
        print(f"warning: {problem}", file=sys.stderr)
    for condition in status["conditions"]:
        if condition["type"] == VOLUME_RETAINED and condition["status"] != "True":
            print(f"warning: {escape_controls(condition['message'])}", file=sys.stderr)
    line = (
        f"dssbackup/{name}: {backup_info.get('bytes', '?')} bytes in {backup_info.get('path', '?')}"
    )
    Output(args.json).show({"name": name} | backup_info, line)
    return 0


def _copy_spec(cluster: Cluster, name: str | None) -> Object:
    """Return the destination and the options for a new backup, from an existing DSSBackup.

    `name` is the DSSBackup to copy from. If it is None, copy from the first DSSBackup that has a
    schedule. In that case, all the scheduled ones must have the same destination.
    """
    specs = {each["metadata"]["name"]: each["spec"] for each in cluster.backups()}
    chosen = [spec for each, spec in specs.items() if (each == name if name else spec["schedule"])]
    if not chosen or any(spec["to"] != chosen[0]["to"] for spec in chosen):
        known = f"one of {', '.join(specs)}" if specs else f"a DSSBackup; {cluster.name} has none"
        raise CliError(f"specify a destination: --claim PVC, or --like {known}", EXIT_USAGE)
    copied = (
        "to", "resources", "timeoutSeconds", "include", "exclude", "cachePrefixes",
        "requireComplete", "podTemplate",
    )  # fmt: skip
    return {key: value for key, value in chosen[0].items() if key in copied}


def _wait_for_backup(cluster: Cluster, name: str, wait_s: float) -> Object:
    """Wait until a one-off DSSBackup has succeeded, and return its status."""
    deadline, last_state = time.monotonic() + wait_s, ""
    while True:
        found = cluster.kubectl.get(BACKUPS, name)
        ready = ready_condition(found)
        if ready.get("reason") == "Succeeded":
            return dict(found["status"])
        state = escape_controls(
            f"dssbackup/{name}: {ready.get('message', 'waiting for the operator')}"
        )
        if ready.get("reason") in ("Failed", "Refused", "MissingDependency"):
            raise CliError(state)
        if time.monotonic() >= deadline:
            raise CliError(f"{state}; still running after {wait_s:g} s", EXIT_TRY_AGAIN)
        if state != last_state:
            print(last_state := state, file=sys.stderr)
        time.sleep(POLL_INTERVAL_S)
