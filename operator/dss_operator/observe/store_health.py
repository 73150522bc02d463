"""Describes the problems of the cache's backing store, for the DSSCluster's status. No I/O."""

from collections.abc import Mapping
from typing import Final

from dss.deploy.kube.names import REDIS_SERVERS
from dss.server.common.node_problems import (
    STORE_ALONE,
    STORE_DATA_LOST,
    STORE_FAILOVER_BLOCKED,
    STORE_FULL,
    STORE_UNREACHABLE,
)
from dss.server.common.store_status import PairStatus
from dss_operator.clients.node_client import MemberStatus
from dss_operator.observe.members import replicas_of
from dss_operator.observe.redis_pair import (
    newest_report,
    other_server,
    recorded_primary,
    redis_pods,
    serving_primary,
)
from dss_operator.state import Object, Observed, Resource

PROMOTE: Final = "dss store promote"
ALONE: Final = "StoreAlone"
REASONS: Final = {
    STORE_UNREACHABLE: "StoreUnreachable",
    STORE_DATA_LOST: "StoreDataLost",
    STORE_FULL: "StoreFull",
    STORE_FAILOVER_BLOCKED: "StoreFailoverBlocked",
    STORE_ALONE: ALONE,
}
"""The Degraded reason for each store problem that cache nodes report, the most urgent first."""


def is_unreachable(statuses: Mapping[str, MemberStatus]) -> bool:
    """Return True if every cache node that responds has lost the store."""
    causes = _causes(statuses).values()
    return bool(causes) and all(STORE_UNREACHABLE in each for each in causes)


def store_problems(
    resource: Resource, observed: Observed, statuses: Mapping[str, MemberStatus]
) -> dict[str, str]:
    """Return a message for each Degraded reason that applies, the most urgent first."""
    causes, pair = _causes(statuses), newest_report(statuses)
    is_managed = resource.spec is None or resource.spec.redis.enabled
    cut_off = ", ".join(member for member, own in causes.items() if STORE_UNREACHABLE in own)
    larger = "raise spec.redis.maxmemoryMiB and storage.size" if is_managed else "add memory"
    messages = {
        "StoreUnreachable": f"{cut_off} cannot reach the backing store: check Redis",
        "StoreDataLost": "the backing store has recently lost data: see the cache nodes' logs",
        "StoreFull": f"the backing store is full or nearly full: delete keys, or {larger}",
        "StoreFailoverBlocked": "Redis refuses the connections that a failover needs: see the "
        "cache nodes' logs",
        ALONE: "the Redis primary runs alone: bring the other server back",
    }
    found = {REASONS.get(cause) for own in causes.values() for cause in own}
    if pair:
        found.discard(ALONE)  # the pair's own state is more recent
    if pair and pair.state == "alone":
        found.add(ALONE)
        messages[ALONE] = _describe_alone(resource, observed, serving_primary(pair))
        if PROMOTE in pair.advice:
            messages[ALONE] = _advice_for_kubectl(resource, pair)
    if advice := describe_missing_primary(resource, pair):
        found.add("StoreUnreachable")
        messages["StoreUnreachable"] = advice
    return {reason: messages[reason] for reason in REASONS.values() if reason in found}


def describe_missing_primary(resource: Resource, pair: PairStatus | None) -> str:
    """Return the pair's advice while it has no primary, in terms of `kubectl dss`, or else ""."""
    if pair is None or pair.state != "no_primary":
        return ""
    return f"the Redis pair has no primary: {_advice_for_kubectl(resource, pair)}"


def _advice_for_kubectl(resource: Resource, pair: PairStatus) -> str:
    command = f"kubectl dss -n {resource.namespace} -c {resource.name} promote"
    advice = pair.advice.replace(PROMOTE, command)
    for server, seen in zip(REDIS_SERVERS, pair.servers, strict=False):
        advice = advice.replace(seen.name, server)
    return advice


def redis_status(cluster: str, observed: Observed, statuses: Mapping[str, MemberStatus]) -> Object:
    """Return the value of `status.redis`, which is empty without a managed Redis."""
    pair = newest_report(statuses)
    status = {
        "replicas": replicas_of(observed, f"{cluster}-redis"),
        "state": pair.state if pair else "",
        "primary": serving_primary(pair) or recorded_primary(pair),
    }
    return {key: value for key, value in status.items() if value}


def _causes(statuses: Mapping[str, MemberStatus]) -> dict[str, list[str]]:
    return {
        member: polled.body.get("problems") or []
        for member, polled in sorted(statuses.items())
        if member.startswith("cache-") and polled.body
    }


def _describe_alone(resource: Resource, observed: Observed, primary: str) -> str:
    other = other_server(primary)
    pod = redis_pods(observed, resource.name).get(other)
    machine = f" on {name}" if pod and (name := pod["spec"].get("nodeName")) else ""
    return f"{primary} runs alone: new cache writes have one copy until {other}{machine} is back"
