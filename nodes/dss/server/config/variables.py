"""The table of environment variables, with their parsers, defaults and descriptions.

Validation, `.env.example` and docs/configuration.md are all derived from this table.
"""

import re
from collections.abc import Callable
from typing import Any, Final, Literal, get_args

import msgspec

from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.base.limits import PARTITIONS_MAX
from dss.server.common.internal_limits import (
    CACHE_LEASE_MS_DEFAULT,
    CACHE_LEASE_MS_MAX,
    MEMORY_MIB_MAX,
    QUEUE_MEMORY_MIB_MAX,
    QUEUE_MEMORY_MIB_MIN,
)
from dss.server.config.entries import show
from dss.server.config.memory_url import parse_memory_url
from dss.server.config.peers import ID_EXPECTED, ID_PATTERN

TEST_MODES: Final = ("split-vote", "split-vote-no-backoff")
"""The values of TEST_MODE, which forces a split vote in tests (consensus/split_vote.py).

With `split-vote-no-backoff`, the node also ignores requests to stop campaigning.
"""
_LEVEL: Final = f"newest, or a level from {SERVED_LEVEL_MIN} to {FEATURE_LEVEL}"
QUEUE_MIB: Final = 512
"""The default QUEUE_MEMORY_MIB under `dss up` and Compose."""
REDIS_MIB: Final = 256
REDIS_MIB_MIN: Final = 32
"""The smallest `maxmemory`. Redis counts its own buffers, which must fit a batch of writes."""
RedisPolicy = Literal["noeviction", "volatile-lru", "allkeys-lru"]
PEERS_EXAMPLE: Final = '[{"id": "lock-1", "host": "lock-1", "port": 8000, "peer_port": 9000}]'


class BadValue(Exception):
    """An invalid setting. The message has the form `expected …, found …`."""


class Variable(msgspec.Struct, frozen=True, kw_only=True):
    """The definition of one environment variable.

    Attributes:
        name: the variable's name. A user can instead set `<name>_FILE` to the path of a file that
            contains the value.
        scope: `node` (differs per process), `cluster` (the same on every node) or `stack`
            (configures Redis or Grafana in the Compose stack).
        parse: converts the text to a value, or raises BadValue. None for the JSON lists, which
            peers.py and tokens.py parse.
        default: the default as text, or None if the variable is required.
        expected: the valid range or format, for error messages and documentation.
        secret: if True, the value is never printed.
        field: the NodeConfig field that receives the value; empty in the `stack` scope.
    """

    name: str
    scope: str
    parse: Callable[[str], Any] | None
    default: str | None
    unit: str = ""
    expected: str
    example: str
    description: str
    secret: bool = False
    field: str = ""


ALERTMANAGER_URL: Final = r"https?://([-._A-Za-z0-9]+|\[[0-9A-Fa-f:]+\])(:[0-9]{1,5})?(/[-./\w]*)?"
_ALERTMANAGERS: Final = "comma-separated http:// or https:// URLs without passwords"


def _integer(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        if not re.fullmatch(r"[+-]?[0-9]{1,18}", text):
            raise BadValue(f"expected a whole number from {low} to {high}, found {show(text)}")
        if not low <= int(text) <= high:
            raise BadValue(f"expected {low} to {high}, found {int(text)}")
        return int(text)

    return parse


def _odd(low: int, high: int) -> Callable[[str], int]:
    inner = _integer(low, high)

    def parse(text: str) -> int:
        value = inner(text)
        if value % 2 == 0:
            raise BadValue(f"expected an odd number from {low} to {high}, found {value}")
        return value

    return parse


def _choice(*words: str, **others: str) -> Callable[[str], str]:
    """Return a case-insensitive parser that accepts one of the given words.

    Keyword arguments define aliases, such as `warn="warning"`.
    """

    def parse(text: str) -> str:
        word = others.get(text.lower(), text.lower())
        if word not in words:
            raise BadValue(f"expected one of {', '.join(words)}, found {show(text)}")
        return word

    return parse


def _feature_level(text: str) -> int:
    if text == "newest":
        return FEATURE_LEVEL
    try:
        level = _integer(1, FEATURE_LEVEL)(text)
    except BadValue:
        raise BadValue(f"expected {_LEVEL}, found {show(text)}") from None
    if level < SERVED_LEVEL_MIN:
        raise BadValue(
            f"this release does not serve at feature level {level}. Unset the variable, or set it "
            f"to {SERVED_LEVEL_MIN}. To keep the data at level {level}, run the previous release"
        )
    return level


def _flag(text: str) -> bool:
    if text not in ("0", "1"):
        raise BadValue(f"expected 0 or 1, found {show(text)}")
    return text == "1"


def _pattern(pattern: str, expected: str, *, secret: bool = False) -> Callable[[str], str]:
    compiled = re.compile(pattern)

    def parse(text: str) -> str:
        if not compiled.fullmatch(text):
            found = f"{len(text)} characters" if secret else show(text)
            raise BadValue(f"expected {expected}, found {found}")
        return text

    return parse


def _memory_url(text: str) -> str:
    """Validate MEMORY_URL without quoting it in errors, because it may contain a password."""
    try:
        parse_memory_url(text)
    except ValueError as error:
        raise BadValue(f"expected {_MEMORY}, found {error}") from None
    return text


def _host_names(text: str) -> str:
    names = [name.strip().lower() for name in text.split(",")]
    for name in names:
        if name != "*" and not re.fullmatch(r"[a-z0-9_]([a-z0-9_.-]{0,251}[a-z0-9_])?", name):
            raise BadValue(f"expected {_HOSTS}, found {show(name)}")
    return ",".join(names)


def _milliseconds(low: int, high: int) -> dict[str, Any]:
    return {"parse": _integer(low, high), "expected": f"{low} to {high}", "unit": "ms"}


_MEMORY: Final = "redis://[:password@]host[:port][/db] or sqlite:///path"
_HOSTS: Final = "host names without a port, separated by commas, or *"
_NODE_ID: Final = _pattern(ID_PATTERN.pattern, ID_EXPECTED)
_SECRET: Final = "16 to 256 printable ASCII characters without spaces"  # noqa: S105 - a message
_URL_SAFE: Final = "8 to 128 characters of a-z, A-Z, 0-9 and . _ ~ - (it becomes part of a URL)"
_PEM: Final = "the path of a PEM file"
_PEM_FILE: Final = _pattern(r"[^\x00-\x1f]{1,1024}", _PEM, secret=True)
"""Errors do not quote the value, which may be the key itself instead of its path."""

VARIABLES: Final[tuple[Variable, ...]] = (
    Variable(
        name="NODE_ID", field="node_id", scope="node", default=None,
        parse=_NODE_ID, expected=ID_EXPECTED, example="lock-1",
        description="This node's id. It must appear exactly once in the three peer lists.",
    ),
    Variable(
        name="NODE_ROLE", field="role", scope="node", default=None,
        parse=_choice("lock", "queue", "cache"), expected="lock, queue or cache", example="lock",
        description="The service that this node runs. NODE_ID must be in this role's peer list.",
    ),
    Variable(
        name="DATA_DIR", field="data_dir", scope="node", default=None,
        parse=_pattern(r"[^\x00-\x1f]{1,1024}", "a directory"), expected="a directory",
        example="/data", description="The directory for this node's log, snapshots and identity. "
        "It must persist across restarts: a node that loses it counts as a new member.",
    ),
    Variable(
        name="BIND_HOST", field="bind_host", scope="node", default="127.0.0.1",
        parse=_pattern(r"\*|[A-Za-z0-9._:-]{1,253}", "an address or a host name"),
        expected="an address of this machine", example="0.0.0.0",  # noqa: S104 - documentation
        description="The address to listen on. The ports come from the node's entry in its peer "
        "list. The images set 0.0.0.0; * means all IPv4 and IPv6 addresses. A non-loopback "
        "address requires CLUSTER_SECRET, and either AUTH_TOKENS or NO_AUTH=1.",
    ),
    Variable(
        name="NO_AUTH", field="no_auth", scope="node", default="0", example="1", parse=_flag,
        expected="0 or 1",
        description="1 allows a non-loopback BIND_HOST without AUTH_TOKENS, as --no-auth does. "
        "Anyone who can reach the port can then read and delete all data. Tokens that are "
        "configured are still required.",
    ),
    Variable(
        name="TLS_CERT_FILE", field="tls_cert_file", scope="node", default="", parse=_PEM_FILE,
        expected=_PEM, example="/etc/dss/tls/tls.crt",
        description="The node's certificate, followed by any intermediate CAs. Required unless "
        "TLS is off. A running node reloads this file, its key and the CA bundle.",
    ),
    Variable(
        name="TLS_KEY_FILE", field="tls_key_file", scope="node", default="", parse=_PEM_FILE,
        expected=_PEM, example="/etc/dss/tls/tls.key",
        description="The certificate's unencrypted private key. Required unless TLS is off.",
    ),
    Variable(
        name="TLS_CA_FILE", field="tls_ca_file", scope="node", default="", parse=_PEM_FILE,
        expected=_PEM, example="/etc/dss/tls/ca.crt",
        description="The CAs that issue the certificates of all nodes. Required unless TLS is off.",
    ),
    Variable(
        name="MEMORY_URL", field="memory_url", scope="node", default="", parse=_memory_url,
        expected=_MEMORY, secret=True,
        example="sqlite:////data/memory.db",
        description="The cache's backing store. Required on cache nodes, unused on others. With "
        "MEMORY_URL_FILE, a changed password applies to new connections, and a changed location "
        "makes the node exit so that it restarts with the new URL. For a Redis pair, TLS, "
        "Sentinel and SQLite size limits, see docs/operations/backing-store.md.",
    ),
    Variable(
        name="ALLOW_TEST_MODE", field="allow_test_mode", scope="node", default="0", example="1",
        parse=_flag, expected="0 or 1",
        description="Only for testing DSS itself: 1 permits TEST_MODE.",
    ),
    Variable(
        name="TEST_MODE", field="test_mode", scope="node", default="",
        parse=_choice(*TEST_MODES), expected=" or ".join(TEST_MODES), example="split-vote",
        description="Only for testing DSS itself: makes a lock node break elections "
        "(docs/operations/troubleshooting.md). Requires ALLOW_TEST_MODE=1.",
    ),
    Variable(
        name="RAFT_PEERS", field="raft_peers", scope="cluster", default=None, parse=None,
        expected="a JSON array of 1 to 9 {id, host, port, peer_port}",
        example=PEERS_EXAMPLE,
        description="The lock nodes. Other nodes connect to `host`; `port` serves HTTP, and "
        "`peer_port` the traffic between nodes. A new cluster needs an odd number of lock nodes.",
    ),
    Variable(
        name="QUEUE_NODES", field="queue_nodes", scope="cluster", default=None, parse=None,
        expected="a JSON array of 0 to 9 {id, host, port, peer_port}",
        example=PEERS_EXAMPLE.replace("lock", "queue"), description="The queue nodes.",
    ),
    Variable(
        name="CACHE_PEERS", field="cache_peers", scope="cluster", default=None, parse=None,
        expected="a JSON array of 0 to 9 {id, host, port, peer_port}",
        example=PEERS_EXAMPLE.replace("lock", "cache"),
        description="The cache nodes. With CACHE_PEERS_FILE, the list can change without a "
        "restart (docs/operations/maintenance.md).",
    ),
    Variable(
        name="CLUSTER_ID", field="cluster_id", scope="cluster", default="local",
        parse=_pattern(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,127}", "1 to 128 of a-z A-Z 0-9 . _ / -"),
        expected="1 to 128 of a-z A-Z 0-9 . _ / -", example="demo",
        description="The cluster's name. Nodes reject peers that have a different name.",
    ),
    Variable(
        name="CLUSTER_SECRET", field="cluster_secret", scope="cluster", default="", secret=True,
        parse=_pattern(r"[!-~]{16,256}", _SECRET, secret=True), expected=_SECRET,
        example="the output of: openssl rand -hex 32",
        description="The shared secret with which nodes authenticate each other. With "
        "CLUSTER_SECRET_FILE, it can be rotated without a restart; the previous secret stays "
        "valid until every node has the new one, and for 10 minutes at most.",
    ),
    Variable(
        name="TLS", field="tls", scope="node", default="off",
        parse=_choice("off", "allow", "require"), expected="off, allow or require",
        example="require",
        description="Whether both ports use TLS. allow accepts plaintext too, and is the step "
        "between off and require in a rolling restart.",
    ),
    Variable(
        name="AUTH_TOKENS", field="auth_tokens", scope="cluster", default="", secret=True,
        parse=None, expected="a JSON array of 1 to 1000 {name, sha256, role}", example="[{"
        '"name": "ops", "sha256": "<hex SHA-256 of the token>", "role": "admin"}]',
        description="The bearer tokens that may call /v1, each as its SHA-256 and a role (admin, "
        "client or viewer), and optionally a scope (allow) and an expiry time (until). If unset, "
        "authentication is disabled, which a non-loopback BIND_HOST allows only with NO_AUTH=1. "
        "AUTH_TOKENS_FILE is checked every 2 s, so tokens can be added and revoked without a "
        "restart.",
    ),
    Variable(
        name="ALLOWED_HOSTS", field="allowed_hosts", scope="cluster", default="",
        parse=_host_names, expected=_HOSTS, example="dss.example.com",
        description="Additional Host headers to accept when AUTH_TOKENS is unset, such as a "
        "proxy's name. IP addresses, localhost, the hosts in the peer lists and single-label "
        "names are always accepted. Others are rejected to prevent DNS rebinding.",
    ),
    Variable(
        name="HEARTBEAT_MS", field="heartbeat_ms", scope="cluster", default="50", example="50",
        description="The Raft heartbeat interval.",
        **_milliseconds(10, 10_000),
    ),
    Variable(
        name="ELECTION_MIN_MS", field="election_min_ms", scope="cluster", default="300",
        example="300", description="The shortest Raft election timeout. Must be more than twice "
        "HEARTBEAT_MS.",
        **_milliseconds(50, 60_000),
    ),
    Variable(
        name="ELECTION_MAX_MS", field="election_max_ms", scope="cluster", default="900",
        example="900", description="The longest Raft election timeout. Must be at least 1.5 times "
        "ELECTION_MIN_MS, because a narrow range causes split votes.",
        **_milliseconds(75, 120_000),
    ),
    Variable(
        name="PARTITIONS", field="partitions", scope="cluster", default="32",
        parse=_integer(1, PARTITIONS_MAX), expected=f"1 to {PARTITIONS_MAX}", example="32",
        unit="partitions",
        description="The number of queue partitions, each a Raft group. It cannot change after "
        "bootstrap. A restored cluster has the number of its backup.",
    ),
    Variable(
        name="REPLICATION_FACTOR", field="replication_factor", scope="cluster", default="3",
        parse=_odd(1, 5), expected="1, 3 or 5",
        example="3", unit="replicas",
        description="The number of replicas of each partition. Must be odd, and at most the "
        "number of queue nodes.",
    ),
    Variable(
        name="QUEUE_MEMORY_MIB", field="queue_memory_mib", scope="cluster", default="",
        parse=_integer(QUEUE_MEMORY_MIB_MIN, QUEUE_MEMORY_MIB_MAX), example="2048", unit="MiB",
        expected=f"{QUEUE_MEMORY_MIB_MIN} to {QUEUE_MEMORY_MIB_MAX}",
        description="The memory budget of each queue node, which rejects sends to stay within it "
        "(docs/operations/production.md). It limits the number of waiting messages; their bodies "
        f"are on disk. If unset, it is {QUEUE_MIB} MiB under dss up and Compose; elsewhere it is "
        "the container's limit, or half of the machine's memory.",
    ),
    Variable(
        name="CACHE_CAPACITY_MIB", field="cache_capacity_mib", scope="cluster", default="64",
        parse=_integer(1, 65_536), expected="1 to 65536", example="64", unit="MiB",
        description="The cache size of each cache node. Its container needs 1.5 times this plus "
        "256 MiB (docs/operations/production.md).",
    ),
    Variable(
        name="CACHE_LEASE_MS", field="cache_lease_ms", scope="cluster",
        default=str(CACHE_LEASE_MS_DEFAULT),
        example="1000", description="How long a cache node may serve a copy before renewing its "
        "lease. A failed node that holds a copy delays a write by at most this long.",
        **_milliseconds(100, CACHE_LEASE_MS_MAX),
    ),
    Variable(
        name="SNAPSHOT_EVERY_ENTRIES", field="snapshot_every_entries", scope="cluster",
        default="50000", parse=_integer(10, 10_000_000), expected="10 to 10000000",
        example="50000", unit="log entries",
        description="A Raft group takes a snapshot and compacts its log after this many entries.",
    ),
    Variable(
        name="FEATURE_LEVEL_MAX", field="feature_level_max", scope="cluster",
        default="newest", parse=_feature_level, expected=_LEVEL, example="7",
        description="Caps the feature level of this node's Raft groups, so that you can roll back "
        "to the previous release (docs/operations/upgrading.md). Remove it to finalize the "
        "upgrade.",
    ),
    Variable(
        name="LOG_LEVEL", field="log_level", scope="cluster", default="info",
        parse=_choice("debug", "info", "warning", "error", warn="warning"),
        expected="debug, info, warning or error", example="info",
        description="The minimum severity of logged messages.",
    ),
    Variable(
        name="LOG_FORMAT", field="log_format", scope="cluster", default="text",
        parse=_choice("text", "json"), expected="text or json", example="json",
        description="The log format: human-readable text, or one JSON object per line.",
    ),
    Variable(
        name="REDIS_PASSWORD", scope="stack", default=None, secret=True,
        parse=_pattern(r"[A-Za-z0-9._~-]{8,128}", _URL_SAFE, secret=True), expected=_URL_SAFE,
        example="the output of: openssl rand -hex 16",
        description="The Redis password.",
    ),
    Variable(
        name="REDIS_MAXMEMORY_MIB", scope="stack", default=str(REDIS_MIB), unit="MiB",
        parse=_integer(REDIS_MIB_MIN, MEMORY_MIB_MAX), example="1024",
        expected=f"{REDIS_MIB_MIN} to {MEMORY_MIB_MAX}", description="The Redis maxmemory "
        "setting.",
    ),
    Variable(
        name="REDIS_MAXMEMORY_POLICY", scope="stack", default="noeviction", example="volatile-lru",
        parse=_choice(*get_args(RedisPolicy)), expected=", ".join(get_args(RedisPolicy)),
        description="What Redis evicts when full: nothing (noeviction), values with a TTL "
        "(volatile-lru) or any value (allkeys-lru). See docs/operations/backing-store.md.",
    ),
    Variable(
        name="REDIS_CONTAINER_MIB", scope="stack", default=str(2 * REDIS_MIB), unit="MiB",
        parse=_integer(2 * REDIS_MIB_MIN, 2 * MEMORY_MIB_MAX), example="2048",
        expected=f"{2 * REDIS_MIB_MIN} to {2 * MEMORY_MIB_MAX}",
        description="The memory limit of the Redis container. Must be at least twice "
        "REDIS_MAXMEMORY_MIB.",
    ),
    Variable(
        name="PROMETHEUS_ALERTMANAGERS", scope="stack", default="", expected=_ALERTMANAGERS,
        parse=_pattern(f"{ALERTMANAGER_URL}(, *{ALERTMANAGER_URL})*", _ALERTMANAGERS, secret=True),
        example="http://alertmanager.example.com:9093",
        description="The Alertmanagers to which Prometheus sends every alert.",
    ),
    Variable(
        name="GRAFANA_ADMIN_USER", scope="stack", default="admin",
        parse=_pattern(r"[^\s]{1,64}", "1 to 64 characters without spaces"),
        expected="1 to 64 characters without spaces", example="admin",
        description="The name of Grafana's admin user.",
    ),
    Variable(
        name="GRAFANA_ADMIN_PASSWORD", scope="stack", default="admin", secret=True,
        parse=_pattern(r"[!-~]{1,128}", "1 to 128 printable ASCII characters", secret=True),
        expected="1 to 128 printable ASCII characters",
        example="the output of: openssl rand -hex 16",
        description="The password of Grafana's admin user. Grafana reads it only on its first "
        "start. With AUTH_TOKENS, Prometheus requires the same login.",
    ),
)  # fmt: skip

BY_NAME: Final = {variable.name: variable for variable in VARIABLES}
EXAMPLE_SECRETS: Final = {
    "CLUSTER_SECRET": "example-only-change-me-0123456789",
    "REDIS_PASSWORD": "example-only-change-me",
    "GRAFANA_ADMIN_PASSWORD": "admin",
}
"""The placeholder secrets in `.env.example`, which are safe only for a trial on 127.0.0.1."""
PEER_LISTS: Final = {"RAFT_PEERS": "lock", "QUEUE_NODES": "queue", "CACHE_PEERS": "cache"}
"""Maps each peer list variable to the role of the nodes that it lists."""
