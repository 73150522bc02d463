"""The read-only `kubectl dss` commands.

Except for `status --live`, they query only the API server, so they work while all nodes are down.
"""

import argparse
import sys
from typing import Final

from dss.base.errors import EXIT_FAILED, EXIT_USAGE
from dss.cli.common.http import ROLES, CliError
from dss.cli.common.output import GOOD, Output, Styled, escape_controls
from dss.cli.kube.kubectl import Cluster, Object, is_ready, ready_condition
from dss.cli.kube.resources import unready_resources
from dss.deploy.kube.secrets import TOKENS

_STREAMS_MAX: Final = 64
"""The limit on concurrent log streams. kubectl's default is 5; a cluster has up to 45 containers.
"""
_UNREADY_MAX: Final = 20
"""The most queues and users that `status` lists. One cause can affect thousands of them."""


def status(cluster: Cluster, args: argparse.Namespace) -> int:
    """Print the cluster's status. Exit with 1 if it is not Ready, or if it is Degraded."""
    if args.live:
        return cluster.dss("status", *(["--json"] if args.json else []))
    reported, backups, output = cluster.status, _backups(cluster), Output(args.json)
    identity = {"namespace": cluster.resource["metadata"]["namespace"], "name": cluster.name}
    counts = ", ".join(f"{role} {reported.get(role, {}).get('ready', '-')}" for role in ROLES)
    leader_id = reported.get("leader") or "none"
    head = f"{identity['namespace']}/{cluster.name}: {counts}; leader {leader_id}"
    if state := reported.get("redis", {}).get("state"):
        head += f"; Redis {state}, primary {reported['redis'].get('primary', 'none')}"
    unready = unready_resources(cluster)
    listed = {
        "backups": backups,
        "unready_resources": unready[:_UNREADY_MAX],
        "unready_resources_total": len(unready),
    }
    output.show(identity | reported | listed, head, *_tls_lines(reported), "")
    header = ("type", "status", "reason", "message")
    rows = [[each[key] for key in header] for each in reported.get("conditions", [])]
    if not args.json:
        output.table(None, ("condition", *header[1:]), rows, "not reconciled by the operator yet")
        output.show(None, "")
        _table(output, backups, "no backups")
        _show_unready(output, unready)
    degraded = any(row[:2] == ["Degraded", "True"] for row in rows)
    return 0 if is_ready(cluster.resource) and not degraded else EXIT_FAILED


def _show_unready(output: Output, unready: list[Object]) -> None:
    if unready:
        output.show(None, "", "queues and users that are not ready:")
        _table(output, unready[:_UNREADY_MAX], "")
    if (more := len(unready) - _UNREADY_MAX) > 0:
        output.show(None, f"and {more} more: kubectl get dssqueues,dssusers --all-namespaces")


def _tls_lines(reported: Object) -> list[str]:
    if not (tls := reported.get("tls")):
        return []
    details = {
        "certificates valid until": tls.get("certificateExpiresAt"),
        "CA valid until": tls.get("caExpiresAt"),
        "CA rotation": tls.get("caRotation"),
        "nodes with plaintext links": ", ".join(tls.get("plaintextNodes", ())),
        "plaintext clients": ", ".join(tls.get("plaintextClients", ())),
    }
    lines = (f"  {name}: {escape_controls(text)}" for name, text in details.items() if text)
    return [f"TLS {tls['mode']}", *lines]


def _backups(cluster: Cluster) -> list[Object]:
    try:
        found = cluster.backups()
    except CliError as error:
        print(f"cannot list the backups: {error}", file=sys.stderr)
        return []
    return [
        {
            "backup": each["metadata"]["name"],
            "schedule": each["spec"]["schedule"],
            "last_success": each.get("status", {}).get("lastSuccessfulBackup", {}).get("at"),
            "state": ready_condition(each).get("reason"),
            "message": ready_condition(each).get("message"),
        }
        for each in found
    ]


def members(cluster: Cluster, args: argparse.Namespace) -> int:
    machines = {member: pod["spec"].get("nodeName") for member, pod in cluster.pods().items()}
    rows = [
        {
            "member": each["id"],
            "machine": machines.get(each["id"]),
            "role": each.get("role"),
            "healthy": each.get("healthy"),
            "caught_up": each.get("caughtUp"),
            "version": each.get("version"),
            "message": each.get("message"),
        }
        for role in ROLES
        for each in cluster.status.get(role, {}).get("members", [])
    ]
    _table(Output(args.json), rows, "not reconciled by the operator yet")
    return 0


def logs(cluster: Cluster, args: argparse.Namespace) -> int:
    options = ["--prefix", "--all-containers", "--ignore-errors", f"--tail={args.tail}"]
    options += [f"--{flag}" for flag in ("follow", "previous") if getattr(args, flag)]
    options += [f"--since={args.since}"] if args.since else []
    options += [f"--max-log-requests={_STREAMS_MAX}"]
    return cluster.kubectl.show("logs", _log_selector(cluster, args.target), *options)


def _log_selector(cluster: Cluster, word: str) -> str:
    """Return the `kubectl logs` argument that selects the pods that `word` names.

    `word` is a node role (such as `lock`), a node id (such as `lock-1`), or one of the keywords
    `leader` and `backup`.
    """
    if word == "backup":
        names = ",".join(each["metadata"]["name"] for each in cluster.backups())
        return f"--selector=dss.io/backup in ({names})"
    if word == "leader":
        word = leader(cluster)
    pods = cluster.pods()
    if word in pods:
        return f"pod/{cluster.name}-{word}"
    roles = sorted({member.rpartition("-")[0] for member in pods})
    if word and word not in roles:
        known = ", ".join([*roles, "leader", "backup"])
        raise CliError(
            f"no pods match {word}: expected {known} or a member such as lock-1", EXIT_USAGE
        )
    chosen = word or ",".join(ROLES)
    return f"--selector={cluster.selector},app.kubernetes.io/component in ({chosen})"


def leader(cluster: Cluster) -> str:
    if not cluster.status.get("leader"):
        raise CliError("the lock nodes have no leader. For details: kubectl dss status")
    return str(cluster.status["leader"])


def tokens(cluster: Cluster, args: argparse.Namespace) -> int:
    """List the API tokens' names and roles, or print one named token's value."""
    auth = cluster.resource["spec"]["auth"]
    if not auth["enabled"]:
        raise CliError(f"{cluster.name} does not use tokens: spec.auth.enabled is false")
    own = cluster.secret(f"{cluster.name}-tokens")
    found = {name: (role, own[name]) for name, role in TOKENS.items() if name in own}
    for secret in auth.get("tokenSecrets", []):
        try:
            values = cluster.secret(secret["name"])
        except CliError as error:
            print(error, file=sys.stderr)
            continue
        found |= {f"{secret['name']}/{key}": (secret["role"], values[key]) for key in values}
    output = Output(args.json)
    if not args.name:
        _table(output, [{"token": name, "role": found[name][0]} for name in found], "no tokens")
    elif args.name in found:
        role, value = found[args.name]
        output.show({"token": args.name, "role": role, "value": value}, value)
    else:
        raise CliError(f"no token {args.name}: expected one of {', '.join(found)}", EXIT_USAGE)
    return 0


def _table(output: Output, rows: list[Object], empty: str) -> None:
    header = [key.replace("_", " ") for key in rows[0]] if rows else []
    cells = [[_styled(key, value) for key, value in row.items()] for row in rows]
    output.table(rows, header, cells, empty)


def _styled(key: str, value: object) -> object:
    return Styled("leader", GOOD) if (key, value) == ("role", "leader") else value
