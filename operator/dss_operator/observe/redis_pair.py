"""Reads the state of a cluster's Redis pair from its pods and the cache nodes' reports. No I/O.

The cache nodes assign the roles and fail over by themselves. The operator only asks them for a
planned switchover.
"""

from collections.abc import Mapping
from typing import Final

from dss.deploy.kube.names import REDIS_SERVERS
from dss.server.common.store_status import PairStatus
from dss_operator.clients.node_client import MemberStatus
from dss_operator.state import Object, Observed

FIRST: Final = REDIS_SERVERS[0]
SECOND: Final = REDIS_SERVERS[1]


def redis_pods(observed: Observed, cluster: str) -> dict[str, Object]:
    """Return the Redis pods that exist, by server ID, such as `redis-1`."""
    pods = {server: observed.pods.get(f"{cluster}-{server}") for server in REDIS_SERVERS}
    return {server: pod for server, pod in pods.items() if pod}


def newest_report(statuses: Mapping[str, MemberStatus]) -> PairStatus | None:
    """Return the report with the highest term, if possible from a node that reaches a primary."""
    reports = (polled.pair for _, polled in sorted(statuses.items()) if polled.pair)
    return max(reports, key=lambda pair: (pair.term, pair.state != "no_primary"), default=None)


def recorded_primary(pair: PairStatus | None) -> str:
    """Return the ID of the recorded primary, which may be down, or "" if none is known."""
    if pair is None:
        return ""
    servers = zip(REDIS_SERVERS, pair.servers, strict=False)
    return next((server for server, seen in servers if seen.name == pair.primary), "")


def serving_primary(pair: PairStatus | None) -> str:
    """Return the ID of the server that accepts writes, or "" if none is known to."""
    if pair is None or pair.state == "no_primary":
        return ""
    return FIRST if pair.state == "single" else recorded_primary(pair)


def other_server(server: str) -> str:
    return SECOND if server == FIRST else FIRST
