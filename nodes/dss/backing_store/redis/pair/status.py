"""Describes the state of a Redis pair, and the next step for its administrator."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

from dss.backing_store.redis.pair.probe import Probe
from dss.base.store_status import PairServer, PairState, PairStatus, ServerRole
from dss.core.metadata.commands import StoreRoles


def describe(
    probes: Mapping[str, Probe],
    known: StoreRoles | None,
    serving: str,
    error: str,
    *,
    is_stuck: bool,
) -> PairStatus:
    """Return the pair's status.

    Args:
        serving: the server that takes requests, or "".
        error: why roles cannot change, or "".
        is_stuck: True if no role change is due.
    """
    roles = known or StoreRoles()
    servers = [_server(name, probe, roles, serving) for name, probe in probes.items()]
    advice = [f"{server.name} {server.problem}" for server in servers if server.problem]
    primary = probes[serving].seen if serving else None
    state: PairState
    if primary is None:
        state = "no_primary"
        if is_stuck:
            advice.append(_recovery(roles, servers))
    elif not primary.is_primary:
        state = "single"
    elif not primary.is_alone and probes[serving].link == "failing":
        state = "no_primary" if error else "alone"
        advice.append(f"{serving} is waiting for a standby that does not confirm")
    elif primary.is_alone or (known is not None and not roles.standby):
        state = "alone"
        other = next(probe.seen for name, probe in probes.items() if name != serving)
        if primary.replicas > 1:
            advice.append(f"a third server replicates from {serving}: stop it")
        elif other is not None and other.follows and not other.is_receiving:
            advice.append(f"the other server has not connected to {serving}: see its log")
        elif other is None:
            advice.append("start it, or check its address and password in MEMORY_URL")
        elif not advice:
            advice.append(f"the other server is catching up with {serving}")
    else:
        state, advice, error = "replicated", [], ""
        if len({probe.seen.maxmemory for probe in probes.values() if probe.seen}) > 1:
            advice.append("give both servers the same maxmemory, or a failover can evict values")
    if error:
        advice.insert(0, f"the roles cannot change: {error}")
    text = "; ".join(advice) or ("" if state == "replicated" else "a primary is being chosen")
    return PairStatus(state, roles.primary, bool(roles.standby), roles.term, servers, text)


def _server(name: str, probe: Probe, roles: StoreRoles, serving: str) -> PairServer:
    seen = probe.seen
    if seen is None:
        reason = probe.problem.rstrip(".") or "no response yet"
        return PairServer(name, "unreachable", None, f"is unreachable ({reason})")
    if seen.missing_settings:
        problem = f"must be restarted with {seen.missing_settings} to join the pair"
        return PairServer(name, "unconfigured", seen.keys, problem)
    role: ServerRole = "idle"
    if name == serving:
        role = "primary"
    elif seen.run_id == roles.standby:
        role = "standby"
    elif seen.follows or seen.is_loading:
        role = "syncing"
    return PairServer(name, role, seen.keys, "")


def _recovery(roles: StoreRoles, servers: list[PairServer]) -> str:
    """Return the next step for a pair in which no server may be promoted automatically."""
    if any(server.name == roles.primary and server.role == "syncing" for server in servers):
        return f"{roles.primary} is loading its data"
    usable = [server for server in servers if not server.problem]
    if not usable:
        return "check both servers, and their addresses and password in MEMORY_URL"
    if not roles.primary and servers[1].role == "unconfigured" and servers[1].keys:
        return f"to migrate the data of {servers[1].name}, put it first in MEMORY_URL"
    is_unconfigured = any(server.role == "unconfigured" for server in servers)
    if is_unconfigured or (len(usable) < 2 and not roles.primary):
        return "the pair is waiting for that server"
    best = max(usable, key=lambda server: server.keys or 0)
    command = f"dss store promote {shlex.quote(best.name)} --force"
    if not roles.primary:
        return f"both servers hold data. To keep only that of {best.name}, run: {command}"
    return (
        f"no server is known to hold every write. Start {roles.primary} with its data. If that is "
        f"gone, stop the server, accept the loss of what {best.name} lacks, and run: {command}"
    )
