"""Describes the state of a Redis pair, and the next step for its administrator."""

import shlex
from collections.abc import Mapping

from dss.server.backing_store.redis.pair.decide import Views, unmatched_server
from dss.server.backing_store.redis.pair.probe import Probe
from dss.server.common.store_status import PairServer, PairState, PairStatus, ServerRole
from dss.server.core.metadata.commands import StoreRoles


def describe(
    probes: Mapping[str, Probe],
    known: StoreRoles | None,
    views: Views,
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
        if all(probe.is_foreign for probe in probes.values()):
            del advice[1:]
        elif is_stuck:
            advice.append(_recovery(roles, views, servers))
    elif not primary.is_primary:
        state = "single"
    elif not primary.is_alone and probes[serving].link == "failing":
        state = "no_primary" if error else "alone"
        advice.append(f"{serving} is waiting for a standby that does not confirm")
    elif primary.is_alone or (known is not None and not roles.standby):
        state = "alone"
        if reason := _why_alone(probes, views, serving):
            advice.append(reason)
        elif not advice:
            advice.append(f"the other server is catching up with {serving}")
    else:
        state, advice, error = "replicated", [], ""
        if len({probe.seen.maxmemory for probe in probes.values() if probe.seen}) > 1:
            advice.append("give both servers the same maxmemory, or a failover can evict values")
    refusals = [
        f"{name} refuses what a failover needs ({probe.access_problem.rstrip('.')}). "
        "Check the password in MEMORY_URL, its user's permissions and any certificates"
        for name, probe in probes.items()
        if probe.access_problem
    ]
    advice += refusals[:1]
    if error:
        advice.insert(0, f"the roles cannot change: {error}")
    text = "; ".join(advice) or ("" if state == "replicated" else "a primary is being chosen")
    return PairStatus(
        state, roles.primary, bool(roles.standby), roles.term, servers, text, bool(refusals)
    )


def _why_alone(probes: Mapping[str, Probe], views: Views, serving: str) -> str:
    """Return what keeps the other server from becoming the standby, or ""."""
    [(name, other)] = [(name, probe.seen) for name, probe in probes.items() if name != serving]
    primary = probes[serving]
    if primary.seen and primary.seen.replicas > 1:
        return f"a third server replicates from {serving}: stop it"
    if other is None:
        is_down = not probes[name].is_foreign
        return "start it, or check its address and password in MEMORY_URL" if is_down else ""
    if serving in views and unmatched_server(serving, views):
        return (
            f"{name} has data that {serving} lacks, and was not overwritten. To keep only that of "
            f"{name}, stop {serving}, restart the cache nodes, and run: {_force(name)}. To keep "
            f"only that of {serving}, run: {_force(serving)}"
        )
    if other.follows and primary.syncs.is_failing:
        return f"{name} keeps failing to copy the data: check its log, disk space and memory"
    if other.follows and not other.is_receiving:
        return f"the other server has not connected to {serving}: see its log"
    return ""


def _force(name: str) -> str:
    return f"dss store promote {shlex.quote(name)} --force"


def _server(name: str, probe: Probe, roles: StoreRoles, serving: str) -> PairServer:
    seen = probe.seen
    if seen is None:
        reason = probe.problem.rstrip(".") or "no response yet"
        problem = f"is refused: {reason}" if probe.is_foreign else f"is unreachable ({reason})"
        return PairServer(name, "unreachable", None, problem)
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


def _recovery(roles: StoreRoles, views: Views, servers: list[PairServer]) -> str:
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
    if len(views) < len(usable):
        return "a server is loading its data"
    with_data = [name for name, view in views.items() if view.has_data] or views
    newest = [name for name in with_data if not unmatched_server(name, views)]
    if not newest or (len(newest) > 1 and not all(view.copy for view in views.values())):
        return (
            "each server may have data that the other lacks. Check that both have the right disk. "
            f"To keep only the data of one, run: {' or: '.join(map(_force, views))}"
        )
    best = newest[0]
    if not roles.primary:
        return f"both servers hold data, and {best} has the newest. To keep it, run: {_force(best)}"
    return (
        f"no server is known to hold every write. Start {roles.primary} with its latest data. If "
        f"that is gone, stop the server, accept the loss of what {best} lacks, and run: "
        + _force(best)
    )
