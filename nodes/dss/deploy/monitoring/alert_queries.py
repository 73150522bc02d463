"""The PromQL of the alerts that combine several sources. alerts.py gives them names and texts.

The queries are written for one cluster. `shared_alerts` adds the cluster's labels to every `by` and
`on` clause.
"""

from typing import Final

_UP: Final = 'up{job=~"dss-.*"}'


def _with_label(query: str, label: str, value: str, source: str, pattern: str = "(.*)") -> str:
    return f'label_replace({query}, "{label}", "{value}", "{source}", "{pattern}")'


def _as_operator_expects(suspects: str, pattern: str) -> str:
    """Return a query for the missing members, among those whose `node` matches `pattern`.

    The operator knows which members are joining or leaving, so its list decides while Prometheus
    has it. Otherwise, all `suspects` count.
    """
    ready = f'max by (node) (dss_operator_member_ready{{node=~"{pattern}"}})'
    return (
        f"{ready} == 0 or ({suspects}) and on (node) {ready} or ({suspects}) unless on () {ready}"
    )


def nodes_down(*, operator: bool) -> str:
    """Return a query for the nodes that Prometheus cannot scrape, or has not even discovered.

    A Pending pod is not a scrape target, so only its peers and the operator know that it is
    missing. The result has the same labels whatever its source, or the alert would resolve and
    start again whenever the source changes.
    """
    unlinked = "max by (member) (dss_member_up) == 0"
    joining = "max by (member) (dss_member_joining) == 1"
    unlinked, joining = (_with_label(each, "node", "$1", "member") for each in (unlinked, joining))
    down = f"({_UP} == 0 or {unlinked}) unless on (node) {joining}"
    if operator:
        down = _as_operator_expects(down, "(lock|queue|cache)-.*")
    by_node = f"group by (node) (({down}) unless on (node) {_UP} == 1)"
    return _with_label(by_node, "job", "dss-$1", "node", "(lock|queue|cache)-.*")


def store_servers_down(*, operator: bool) -> str:
    """Return a query for the Redis servers that no cache node reaches."""
    reached = _with_label("max by (server) (dss_cache_store_server_up)", "node", "$1", "server")
    # On Kubernetes, the host `demo-redis-2.team.svc` is the member `redis-2`.
    reached = _with_label(reached, "node", "$1", "server", "[^.]+-(redis-[12])[.][^.]+[.]svc")
    # The second server has not joined yet while the first one runs without the pair's settings.
    down = f'{reached} == 0 unless on () dss_cache_store_pair_state{{state="single"}} == 1'
    if operator:
        down = _as_operator_expects(down, "redis-.*")
    return f"group by (node) (({down}) unless on (node) {reached} == 1)"


def _server_errors(statuses: str, window: str, routes: str = ".*") -> str:
    http = f'dss_http_request_duration_seconds_count{{status=~"{statuses}",route=~"{routes}"}}'
    streams = f'dss_stream_errors_total{{status=~"{statuses}"}}'
    return f"sum by (node) (rate({http}[{window}]) or rate({streams}[{window}])) > 0.1"


# A node that shuts down sends one burst of 503s, which must leave the window before the alert
# fires. Readiness probes get 503 from every node that starts, so only the API's routes count.
SERVER_ERRORS: Final = (
    f"{_server_errors('50[04]', '5m')} or {_server_errors('503', '1m', '/v1/.*')}"
)

ELECTIONS_OFTEN: Final = (
    "max by (job) (sum by (job, group) (increase(dss_raft_unplanned_elections_total[5m]))) > 5"
)

# Service discovery can lag behind a restarted leader, so ask the followers too.
LEADERLESS: Final = (
    "count by (job) (sum by (job, group) (dss_raft_is_leader) == 0 "
    "unless on (job, group) dss_raft_has_leader == 1)"
)

LOCKS_HAVE_LEADER: Final = 'dss_raft_has_leader{job="dss-lock",group="1"} == 1'
"""Proves that the lock nodes have a quorum, whatever the number of pods or scrape targets."""


def _throttled_with_demand(at_most: str) -> str:
    """Return a query for the queues that had throttled messages and so little demand recently."""
    throttled, demand = (f"sum by (queue) (dss_queue_{name})" for name in ("throttled", "demand"))
    return f"count_over_time(({throttled} > 0 and {demand} <= {at_most})[15m:15s])"


_LEASED: Final = 'sum by (queue) (dss_queue_messages{state="leased"})'
AT_LIMIT: Final = (
    f"({_throttled_with_demand('0')} or {_throttled_with_demand(_LEASED)} "
    "and sum by (queue) (increase(dss_queue_acked_total[15m])) > 0)"
)
"""The queues whose backlog is due to a limit, and not to their consumers.

Most of a limited queue's backlog is throttled even if its consumers are dead or slow, but they then
leave slots or tokens unused. Hung consumers use all slots, but acknowledge nothing.
"""
