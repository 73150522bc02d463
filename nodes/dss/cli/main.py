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
from dss.cli.cache_options import add_cache
from dss.cli.options import Parser, add_command, add_group, bounded_int, interval, seconds
from dss.cli.queue_options import add_queue

if TYPE_CHECKING:
    from dss.cli.options import Commands

_WINDOWS = sys.platform == "win32"
_INTERRUPTED = 130
_TRY_AGAIN_CODES = ("lock_timeout", "deadlock")
_NO_NODES_ON_WINDOWS = (
    "DSS nodes do not run on Windows. Run the cluster in Docker Desktop (docs/compose.md), or run "
    "this command in WSL. The SDK and the client commands work on Windows"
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
        message = f"{bad} is not UTF-8 text, as names, keys and values are"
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
        message = "DSS_TOKEN, DSS_HOST_HEADER and the endpoints: expected ASCII characters alone"
        return _report_error(args, message, EXIT_USAGE, "invalid")
    except BrokenPipeError:  # the reader closed the pipe, as in `dss … | head`
        _redirect_to_devnull(sys.stdout)
        return EXIT_FAILED
    except Exception as error:
        from dss.cli.http import CliError

        if isinstance(error, OSError) and not _is_writable(sys.stdout):  # such as a full disk
            _redirect_to_devnull(sys.stdout)
            message = f"standard output cannot be written: {error.strerror}"
            return _report_error(args, message, EXIT_FAILED, "output_failed")
        if not isinstance(error, CliError):
            raise
        return _report_error(args, str(error), error.exit_code, error.code)
    return code


def _needs_posix(args: argparse.Namespace) -> bool:
    """Return True if the command runs a node or writes a node's data directory."""
    if args.run == "dss.cli.backup:restore":
        return not args.check
    return args.run in ("dss.cli.processes:up", "dss.cli.processes:node")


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
    """Write characters that the output's encoding lacks as JSON escapes, so --json stays valid.

    On Windows, files and pipes default to a legacy code page, which would garble JSON in UTF-8.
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
    if args.run == "dss.cli.locks:run" and not args.command_line and not unknown[0].startswith("-"):
        return f"the command stands behind --: dss lock run {args.name} -- {words}"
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
    parser = Parser(prog="dss", description="Distributed locks, queues and a coherent cache.")
    parser.add_argument("--version", action="version", version=f"dss {__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    _add_up(commands)
    _add_node(commands)
    status = add_command(
        commands, "status", "all nodes on one screen: roles, leader, what is wrong"
    )
    status.add_argument(
        "--watch",
        type=interval,
        nargs="?",
        const=2.0,
        metavar="SECONDS",
        help="look again every so often (default 2) until Ctrl-C; with --json a document a line",
    )
    _add_doctor(commands)
    _add_members(commands)
    _add_backup(commands)
    _add_config(commands)
    _add_lock(commands)
    add_queue(commands)
    add_cache(commands)
    add_command(
        commands, "ring", "which queue node carries and leads which partitions", "dss.cli.ring:ring"
    )
    add_command(commands, "partitions", "the partition table: who should carry what")
    return parser


def _add_counts(parser: argparse.ArgumentParser) -> None:
    for role, default in (("lock", 3), ("queue", 3), ("cache", 2)):
        parser.add_argument(
            f"--{role}",
            type=_count,
            default=default,
            metavar="N",
            help=f"number of {role} nodes, {'odd, ' if role == 'lock' else ''}"
            f"1 to {NODES_PER_ROLE_MAX} (default {default})",
        )


def _add_up(commands: Commands) -> None:
    up = commands.add_parser("up", help="run a whole cluster on this machine until Ctrl-C")
    _add_counts(up)
    up.add_argument(
        "--base-port",
        type=_base_port,
        default=8_000,
        metavar="PORT",
        help="lock-1 listens on PORT + 1, queue-1 on + 11, cache-1 on + 21; peers 1000 above "
        "(default 8000)",
    )
    up.add_argument("--data-dir", type=Path, default=Path(".dss"), help="default .dss")
    up.add_argument("--log-dir", type=Path, help="default DATA_DIR/logs")
    up.add_argument(
        "--memory",
        type=_memory,
        metavar="URL",
        help="the cache's main memory, such as redis://127.0.0.1:6379/0 (default: a "
        "file in DATA_DIR)",
    )
    up.add_argument(
        "--memory-mib",
        type=lambda text: bounded_int(text, MEMORY_MIB_MIN, MEMORY_MIB_MAX),
        default=0,
        metavar="MIB",
        help="beyond this size, that file gives up the "
        "values that were written longest ago (default: no bound)",
    )
    up.set_defaults(run="dss.cli.processes:up")


def _add_node(commands: Commands) -> None:
    node = commands.add_parser(
        "node",
        help="run one node, configured by the environment",
        description="Run one node. Every setting is an environment variable; `dss config check` "
        "lists the ones that are missing or wrong.",
    )
    node.set_defaults(run="dss.cli.processes:node")


def _add_doctor(commands: Commands) -> None:
    doctor = add_command(
        commands, "doctor", "is an election stuck? --fix helps it out", "dss.cli.doctor:doctor"
    )
    doctor.add_argument(
        "--fix", action="store_true", help="ask a competing candidate to back off, else restart it"
    )
    doctor.add_argument("--watch", action="store_true", help="go on until Ctrl-C")
    doctor.add_argument(
        "--window",
        type=_window,
        default=20.0,
        metavar="SECONDS",
        help="how long to watch before an election counts as stuck: at least ten "
        "times ELECTION_MAX_MS (default 20)",
    )


def _add_members(commands: Commands) -> None:
    members = add_group(commands, "members", "lock and queue nodes that come, go, or lost a disk")
    add_command(
        members,
        "ls",
        "members, voters or learners, as the leaders see them",
        "dss.cli.members:list_",
    )
    for name, summary in (
        ("add", "add an empty lock node, or give a queue node its share of the partitions"),
        ("remove", "take a lock node out, or bring a queue node's partitions to the others"),
        ("replace", "let a lock or queue node in again whose disk was lost"),
    ):
        leaf = add_command(members, name, summary, f"dss.cli.members:{name}")
        leaf.add_argument("node_id", metavar="NODE")
        leaf.add_argument(
            "--wait",
            type=seconds,
            default=60.0,
            metavar="SECONDS",
            help="for how long to wait until all is in place (default 60); it goes on by itself",
        )
        if name != "replace":
            leaf.add_argument(
                "--dry-run",
                action="store_true",
                help="of a queue node: say what would move, and change nothing",
            )


def _add_backup(commands: Commands) -> None:
    backup = add_command(
        commands,
        "backup",
        "save locks' history and queues while the cluster serves",
        "dss.cli.backup:backup",
    )
    backup.add_argument(
        "--to", required=True, metavar="LOCATION", help="a folder, or s3://bucket/prefix"
    )
    backup.add_argument(
        "--keep",
        type=lambda text: bounded_int(text, 1, BACKUPS_KEPT_MAX),
        metavar="N",
        help="then delete this cluster's backups but the newest N",
    )
    backup.add_argument(
        "--wait",
        type=seconds,
        default=60.0,
        metavar="SECONDS",
        help="how long to wait for a group's leader (default 60)",
    )
    summary = "prepare a new cluster that begins with a backup"
    restore = commands.add_parser("restore", help=summary, description=summary)
    restore.add_argument(
        "--from",
        dest="source",
        required=True,
        metavar="LOCATION/NAME",
        help="what dss backup has printed",
    )
    into = restore.add_mutually_exclusive_group(required=True)
    into.add_argument(
        "--node", action="store_true", help="for the node of this environment, unless it has data"
    )
    into.add_argument("--data-dir", type=Path, help="for dss up, with the counts below")
    into.add_argument("--check", action="store_true", help="only read and check the backup")
    _add_counts(restore)
    restore.set_defaults(run="dss.cli.backup:restore")


def _add_config(commands: Commands) -> None:
    config = add_group(commands, "config", "look at the configuration")
    check = config.add_parser(
        "check",
        help="say every problem of the configuration at once",
        description="Check one node's environment, or with --env-file a compose .env file.",
    )
    check.add_argument("--env-file", type=Path, metavar="FILE", help="a compose .env file")
    check.add_argument("--json", action="store_true", help="print JSON")
    check.set_defaults(run="dss.cli.processes:config_check")


def _add_lock(commands: Commands) -> None:
    lock = add_group(commands, "lock", "take, give back and look at locks")
    acquire = add_command(
        lock, "acquire", "take a lock; it lasts as long as its session", "dss.cli.locks:acquire"
    )
    run = add_command(
        lock,
        "run",
        "hold a lock while a command runs: dss lock run NAME -- COMMAND…",
        "dss.cli.locks:run",
    )
    run.set_defaults(command_line=[])
    for leaf, ttl in ((acquire, 60.0), (run, 10.0)):
        leaf.add_argument("name", metavar="NAME")
        leaf.add_argument("--shared", action="store_true", help="beside other shared holders")
        leaf.add_argument(
            "--ttl",
            type=_ttl,
            default=ttl,
            metavar="SECONDS",
            help=f"the session's time to live (default {ttl:g})",
        )
        leaf.add_argument(
            "--wait",
            type=seconds,
            default=0.0,
            metavar="SECONDS",
            help="how long to wait for the lock (default 0)",
        )
    acquire.add_argument("--session", help="take it for this session (default: a new one)")
    release = add_command(lock, "release", "give a lock back", "dss.cli.locks:release")
    release.add_argument("name", metavar="NAME")
    release.add_argument("--session", required=True)
    release.add_argument("--token", type=int, required=True)
    ls = add_command(lock, "ls", "the locks that are held", "dss.cli.locks:list_")
    ls.add_argument("prefix", nargs="?", default="", metavar="PREFIX")
    broken = add_command(
        lock,
        "break",
        "take a lock from whoever holds it (administrators; audited)",
        "dss.cli.locks:break_",
    )
    broken.add_argument("--reason", help="for the lock's history")
    for leaf in (
        broken,
        add_command(lock, "show", "one lock: holders and waiters", "dss.cli.locks:show"),
        add_command(lock, "explain", "who blocks whom, in words", "dss.cli.locks:explain"),
        add_command(lock, "history", "who held it when, with which token", "dss.cli.locks:history"),
    ):
        leaf.add_argument("name", metavar="NAME")


def _count(text: str) -> int:
    return bounded_int(text, 1, NODES_PER_ROLE_MAX)


def _base_port(text: str) -> int:
    # The highest port in use is the last cache node's peer port: base + 1000 + 29.
    return bounded_int(text, 1, 65_535 - 1_029)


def _memory(text: str) -> str:
    from dss.topology.memory_url import parse_memory_url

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
