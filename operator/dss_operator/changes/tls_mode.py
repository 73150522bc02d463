"""Moves a running cluster between the TLS modes `off`, `allow` and `require`.

Nodes in the modes `off` and `require` cannot talk to each other, so the pod templates never get a
mode that is two steps away from that of any pod. rollout.py restarts the pods after each step. The
current mode is read from the pods and their templates, so the operator needs no other record.
"""

from collections.abc import Mapping
from typing import Any, Final

from dss.deploy.kube.names import tls_mode_of
from dss.deploy.model import ROLES
from dss.server.common.internal_limits import PLAINTEXT_CLIENT_MS
from dss_operator.changes.context import ReconcileContext, member_ids
from dss_operator.changes.rollout import is_rolling
from dss_operator.clients.node_client import NodeError
from dss_operator.observe.members import is_idle, pods_by_member, replicas_of
from dss_operator.state import Observed

MODES: Final = ("off", "allow", "require")

Reports = Mapping[str, dict[str, Any] | NodeError]
"""Each member's response to `GET /v1/node`, or the error."""


def pod_modes(observed: Observed) -> set[str]:
    """Return the modes of the nodes' pods, including those that no StatefulSet owns just now."""
    return {
        tls_mode_of(pod)
        for pod in observed.pods.values()
        if pod["metadata"]["labels"].get("app.kubernetes.io/component") in ROLES
    }


def template_modes(observed: Observed, cluster: str) -> set[str]:
    sets = (observed.owned.get(("StatefulSet", f"{cluster}-{role}")) for role in ROLES)
    return {tls_mode_of(live["spec"]["template"]) for live in sets if live}


def next_mode(
    context: ReconcileContext, reports: Reports, *, has_certificates: bool, redis_has_tls: bool
) -> str:
    """Return the mode that the pod templates get now, and report the progress."""
    tls, observed = context.spec.tls, context.observed
    goal = "off" if not tls.enabled else "allow" if tls.mode == "Allow" else "require"
    templates = template_modes(observed, context.ref.name)
    pods = pod_modes(observed) or templates
    started = context.ever_ready or not all(map(is_idle, pods_by_member(observed).values()))
    if not started or pods <= {goal}:
        return goal
    mode, waiting = goal, ""
    if goal == "off":
        mode = "allow" if "require" in pods | templates else "off"
    elif pods | templates == {"off"}:
        waiting = _obstacle_to_allow(context, reports, has_certificates=has_certificates)
        mode = "off" if waiting else "allow"
    elif "off" in pods:
        mode = "allow"
    elif goal == "require" and "require" not in pods | templates:
        waiting = _obstacle_to_require(context, reports, redis_has_tls=redis_has_tls)
        mode = "allow" if waiting else "require"
    progress = waiting or f"the pods are restarting in the mode {mode}"
    context.findings.in_progress.append(("ChangingTLS", f"to the TLS mode {goal}: {progress}"))
    return mode


def plaintext_clients(reports: Reports) -> list[str]:
    return sorted(
        {
            f"{client['address']} ({client['name'] or 'unnamed'})"
            for tls in tls_reports(reports).values()
            for client in tls["plaintext_clients"]
        }
    )


def plaintext_nodes(reports: Reports) -> list[str]:
    return [member for member, tls in tls_reports(reports).items() if tls["plaintext_peers"]]


def tls_reports(reports: Reports) -> dict[str, dict[str, Any]]:
    """Return the `tls` object of each node that has reported one."""
    return {
        m: body["tls"] for m, body in reports.items() if isinstance(body, dict) and "tls" in body
    }


def _members(context: ReconcileContext) -> list[str]:
    counts = {role: replicas_of(context.observed, f"{context.ref.name}-{role}") for role in ROLES}
    return [member for role, count in counts.items() for member in member_ids(role, count)]


def _obstacle_to_allow(
    context: ReconcileContext, reports: Reports, *, has_certificates: bool
) -> str:
    """Return why the nodes cannot get TLS yet, or "" if they can."""
    if any(reason == "Upgrading" for reason, _ in context.findings.in_progress):
        return "waiting for the upgrade to finish"
    if not has_certificates:
        return "waiting for the certificates"
    silent = [member for member in _members(context) if not isinstance(reports.get(member), dict)]
    return f"{', '.join(silent)} did not respond" if silent else ""


def _obstacle_to_require(
    context: ReconcileContext, reports: Reports, *, redis_has_tls: bool
) -> str:
    """Return why the nodes cannot refuse plaintext yet, or "" if they can."""
    name, observed = context.ref.name, context.observed
    if any(is_rolling(observed, f"{name}-{role}") for role in ROLES):
        return "the pods are restarting in the mode allow"
    if context.spec.redis.enabled and not redis_has_tls:
        return "waiting for Redis to load its certificate (spec.redis.image must support TLS)"
    if silent := [member for member in _members(context) if member not in tls_reports(reports)]:
        return f"{', '.join(silent)} did not report on TLS"
    if nodes := plaintext_nodes(reports):
        return f"{', '.join(nodes)} still have plaintext links"
    if context.spec.tls.mode == "Require":
        return ""
    if plaintext_clients(reports):
        return (
            "clients still use plaintext (see status.tls.plaintextClients): switch them to "
            "https://, or set spec.tls.mode to Require"
        )
    # A node that has just restarted has forgotten its plaintext clients.
    if any(isinstance(b, dict) and b["uptime_ms"] < PLAINTEXT_CLIENT_MS for b in reports.values()):
        return "watching for plaintext clients for a minute"
    return ""
