"""The `dss` entry point: builds the command tree, runs a command and maps errors to exit codes."""

from __future__ import annotations

import argparse
import codecs
import importlib
import io
import json
import os
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TextIO

from dss import __version__
from dss.base.errors import (
    EXIT_CONFIG,
    EXIT_FAILED,
    EXIT_TRY_AGAIN,
    EXIT_UNREACHABLE,
    EXIT_USAGE,
    ConfigProblem,
    DssError,
    Invalid,
    NoQuorum,
    Overloaded,
    TooLarge,
    Unavailable,
)
from dss.base.limits import (
    BACKUPS_KEPT_MAX,
    MEMORY_MIB_MAX,
    MEMORY_MIB_MIN,
    NODES_PER_ROLE_MAX,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
)
from dss.cli.cache.parser import add_cache
from dss.cli.cluster.tokens import add_tokens
from dss.cli.common.options import (
    Parser,
    add_aliases,
    add_command,
    add_group,
    add_json,
    add_parser,
    bounded_int,
    interval,
    seconds,
)
from dss.cli.queues.parser import add_queue
from dss.cli.queues.worker_parser import add_worker

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_WINDOWS = sys.platform == "win32"
_INTERRUPTED = 130
_TRY_AGAIN_CODES = ("lock_timeout", "deadlock")
_NO_NODES_ON_WINDOWS = (
    "DSS nodes do not run on Windows. Run the cluster in Docker Desktop "
    "(docs/operations/compose.md), or run this command in WSL. The SDK and the client commands "
    "work on Windows"
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one `dss` command and return the process's exit code."""
    return run_command(build_parser(), argv)


def run_command(parser: argparse.ArgumentParser, argv: Sequence[str] | None) -> int:
    """Parse `argv`, run the selected command and return its exit code.

    `dss` and `kubectl dss` share this function. The parser must set `run` to a `module:function`
    string, so that only the selected command's module is imported.
    """
    _configure_encoding()
    args, unknown = parser.parse_known_args(argv)
    if unknown:
        parser.error(_unknown_arguments_message(args, unknown))
    if _needs_posix(args) and not hasattr(os, "fork"):
        return _report_error(args, _NO_NODES_ON_WINDOWS, EXIT_FAILED, "unsupported_platform")
    if bad := _decode_arguments(args):
        message = f"{bad} is not valid UTF-8: names, keys and values must be UTF-8 text"
        return _report_error(args, message, EXIT_USAGE, "invalid")
    module_name, _, function_name = args.run.partition(":")
    try:
        run = getattr(importlib.import_module(module_name), function_name)
        code = int(run(args))
        sys.stdout.flush()
    except DssError as error:
        return _report_error(args, error.message, _exit_code(error), error.code)
    except KeyboardInterrupt:
        return _INTERRUPTED
    except UnicodeEncodeError:
        message = "DSS_TOKEN, DSS_HOST_HEADER and the endpoints must contain only ASCII characters"
        return _report_error(args, message, EXIT_USAGE, "invalid")
    except BrokenPipeError:  # the reader closed the pipe, as in `dss … | head`
        _redirect_to_devnull(sys.stdout)
        return EXIT_FAILED
    except Exception as error:
        from dss.cli.common.http import CliError

        if isinstance(error, OSError) and not _is_writable(sys.stdout):  # such as a full disk
            _redirect_to_devnull(sys.stdout)
            message = f"cannot write to standard output: {error.strerror}"
            return _report_error(args, message, EXIT_FAILED, "output_failed")
        if not isinstance(error, CliError):
            raise
        return _report_error(args, str(error), error.exit_code, error.code)
    return code


def _needs_posix(args: argparse.Namespace) -> bool:
    """Return True if the command runs a node or writes a node's data directory."""
    if args.run == "dss.cli.backup.commands:restore":
        return not args.check
    return args.run in (
        "dss.cli.cluster.processes:up",
        "dss.cli.cluster.processes:down",
        "dss.cli.cluster.processes:node",
    )


def _is_writable(stream: TextIO) -> bool:
    """Return True if a newline can still be written and flushed to `stream`."""
    try:
        stream.write("\n")
        stream.flush()
    except OSError:
        return False
    return True


def _redirect_to_devnull(stream: TextIO) -> None:
    """Redirect a broken stream to the null device, so that the flush at exit cannot fail again."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _configure_encoding() -> None:
    """Configure the standard streams so that --json output stays valid in any locale.

    A character that the output's encoding cannot represent is written as a JSON escape. On Windows,
    the streams are also switched to UTF-8, because files and pipes default to a legacy code page.
    """

    def escaped(error: UnicodeError) -> tuple[str, int]:
        assert isinstance(error, UnicodeEncodeError)
        return json.dumps(error.object[error.start : error.end])[1:-1], error.end

    codecs.register_error("json", escaped)
    if _WINDOWS and not os.environ.get("PYTHONIOENCODING"):
        for standard in (sys.stdin, sys.stdout, sys.stderr):
            if isinstance(standard, io.TextIOWrapper):
                standard.reconfigure(encoding="utf-8")
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="json")


def _decode_arguments(args: argparse.Namespace) -> str:
    """Decode as UTF-8, in place, the arguments that the locale's encoding could not decode.

    Paths and the child command of `dss lock run` are left unchanged.

    Returns:
        The first argument that is not valid UTF-8, quoted for an error message, or "".
    """
    for name, value in vars(args).items():
        words = value if isinstance(value, list) else [value]
        if name == "command_line" or not all(isinstance(word, str) for word in words):
            continue
        raw = [os.fsencode(word) if _has_undecoded_bytes(word) else word.encode() for word in words]
        try:
            decoded = [word.decode() for word in raw]
        except UnicodeDecodeError as error:
            return repr(error.object)[1:]
        setattr(args, name, decoded if isinstance(value, list) else decoded[0])
    return ""


def _has_undecoded_bytes(word: str) -> bool:
    """Return True if `word` has bytes that Python could not decode (surrogate escapes)."""
    return any("\udc80" <= character <= "\udcff" for character in word)


def _unknown_arguments_message(args: argparse.Namespace, unknown: Sequence[str]) -> str:
    words = " ".join(unknown)
    if (
        args.run == "dss.cli.locks.commands:run"
        and not args.command_line
        and not unknown[0].startswith("-")
    ):
        return f"put the command after --: dss lock run {args.name} -- {words}"
    return f"unrecognized arguments: {words}"


def _exit_code(error: DssError) -> int:
    if isinstance(error, ConfigProblem):
        return EXIT_CONFIG
    if isinstance(error, Unavailable):
        return EXIT_UNREACHABLE
    if isinstance(error, Invalid | TooLarge):
        return EXIT_USAGE
    retryable = isinstance(error, (NoQuorum, Overloaded)) or error.code in _TRY_AGAIN_CODES
    return EXIT_TRY_AGAIN if retryable else EXIT_FAILED


def _report_error(args: argparse.Namespace, message: str, exit_code: int, code: str) -> int:
    """Print an error to standard error, as JSON with --json, and return `exit_code`."""
    if getattr(args, "json", False):
        message = json.dumps({"code": code or "failed", "message": message}, ensure_ascii=False)
    try:
        print(message, file=sys.stderr)
    except OSError:  # standard error is broken too; the exit code still reports the failure
        _redirect_to_devnull(sys.stderr)
    return exit_code


def build_parser() -> argparse.ArgumentParser:
    """Build the parser for all `dss` commands. Each command sets `run` to `module:function`."""
    parser = Parser(
        prog="dss",
        description="Distributed locks, durable queues and a coherent cache. To get started, run "
        "`dss up` in one terminal and `dss status` in another.",
        epilog="Environment: DSS_ENDPOINTS sets the default for --endpoints, DSS_TOKEN is the API "
        "token, and DSS_HOST_HEADER overrides the Host header. Exit codes: 0 success, 1 failure, "
        "2 usage error, 69 no node reachable, 75 temporary failure, 78 invalid configuration.",
    )
    parser.add_argument("--version", action="version", version=f"dss {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    _add_up(commands)
    _add_down(commands)
    _add_status(commands)
    _add_demo(commands)
    _add_lock(commands)
    add_queue(commands)
    add_cache(commands)
    add_worker(commands)
    _add_node(commands)
    _add_config(commands)
    _add_certs(commands)
    add_tokens(commands)
    _add_doctor(commands)
    _add_members(commands)
    _add_store(commands)
    _add_partitions(commands)
    _add_backup(commands)
    _add_restore(commands)
    _add_completion(commands)
    return parser


def _add_counts(parser: argparse.ArgumentParser) -> None:
    for role, default in (("lock", 3), ("queue", 3), ("cache", 2)):
        parser.add_argument(
            f"--{role}", type=_count, default=default, metavar="N",
            help=f"number of {role} nodes, {'an odd number ' if role == 'lock' else ''}"
            f"from 1 to {NODES_PER_ROLE_MAX} (default: {default})",
        )  # fmt: skip


def _add_data_dir(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--data-dir", type=Path, default=Path(".dss"),
                        help="directory for the cluster's data (default: .dss)")  # fmt: skip


def _add_wait(parser: argparse.ArgumentParser, default_s: float, text: str) -> None:
    parser.add_argument("--wait", type=seconds, default=default_s, metavar="SECONDS",
                        help=f"{text} (default: {default_s:g})")  # fmt: skip


def _add_up(commands: Commands) -> None:
    up = add_parser(
        commands, "up", "run a cluster on this machine until Ctrl-C or dss down",
        "Each node is a local process, and is restarted if it crashes. The data is kept for the "
        "next run.",
    )  # fmt: skip
    _add_counts(up)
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
        help="the cache's backing store, such as redis://127.0.0.1:6379/0 (default: a SQLite file "
        "in DATA_DIR)",
    )  # fmt: skip
    up.add_argument(
        "--memory-mib", type=lambda text: bounded_int(text, MEMORY_MIB_MIN, MEMORY_MIB_MAX),
        default=0, metavar="MIB",
        help="size limit of the default SQLite backing store, in MiB; above it, the least recently "
        "written values are evicted (default: no limit)",
    )  # fmt: skip
    up.add_argument(
        "--tls", action="store_true",
        help="require TLS on all ports, with certificates that are created in DATA_DIR/tls",
    )  # fmt: skip
    up.add_argument(
        "-d", "--detach", action="store_true",
        help="return once the cluster is ready, and keep it running in the background",
    )  # fmt: skip
    _add_wait(
        up,
        120.0,
        "with --detach, stop the nodes and fail if the cluster is not ready after this time",
    )
    up.set_defaults(run="dss.cli.cluster.processes:up")


def _add_down(commands: Commands) -> None:
    down = add_parser(
        commands, "down", "stop the cluster that dss up runs",
        "The nodes stop gracefully and keep their data. Succeeds if no cluster is running.",
    )  # fmt: skip
    _add_data_dir(down)
    _add_wait(down, 60.0, "how long to wait for the nodes to stop")
    down.set_defaults(run="dss.cli.cluster.processes:down")


def _add_completion(commands: Commands) -> None:
    completion = add_parser(
        commands, "completion", "print a shell completion script",
        'To enable it in bash or zsh, run `eval "$(dss completion SHELL)"`. In fish, run '
        "`dss completion fish | source`.",
    )  # fmt: skip
    completion.add_argument("shell", choices=("bash", "zsh", "fish"), metavar="SHELL",
                            help="bash, zsh or fish")  # fmt: skip
    completion.set_defaults(run="dss.cli.completion:completion")


def _add_status(commands: Commands) -> None:
    status = add_command(
        commands, "status", "dss.cli.cluster.status:status",
        "show the state of every node, the leader and any problems",
        "Exits with 1 if there is a problem.",
    )  # fmt: skip
    status.add_argument(
        "--watch", type=interval, nargs="?", const=2.0, metavar="SECONDS",
        help="refresh every SECONDS until Ctrl-C (default interval: 2); with --json, print one "
        "document per line",
    )  # fmt: skip


def _add_demo(commands: Commands) -> None:
    demo = add_command(
        commands, "demo", "dss.cli.demo.command:demo",
        "generate the traffic of a small web shop, to explore in the web console",
        "The demo uses only locks, queues and cache keys whose names start with demo-shop, and "
        "deletes them when it stops. With --json, it prints one document per line.",
    )  # fmt: skip
    demo.add_argument("--seconds", type=seconds, metavar="SECONDS",
                      help="stop after this time (default: run until Ctrl-C)")  # fmt: skip
    demo.add_argument(
        "--keep", action="store_true",
        help="do not delete the demo's queues and cache keys when it stops",
    )  # fmt: skip


def _add_node(commands: Commands) -> None:
    node = add_parser(
        commands, "node", "run one node, configured by environment variables",
        "Use `dss config check` to list the variables that are missing or invalid.",
    )  # fmt: skip
    node.set_defaults(run="dss.cli.cluster.processes:node")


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
        _add_wait(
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
    add_aliases(members)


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


def _add_partitions(commands: Commands) -> None:
    add_command(commands, "ring", "dss.cli.cluster.ring:ring",
                "draw a map of the partitions that each queue node hosts and leads")  # fmt: skip
    add_command(commands, "partitions", "dss.cli.cluster.status:partitions",
                "list the queue partitions and their assigned replicas")  # fmt: skip


def _add_backup(commands: Commands) -> None:
    backup = add_command(
        commands, "backup", "dss.cli.backup.commands:backup", "back up a running cluster",
        "The backup contains the queues, their messages, the lock history, and the cache's "
        "control state: revocations, chords, bindings and last runs. "
        "The backup is read back and verified before the command succeeds.",
    )  # fmt: skip
    backup.add_argument("--to", required=True, metavar="LOCATION",
                        help="destination: a folder, or s3://bucket/prefix")  # fmt: skip
    backup.add_argument(
        "--keep", type=lambda text: bounded_int(text, 1, BACKUPS_KEPT_MAX), metavar="N",
        help="afterwards, delete all but the newest N backups of this cluster (default: keep all)",
    )  # fmt: skip
    backup.add_argument(
        "--cache-prefix", action="append", metavar="PREFIX",
        help="also save the cache keys that start with PREFIX (repeatable)",
    )  # fmt: skip
    _add_wait(backup, 60.0, "how long to wait for each Raft group to have a leader")


def _add_restore(commands: Commands) -> None:
    restore = add_parser(
        commands, "restore", "prepare a new cluster's data from a backup",
        "Run this before the nodes start for the first time. Existing data is never overwritten.",
    )  # fmt: skip
    restore.add_argument("--from", dest="source", required=True, metavar="LOCATION/NAME",
                         help="the backup's path or URL, as printed by dss backup")  # fmt: skip
    target = restore.add_mutually_exclusive_group(required=True)
    target.add_argument(
        "--node", action="store_true",
        help="restore the one node that the environment variables describe; does nothing if the "
        "node already has data",
    )  # fmt: skip
    target.add_argument(
        "--data-dir", type=Path,
        help="create this data directory for dss up; --lock, --queue and --cache give the "
        "numbers of nodes",
    )  # fmt: skip
    target.add_argument("--check", action="store_true", help="only verify the backup")
    _add_counts(restore)
    restore.set_defaults(run="dss.cli.backup.commands:restore")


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


def _add_lock(commands: Commands) -> None:
    lock = add_group(commands, "lock", "acquire, release and inspect locks")

    def add(name: str, function: str, summary: str, details: str = "") -> argparse.ArgumentParser:
        parser = add_command(lock, name, f"dss.cli.locks.commands:{function}", summary, details)
        if name != "list":
            parser.add_argument("name", metavar="NAME", help="lock name")
        return parser

    run = add(
        "run", "run", "hold a lock while a command runs",
        "The command gets the fencing token in DSS_LOCK_TOKEN, and is stopped if the lock is lost. "
        "Exits with the command's exit code, or with 75 if the lock is busy or lost.",
    )  # fmt: skip
    run.usage = "%(prog)s [options] NAME -- COMMAND [ARG ...]"
    run.set_defaults(command_line=[])
    acquire = add(
        "acquire", "acquire", "acquire a lock and print its session and fencing token",
        "The lock is held until it is released or its session expires. Exits with 75 if the lock "
        "is busy.",
    )  # fmt: skip
    for parser, ttl in ((run, 10.0), (acquire, 60.0)):
        parser.add_argument(
            "--shared", action="store_true",
            help="share the lock with other --shared holders (default: exclusive)",
        )  # fmt: skip
        parser.add_argument(
            "--ttl", type=_ttl, default=ttl, metavar="SECONDS",
            help=f"how long the new session lasts without a keepalive (default: {ttl:g})",
        )  # fmt: skip
        _add_wait(parser, 0.0, "how long to wait if the lock is busy")
    acquire.add_argument("--session", help="id of an existing session (default: create a new one)")
    release = add("release", "release", "release a lock")
    release.add_argument("--session", required=True, help="session id, from dss lock acquire")
    release.add_argument("--token", type=int, required=True,
                         help="fencing token, from dss lock acquire")  # fmt: skip
    add("list", "list_", "list the locks that are held").add_argument(
        "prefix", nargs="?", default="", metavar="PREFIX",
        help="list only the names that start with PREFIX (default: all)",
    )  # fmt: skip
    add("show", "show", "show a lock's holders and waiters")
    add("explain", "explain", "explain what is blocking a lock's waiters")
    add("history", "history", "show a lock's recent holders and their fencing tokens")
    add(
        "break", "break_", "force-release a lock from its holders",
        "Requires an admin token if authentication is enabled. The action is audited.",
    ).add_argument("--reason", help="text to record in the lock's history")  # fmt: skip
    add_aliases(lock)


def _count(text: str) -> int:
    return bounded_int(text, 1, NODES_PER_ROLE_MAX)


def _base_port(text: str) -> int:
    # The highest port in use is the last cache node's peer port: base + 1000 + 29.
    return bounded_int(text, 1, 65_535 - 1_029)


def _memory(text: str) -> str:
    from dss.config.memory_url import parse_memory_url

    try:
        parse_memory_url(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(
            f"expected redis://[:password@]host[:port][/db], found {error}"
        ) from None
    return text


def _ttl(text: str) -> float:
    value = seconds(text)
    low, high = SESSION_TTL_MS_MIN / 1_000, SESSION_TTL_MS_MAX / 1_000
    if not low <= value <= high:
        raise argparse.ArgumentTypeError(f"expected {low:g} to {high:g} seconds, got {text}")
    return value


def _window(text: str) -> float:
    value = seconds(text)
    if value < 1:
        raise argparse.ArgumentTypeError(f"expected at least 1 second, got {text}")
    return value


if __name__ == "__main__":
    sys.exit(main())
