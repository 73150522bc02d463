"""Asks every node for its own state, for `dss status` and `dss doctor`."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final

from dss.base.installation import WrongInstallation, differ
from dss.cli.common.http import CliError, HttpClient, Problem, parse_node_list
from dss.server.common.node_problems import describe

_TIMEOUT_S: Final = 2.0
"""The timeout of the first request to a node. For a slower node, its peers' view is used."""
_PROBES_MAX: Final = 32
_CONNECT_MS: Final = 5_000
"""A node that has run for less than this may still be connecting to its peers."""
_REPORTED: Final = (
    "tls", "problems", "uptime_ms", "links_down", "links_silent", "unreached_homes",
    "overloaded_ago_ms",
)  # fmt: skip

Probe = dict[str, Any]


def probe_cluster(client: HttpClient) -> tuple[dict[str, Any], dict[str, Probe]]:
    """Return one node's `GET /v1/cluster`, and the state of each responding node by its id.

    The configured endpoints and the advertised URLs are both probed, because either set may be
    unreachable from this machine. The endpoints come first, so that a hung one is awaited once.
    """
    probe = partial(_probe, client)
    with ThreadPoolExecutor(_PROBES_MAX) as pool:
        probes = list(pool.map(probe, client.endpoints))
        cluster = client.cluster()
        urls = [node["url"] for node in parse_node_list(cluster)]
        probes += pool.map(probe, [url for url in urls if url not in client.endpoints])
    found: dict[str, Probe] = {}
    for one in filter(None, probes):
        if not differ(cluster.get("installation_id", ""), one["installation"]):
            found[one["id"]] = one
            continue
        client.foreign[one["url"]] = one["installation"]
        if one["problem"]:  # It may be a node of this cluster with the wrong data directory.
            found.setdefault(one["id"], one)
    return cluster, found


def reported_problems(node: dict[str, Any], probes: dict[str, Probe]) -> list[str]:
    """Return the problems that a node has reported to its probe, or else to its peers."""
    return list((probes.get(node["id"], node).get("problems") or {}).values())


def cut_off_from(node_id: str, probes: dict[str, Probe]) -> list[str]:
    """Return the running nodes to which a node has no link, if the fault seems to be its own.

    That is the case if they are most of the running nodes, or most of those of the node's role.
    """
    settled = {name: one for name, one in probes.items() if one["uptime_ms"] >= _CONNECT_MS}
    own = settled.get(node_id)
    if own is None:
        return []
    lost = settled.keys() & own["disconnected"]
    same_role = {name for name, one in settled.items() if one["role"] == own["role"]}
    is_alone = 2 * len(lost) > len(settled) or 2 * len(lost & same_role) > len(same_role)
    return sorted(lost) if is_alone else []


def lost_peers(probe: Probe) -> set[str]:
    """Return the nodes with which a node cannot exchange messages."""
    owners = {home["owner"] for home in probe["unreached_homes"].values()}
    return {*probe["links_down"], *probe["links_silent"], *owners} - {"", probe["id"]}


def is_linked(node: dict[str, Any], probes: dict[str, Probe]) -> bool:
    """Return True if a node that this machine cannot probe is running, according to its peers."""
    witnesses = [one for one in probes.values() if node["id"] in one.get("connected", ())]
    if not witnesses:
        return bool(node.get("up"))
    # Cache nodes stay connected to a paused peer, so the other roles are better witnesses.
    if node["role"] == "cache" and any(one.get("role") != "cache" for one in probes.values()):
        witnesses = [one for one in witnesses if one["role"] != "cache"]
    return any(node["id"] not in one["links_silent"] for one in witnesses)


def failed_links(probes: dict[str, Probe], linked: set[str]) -> list[list[str]]:
    """Return the pairs of running nodes whose link has failed, in one direction or both.

    Args:
        linked: the running nodes that this machine cannot probe.
    """
    settled = {name for name, one in probes.items() if one["uptime_ms"] >= _CONNECT_MS}
    pairs = {
        frozenset((name, peer))
        for name in settled
        for peer in lost_peers(probes[name]) & (settled | linked)
    }
    return sorted(map(sorted, pairs))


def _probe(client: HttpClient, url: str) -> Probe | None:
    found: Probe = {"url": url, "groups": [], "problem": "", "supports": None}
    found |= {"disconnected": [], "uptime_ms": 0, "installation": ""}
    found |= {"links_down": [], "links_silent": [], "unreached_homes": {}}
    try:
        response = client.get_from(url, "/v1/cluster", _TIMEOUT_S)
        if response is None:
            return None
        view = response.json()
        found |= {"id": str(view["node_id"]), "role": view.get("role")}
        found["installation"] = view.get("installation_id", "")
        found["disconnected"] = [node["id"] for node in view["nodes"] if not node.get("up")]
        found["connected"] = [node["id"] for node in view["nodes"] if node.get("up")]
        _add_state(client, url, found)
    except Problem as refusal:
        if refusal.code == WrongInstallation.code:
            return found
        problems = describe([str(refusal.document.get("cause"))])
        if not problems or "node_id" not in refusal.document:
            return None
        found |= {"id": str(refusal.document["node_id"]), "problems": problems}
        [found["problem"]] = problems.values()
    except CliError, KeyError, TypeError:
        return None
    return found


def _add_state(client: HttpClient, url: str, found: Probe) -> None:
    with contextlib.suppress(Problem):  # The token may lack the scope.
        response = client.get_from(url, "/v1/node")
        report = response.json() if response is not None else {}
        found |= {key: report[key] for key in _REPORTED if key in report}
    try:
        client.get_from(url, "/readyz")
    except Problem as problem:
        found["problem"] = str(problem)
    with contextlib.suppress(Problem):  # A node that is not ready may still lead its groups.
        if (response := client.get_from(url, "/v1/raft/status")) is not None:
            raft = response.json()
            found["groups"] = raft["groups"]
            found["supports"] = raft.get("feature_level")
