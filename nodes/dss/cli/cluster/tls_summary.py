"""The part of `dss status` that reports expiry dates and plaintext connections."""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final

from dss.server.common.internal_limits import CERTIFICATE_WARNING_DAYS

_SHOWN_MAX: Final = 5
_DAY_MS: Final = 86_400_000

Reports = Mapping[str, Mapping[str, Any] | None]
"""Maps each responding node's id to the `tls` object of its status, or to None if TLS is off."""


def tls_problems(reports: Reports) -> list[str]:
    """Return the nodes' failed reloads, and the certificates that expire soon."""
    problems = []
    now_ms = time.time() * 1_000
    for node_id, report in reports.items():
        if report is None:
            continue
        if report["problem"]:
            problems.append(f"{node_id} keeps its previous certificate: {report['problem']}")
        for what, at_ms in (("certificate", report["expires_ms"]), ("CA", report["ca_expires_ms"])):
            if at_ms < now_ms + CERTIFICATE_WARNING_DAYS * _DAY_MS:
                verb = "expired" if at_ms < now_ms else "expires"
                problems.append(f"{node_id}: its {what} {verb} on {_date(at_ms)}. Renew it")
    return problems


def tls_lines(reports: Reports) -> list[str]:
    """Return the lines that describe the cluster's use of TLS, or none if no node has it on."""
    enabled = {node_id: report for node_id, report in reports.items() if report is not None}
    if not enabled:
        return []
    by_mode: dict[str, list[str]] = {}
    for node_id, report in reports.items():
        by_mode.setdefault(report["mode"] if report else "off", []).append(node_id)
    modes = "; ".join(
        mode if len(by_mode) == 1 else f"{mode} on {', '.join(nodes)}"
        for mode, nodes in by_mode.items()
    )
    first_ms = min(report["expires_ms"] for report in enabled.values())
    ca_ms = min(report["ca_expires_ms"] for report in enabled.values())
    lines = [f"TLS {modes}; certificates valid until {_date(first_ms)}, CA until {_date(ca_ms)}"]
    if len({frozenset(report["ca_sha256"]) for report in enabled.values()}) > 1:
        lines.append("the nodes trust different CA bundles")
    elif (count := len(next(iter(enabled.values()))["ca_sha256"])) > 1:
        lines.append(f"each of these nodes trusts the same {count} CAs")
    if "allow" in by_mode:
        links = {
            " to ".join(sorted((node_id, peer)))
            for node_id, report in enabled.items()
            for peer in report["plaintext_peers"]
        }
        clients = {
            f"{client['address']} ({client['name'] or 'unnamed'})"
            for report in enabled.values()
            for client in report["plaintext_clients"]
        }
        lines.append(f"plaintext links: {_some(links)}")
        lines.append(f"plaintext clients in the last minute: {_some(clients)}")
    return lines


def _some(items: set[str]) -> str:
    more = f", and {len(items) - _SHOWN_MAX} more" if len(items) > _SHOWN_MAX else ""
    return ", ".join(sorted(items)[:_SHOWN_MAX]) + more or "none"


def _date(at_ms: int) -> str:
    return f"{datetime.fromtimestamp(at_ms / 1_000, UTC):%Y-%m-%d}"
