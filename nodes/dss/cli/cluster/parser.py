"""The argument parsers of the commands that run, configure, inspect and repair a cluster."""

import argparse
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dss.cli.common.options import (
    add_command,
    add_counts,
    add_group,
    add_json,
    add_parser,
    add_wait,
    add_yes,
    bounded_int,
    interval,
    seconds,
)
from dss.server.common.internal_limits import (
    MEMORY_MIB_MAX,
    MEMORY_MIB_MIN,
    QUEUE_MEMORY_MIB_MAX,
    SERVE_MEMORY_MIB,
    SERVE_MEMORY_MIB_MIN,
)
lazy from dss.server.config.memory_url import parse_memory_url

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_DAYS_MAX: Final = 36_500


def add_getting_started(commands: Commands) -> None:
    """Add `dss up`, `dss serve`, `dss down` and `dss status`, which the help lists first."""
    _add_up(commands)
    _add_serve(commands)
    _add_down(commands)
    _add_status(commands)


def add_administration(commands: Commands) -> None:
    """Add the commands that configure, repair and resize a cluster."""
    _add_node(commands)
    _add_config(commands)
    _add_certs(commands)
    _add_tokens(commands)
    _add_doctor(commands)
    _add_members(commands)
    _add_store(commands)
    _add_partitions(commands)


def _add_up(commands: Commands) -> None:
    up = add_parser(
        commands, "up", "run a cluster on this machine until Ctrl-C or dss down",
        "Each node is a local process, and is restarted if it crashes. The data is kept for the "
        "next run.",
    )  # fmt: skip
    add_counts(up)
    up.add_argument(
        "--base-port", type=_base_port, default=8_000, metavar="PORT",
        help="the HTTP ports of lock nodes start at PORT+1, of queue nodes at PORT+11 and of cache "
        "nodes at PORT+21; each node's port for peer traffic is 1000 higher (default: 8000)",
    )  # fmt: skip
    _add_data_dir(up)
    up.add_argument("--log-dir", type=Path,
                    help="directory for the nodes' logs (default: DATA_DIR/logs)")  # fmt: skip
    up.add_argument(
        "--memory", type=_memory, metavar="URL",
        help="the cache's backing store, such as redis://127.0.0.1:6379/0; put a URL with a "
        "password in MEMORY_URL instead (default: MEMORY_URL, or a SQLite file in DATA_DIR)",
    )  # fmt: skip
    up.add_argument(
        "--memory-mib", type=lambda text: bounded_int(text, MEMORY_MIB_MIN, MEMORY_MIB_MAX),
        default=0, metavar="MIB",
        help="size limit of the default SQLite backing store, in MiB; above it, the least recently "
        "written values are evicted (default: no limit)",
    )  # fmt: skip
    up.add_argument(
        "--tls", action="store_true",
        help="require TLS on all ports, with certificates that are created in DATA_DIR/tls, as "
        "TLS=require does",
    )  # fmt: skip
    up.add_argument(
        "-d", "--detach", action="store_true",
        help="return once the cluster is ready, and keep it running in the background",
    )  # fmt: skip
    add_wait(
        up,
        120.0,
        "with --detach, stop the nodes and fail if the cluster is not ready after this time",
    )
    up.set_defaults(run="dss.cli.cluster.processes:up")


def _add_serve(commands: Commands) -> None:
    serve = add_parser(
        commands, "serve", "run locks, queues and the cache in one process, on one port",
        "The data is durable, but is not replicated. Variables such as AUTH_TOKENS_FILE, "
        "TLS_CERT_FILE and LOG_FORMAT apply as they do to a node.",
    )  # fmt: skip
    serve.add_argument("--data-dir", type=Path,
                       help="directory for all data (default: DATA_DIR, or dss-data)")  # fmt: skip
    serve.add_argument(
        "--host", type=_host, metavar="ADDRESS",
        help="the address to listen on; any other than loopback needs bearer tokens or --no-auth "
        "(default: BIND_HOST, or 127.0.0.1)",
    )  # fmt: skip
    serve.add_argument("--port", type=lambda text: bounded_int(text, 1, 65_535), default=8_001,
                       help="the port for clients and the console (default: 8001)")  # fmt: skip
    _add_no_auth(serve)
    serve.add_argument(
        "--tls", action="store_true",
        help="require TLS, with a certificate for localhost that is created in DATA_DIR/tls",
    )  # fmt: skip
    serve.add_argument(
        "--tls-name", type=_host, action="append", metavar="NAME",
        help="like --tls, and add this host name or address to the certificate (repeatable)",
    )  # fmt: skip
    serve.add_argument(
        "--memory-limit-mib", default=0, metavar="MIB",
        type=lambda text: bounded_int(text, SERVE_MEMORY_MIB_MIN, QUEUE_MEMORY_MIB_MAX),
        help="the memory that all roles share, in MiB (default: the container's limit, or "
        f"{SERVE_MEMORY_MIB})",
    )  # fmt: skip
    serve.add_argument(
        "--store-mib", type=lambda text: bounded_int(text, MEMORY_MIB_MIN, MEMORY_MIB_MAX),
        default=0, metavar="MIB",
        help="size limit of the cache's SQLite file, in MiB; above it, the least recently written "
        "values are evicted (default: no limit)",
    )  # fmt: skip
    serve.set_defaults(run="dss.cli.cluster.processes:serve")


def _host(text: str) -> str:
    label = r"[A-Za-z0-9_-]{1,63}"
    if len(text) > 253 or not re.fullmatch(
        rf"(\*|{label})(\.{label})*|[0-9a-fA-F]*(:[0-9a-fA-F.]*){{2,7}}", text
    ):
        raise argparse.ArgumentTypeError(
            f"expected a host name or an IP address, without a scheme or a port, found {text!r}"
        )
    return text


def _add_down(commands: Commands) -> None:
    down = add_parser(
        commands, "down", "stop the cluster that dss up or dss serve runs",
        "The nodes stop gracefully and keep their data. Succeeds if no cluster is running.",
    )  # fmt: skip
    _add_data_dir(down)
    add_wait(down, 60.0, "how long to wait for the nodes to stop")
    down.set_defaults(run="dss.cli.cluster.processes:down")


def _add_data_dir(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--data-dir", type=Path, default=Path(".dss"),
                        help="directory for the cluster's data (default: .dss)")  # fmt: skip


def _add_status(commands: Commands) -> None:
    status = add_command(
        commands, "status", "dss.cli.cluster.status:status",
        "show the state of every node, the leader and any problems",
        "Exits with 1 if there is a problem. Overload, dead letters and queues without a worker "
        "are only noted.",
    )  # fmt: skip
    status.add_argument(
        "--watch", type=interval, nargs="?", const=2.0, metavar="SECONDS",
        help="refresh every SECONDS until Ctrl-C (default interval: 2); with --json, print one "
        "document per line",
    )  # fmt: skip


def _add_node(commands: Commands) -> None:
    node = add_parser(
        commands, "node", "run one node, configured by environment variables",
        "Use `dss config check` to list the variables that are missing or invalid.",
    )  # fmt: skip
    _add_no_auth(node)
    node.set_defaults(run="dss.cli.cluster.processes:node")


def _add_no_auth(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--no-auth", action="store_true",
        help="allow an address that other machines can reach without bearer tokens, as NO_AUTH=1 "
        "does",
    )  # fmt: skip


def _add_config(commands: Commands) -> None:
    config = add_group(commands, "config", "validate node configuration")
    check = add_parser(
        config, "check", "report every problem in a node's environment or a Compose .env file",
        "Exits with 78 if there is a problem.",
    )  # fmt: skip
    check.add_argument(
        "--env-file", type=Path, metavar="FILE",
        help="check this Compose .env file (default: check the current environment)",
    )  # fmt: skip
    _add_no_auth(check)
    add_json(check)
    check.set_defaults(run="dss.cli.cluster.processes:config_check")


def _add_certs(commands: Commands) -> None:
    certs = add_group(commands, "certs", "create and renew the nodes' TLS certificates")

    def add(name: str, summary: str, details: str) -> argparse.ArgumentParser:
        parser = add_parser(certs, name, summary, details)
        parser.add_argument("directory", type=Path, metavar="DIR", help="directory for the files")
        parser.set_defaults(run=f"dss.cli.cluster.certs:{name.replace('-', '_')}")
        return parser

    issue = add(
        "issue", "issue a certificate for each node in the peer lists",
        "Reads RAFT_PEERS, QUEUE_NODES and CACHE_PEERS, creates a CA if DIR has none, and writes "
        "each node's files to DIR/NODE. Keeps a certificate if the newest CA issued it for the "
        "same names, and it has a third of its lifetime left.",
    )  # fmt: skip
    issue.add_argument(
        "--host", action="append", default=[], metavar="NAME",
        help="another name or IP address for every certificate, such as a load balancer's; "
        "can be repeated",
    )  # fmt: skip
    issue.add_argument(
        "--env-file", type=Path, metavar="FILE",
        help="issue the certificates of the Compose stack that this .env file configures",
    )  # fmt: skip
    issue.add_argument(
        "--force", action="store_true",
        help="replace every certificate and key, even if that drops a name from a certificate",
    )  # fmt: skip
    add(
        "add-ca", "create a new CA, and add it to the bundles",
        "This is the first step of a CA rotation. The nodes' certificates stay as they are.",
    )  # fmt: skip
    add(
        "remove-old-ca", "remove all CAs except the newest from the bundles",
        "This is the last step of a CA rotation. It fails if a node's certificate needs an old CA.",
    )  # fmt: skip


def _add_tokens(commands: Commands) -> None:
    parser = add_parser(
        add_group(commands, "tokens", "generate bearer tokens"),
        "create", "generate a token and its entry for AUTH_TOKENS",
        "The command contacts no node. The entry holds only the token's SHA-256, so store the "
        "token now: it cannot be shown again.",
    )  # fmt: skip
    parser.add_argument("name", metavar="NAME", help="the token's name in the audit log")
    parser.add_argument("--role", choices=("viewer", "client", "admin"), default="client",
                        help="the token's role (default: client)")  # fmt: skip
    parser.add_argument(
        "--allow", action="append", default=[], metavar="ACTION,…=PREFIX",
        help="allow these actions on the names that start with PREFIX, such as "
        "queue.send,cache.read=shop/; can be repeated (default: all that the role allows)",
    )  # fmt: skip
    expiry = parser.add_mutually_exclusive_group()
    expiry.add_argument("--days", type=lambda text: bounded_int(text, 1, _DAYS_MAX), metavar="N",
                        help="expire after N days (default: never)")  # fmt: skip
    expiry.add_argument("--until", metavar="TIME",
                        help="expire at this time, such as 2030-01-31T00:00:00Z")  # fmt: skip
    parser.add_argument(
        "--file", type=Path,
        help="add the entry to this AUTH_TOKENS_FILE, which is created if it is missing, and print "
        "only the token",
    )  # fmt: skip
    add_json(parser)
    parser.set_defaults(run="dss.cli.cluster.tokens:create")


def _add_doctor(commands: Commands) -> None:
    doctor = add_command(
        commands, "doctor", "dss.cli.cluster.doctor:doctor",
        "diagnose and repair stuck elections among the lock nodes",
        "Exits with 0 if the lock nodes are healthy, 1 if an election is stuck, a lock node is "
        "down, or any node reports a problem with itself or the backing store, 69 if no lock node "
        "responds, and 75 if there is no leader yet.",
    )  # fmt: skip
    doctor.add_argument(
        "--fix", action="store_true",
        help="make a competing candidate back off; if that does not help and the node runs on this "
        "machine, restart it",
    )  # fmt: skip
    doctor.add_argument("--watch", action="store_true", help="keep monitoring until Ctrl-C")
    doctor.add_argument(
        "--window", type=_window, default=20.0, metavar="SECONDS",
        help="how long an election must last to count as stuck; use at least ten times "
        "ELECTION_MAX_MS (default: 20)",
    )  # fmt: skip


def _add_members(commands: Commands) -> None:
    members = add_group(commands, "members", "list, add, remove and replace lock and queue nodes")
    add_command(
        members, "list", "dss.cli.cluster.members:list_",
        "list the members of the lock nodes' Raft groups",
        "On a terminal and with --json, the queue nodes are listed too.",
    )  # fmt: skip
    for name, summary, details in (
        ("add", "add a lock or queue node",
         "A lock node must have an empty data directory, and becomes a voter once it has caught "
         "up. A queue node receives its share of the partitions."),
        ("remove", "remove a lock or queue node",
         "A queue node's partitions are moved to the remaining nodes."),
        ("replace", "replace a lock or queue node that lost its disk",
         "First start the node with an empty data directory. It then copies its data from the "
         "other nodes."),
    ):  # fmt: skip
        parser = add_command(members, name, f"dss.cli.cluster.members:{name}", summary, details)
        parser.add_argument("node_id", metavar="NODE", help="node id, such as lock-3 or queue-4")
        add_wait(
            parser, 60.0,
            "how long to wait for the change to complete; after that, it continues in the "
            "background",
        )  # fmt: skip
        if name != "replace":
            parser.add_argument(
                "--dry-run",
                action="store_true",
                help="show which replicas would move, without changing anything (queue nodes only)",
            )
    add_yes(members.choices["remove"])


def _add_store(commands: Commands) -> None:
    store = add_group(commands, "store", "inspect the cache's backing store, or switch its primary")
    add_command(
        store, "status", "dss.cli.cluster.store:status",
        "show the backing store's usage, and the roles in a Redis pair",
        "Exits with 1 if no cache node reaches the store, or if a pair has no primary.",
    )  # fmt: skip
    promote = add_command(
        store, "promote", "dss.cli.cluster.store:promote",
        "make one server of a Redis pair the primary",
        "Without --force, this is a planned switchover that loses no write. It needs a quorum of "
        "the lock nodes, and an admin token if authentication is enabled. The action is audited.",
    )  # fmt: skip
    promote.add_argument("name", metavar="NAME", help="server name, from dss store status")
    promote.add_argument(
        "--force", action="store_true",
        help="promote the server even if it may lack acknowledged writes, which are then lost",
    )  # fmt: skip
    add_yes(promote)
    adopt = add_command(
        store, "adopt", "dss.cli.cluster.store:adopt",
        "take over the backing store of another installation, with its values",
        "The command refuses while that installation is running. It needs an admin token if "
        "authentication is enabled. The action is audited.",
    )  # fmt: skip
    adopt.add_argument(
        "installation",
        metavar="ID",
        help="that installation, from dss store status; or 'older', for an older SQLite file",
    )
    add_yes(adopt)


def _add_partitions(commands: Commands) -> None:
    add_command(commands, "ring", "dss.cli.cluster.ring:ring",
                "draw a map of the partitions that each queue node hosts and leads")  # fmt: skip
    add_command(commands, "partitions", "dss.cli.cluster.status:partitions",
                "list the queue partitions and their assigned replicas")  # fmt: skip


def _base_port(text: str) -> int:
    # The highest port in use is the last cache node's peer port: base + 1000 + 29.
    return bounded_int(text, 1, 65_535 - 1_029)


def _memory(text: str) -> str:
    try:
        parse_memory_url(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(
            f"expected redis://[:password@]host[:port][/db], found {error}"
        ) from None
    return text


def _window(text: str) -> float:
    value = seconds(text)
    if value < 1:
        raise argparse.ArgumentTypeError(f"expected at least 1 second, got {text}")
    return value
