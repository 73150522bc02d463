"""The `dss` command: builds the command tree, runs a command and maps errors to exit codes."""

import argparse
import codecs
import importlib
import io
import json
import os
import re
import sys
from collections.abc import Sequence
from contextlib import nullcontext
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
from dss.base.escapes import escape_controls, escape_lines
from dss.base.init_process import fork_if_process_1
from dss.cli.backup.parser import add_backup, add_restore
from dss.cli.cache.parser import add_cache
from dss.cli.cluster.parser import add_administration, add_getting_started
from dss.cli.common.options import Parser, add_parser
from dss.cli.common.streams import escape_final_traceback, escaping_streams
from dss.cli.demo.parser import add_demo
from dss.cli.locks.parser import add_lock
from dss.cli.migration.parser import add_migration
from dss.cli.queues.parser import add_queue
from dss.cli.queues.schedule_parser import add_schedule
from dss.cli.queues.task_parser import add_task
from dss.cli.queues.worker_parser import add_worker
from dss.cli.recovery.parser import add_recover
lazy from dss.cli.common.http import CliError, Problem

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_WINDOWS = sys.platform == "win32"
_INTERRUPTED = 130
_TRY_AGAIN_CODES = ("lock_timeout", "deadlock")
_RUNS_APPLICATION = ("dss.cli.queues.worker:worker",)
"""The commands whose standard streams belong to the user's code. Their logs are escaped instead."""
_QUOTES_CLIENTS = ("dss.cli.locks.", "dss.cli.queues.", "dss.cli.cache.")
"""The commands whose errors are one line. A newline in them can only come from a client's text."""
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
        message = escape_controls(_unknown_arguments_message(args, unknown))
        vars(args).get("parser", parser).error(message)
    if _needs_posix(args) and not hasattr(os, "fork"):
        return _report_error(args, _NO_NODES_ON_WINDOWS, EXIT_FAILED, "unsupported_platform")
    if bad := _decode_arguments(args):
        message = f"{bad} is not valid UTF-8: names, keys and values must be UTF-8 text"
        return _report_error(args, message, EXIT_USAGE, "invalid")
    args.argv = list(sys.argv[1:] if argv is None else argv)  # for a command that restarts itself
    module_name, _, function_name = args.run.partition(":")
    try:
        run = getattr(importlib.import_module(module_name), function_name)
        with nullcontext() if args.run in _RUNS_APPLICATION else escaping_streams():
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
        if isinstance(error, OSError) and not _is_writable(sys.stdout):  # such as a full disk
            _redirect_to_devnull(sys.stdout)
            message = f"cannot write to standard output: {error.strerror}"
            return _report_error(args, message, EXIT_FAILED, "output_failed")
        if not isinstance(error, CliError):
            escape_final_traceback()
            raise
        return _report_error(
            args, str(error), error.exit_code, error.code, is_one_line=isinstance(error, Problem)
        )
    return code


def _needs_posix(args: argparse.Namespace) -> bool:
    """Return True if the command runs a node or writes a node's data directory."""
    if args.run == "dss.cli.backup.commands:restore":
        return not args.check
    return args.run in (
        "dss.cli.cluster.processes:up",
        "dss.cli.cluster.processes:serve",
        "dss.cli.cluster.processes:down",
        "dss.cli.cluster.processes:node",
        "dss.cli.recovery.commands:recover",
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

    A character that the output's encoding cannot represent is written as a JSON escape.
    """

    def escaped(error: UnicodeError) -> tuple[str, int]:
        assert isinstance(error, UnicodeEncodeError)
        return json.dumps(error.object[error.start : error.end])[1:-1], error.end

    codecs.register_error("json", escaped)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="json")


def _decode_arguments(args: argparse.Namespace) -> str:
    """Decode the arguments as UTF-8, in place, whatever the locale's encoding is.

    Paths and the child command of `dss lock run` are left unchanged.

    Returns:
        The first argument that is not valid UTF-8, quoted for an error message, or "".
    """
    for name, value in vars(args).items():
        words = value if isinstance(value, list) else [value]
        if name == "command_line" or not all(isinstance(word, str) for word in words):
            continue
        try:
            decoded = [os.fsencode(word).decode() for word in words]
        except UnicodeDecodeError as error:
            return repr(error.object)[1:]
        setattr(args, name, decoded if isinstance(value, list) else decoded[0])
    return ""


def _unknown_arguments_message(args: argparse.Namespace, unknown: Sequence[str]) -> str:
    words = " ".join(unknown)
    if option := re.search(r"--[\w-]*(token|password|secret)\b", words):
        return f"unrecognized arguments: {option[0]}. To authenticate, set DSS_TOKEN"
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


def _report_error(
    args: argparse.Namespace, message: str, exit_code: int, code: str, *, is_one_line: bool = False
) -> int:
    """Print an error to standard error, as JSON with --json, and return `exit_code`."""
    if getattr(args, "json", False):
        message = json.dumps({"code": code or "failed", "message": message}, ensure_ascii=False)
    elif is_one_line or args.run.startswith(_QUOTES_CLIENTS):
        message = escape_controls(message)
    try:
        print(escape_lines(message), file=sys.stderr)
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
    add_getting_started(commands)
    add_demo(commands)
    add_lock(commands)
    add_queue(commands)
    add_task(commands)
    add_schedule(commands)
    add_cache(commands)
    add_worker(commands)
    add_administration(commands)
    add_backup(commands)
    add_restore(commands)
    add_recover(commands)
    add_migration(commands)
    _add_completion(commands)
    return parser


def _add_completion(commands: Commands) -> None:
    completion = add_parser(
        commands, "completion", "print a shell completion script",
        'To enable it in bash or zsh, run `eval "$(dss completion SHELL)"`. In fish, run '
        "`dss completion fish | source`.",
    )  # fmt: skip
    completion.add_argument("shell", choices=("bash", "zsh", "fish"), metavar="SHELL",
                            help="bash, zsh or fish")  # fmt: skip
    completion.set_defaults(run="dss.cli.completion:completion")


if __name__ == "__main__":
    fork_if_process_1()
    sys.exit(main())
