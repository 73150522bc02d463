"""The `kubectl-dss` entry point, which kubectl runs for `kubectl dss`. Exit codes match `dss`."""

from __future__ import annotations

import argparse
import shutil
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from dss import __version__
from dss.cli.http import CliError
from dss.cli.kube import actions, views
from dss.cli.kube.kubectl import Cluster, Kubectl, find_cluster
from dss.cli.main import run_command
from dss.cli.options import Parser, seconds

if TYPE_CHECKING:
    from dss.cli.options import Commands

_TARGET_OPTIONS: Final = {
    ("-n", "--namespace"): "default: the context's, or else the only one with a cluster",
    ("-c", "--dss-cluster"): "the DSSCluster, where there are several",
    ("--context",): "as of kubectl",
    ("--kubeconfig",): "as of kubectl",
}


def main(argv: Sequence[str] | None = None) -> int:
    """Run one `kubectl dss` command and return the process's exit code."""
    return run_command(build_parser(), argv)


def on_cluster(args: argparse.Namespace) -> int:
    """Find the target cluster and run the selected subcommand on it."""
    program = shutil.which("kubectl")
    if program is None:
        raise CliError("kubectl is not on PATH")
    given = {"context": args.context, "kubeconfig": args.kubeconfig}
    kubectl = Kubectl([program, *(f"--{name}={value}" for name, value in given.items() if value)])
    return int(args.handler(find_cluster(kubectl, args.namespace, args.dss_cluster), args))


def build_parser() -> argparse.ArgumentParser:
    parser = Parser(prog="kubectl dss", description="Look at a DSSCluster, and act on it.")
    parser.add_argument("--version", action="version", version=f"kubectl-dss {__version__}")
    parser.set_defaults(run="dss.cli.kube.main:on_cluster")
    _add_target_options(parser, "")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    status = _add_command(commands, views.status, "ready nodes, leader, conditions and backups")
    status.add_argument("--live", action="store_true", help="ask the nodes: dss status in a pod")
    _add_command(commands, views.members, "every node: machine, role, version, what is wrong")
    _add_logs(commands)
    tokens = _add_command(commands, views.tokens, "the names of the tokens, or the value of one")
    tokens.add_argument("name", nargs="?", metavar="NAME", help="such as client or admin")
    hand_over = _add_command(commands, actions.hand_over, "pass on all that a member leads")
    hand_over.add_argument("member", nargs="?", metavar="MEMBER", help="default: the lock leader")
    hand_over.add_argument("--to", metavar="MEMBER", help="default: the most caught-up voter")
    replace = _add_command(commands, actions.replace, "let a node in again whose disk was lost")
    replace.add_argument("member", metavar="MEMBER")
    _add_backup(commands)
    return parser


def _add_target_options(parser: argparse.ArgumentParser, default: str) -> None:
    for flags, summary in _TARGET_OPTIONS.items():
        parser.add_argument(*flags, default=default, metavar="NAME", help=summary)


def _add_command(
    commands: Commands, handler: Callable[[Cluster, argparse.Namespace], int], summary: str
) -> argparse.ArgumentParser:
    parser = commands.add_parser(
        handler.__name__.replace("_", "-"), help=summary, description=summary
    )
    _add_target_options(parser, argparse.SUPPRESS)  # keep values given before the subcommand
    if handler is not views.logs:
        parser.add_argument("--json", action="store_true", help="print JSON")
    parser.set_defaults(handler=handler)
    return parser


def _add_logs(commands: Commands) -> None:
    logs = _add_command(commands, views.logs, "the logs of a role or a member")
    logs.add_argument("of", nargs="?", default="", metavar="WHOSE",
                      help="lock, queue, cache, redis, backup, leader, or a member like lock-2 "
                      "(default: all nodes)")  # fmt: skip
    logs.add_argument("-f", "--follow", action="store_true", help="go on until Ctrl-C")
    logs.add_argument("-p", "--previous", action="store_true", help="from before the last restart")
    logs.add_argument("--tail", type=int, default=-1, metavar="N", help="lines of each pod")
    logs.add_argument("--since", metavar="DURATION", help="such as 30s, 5m or 2h")


def _add_backup(commands: Commands) -> None:
    backup = _add_command(
        commands, actions.backup, "back up now, to where the cluster's schedule does"
    )
    backup.add_argument("name", nargs="?", metavar="NAME", help="default: cluster, date and time")
    target = backup.add_mutually_exclusive_group()
    target.add_argument("--claim", metavar="CLAIM", help="to this volume claim")
    target.add_argument("--like", metavar="DSSBACKUP", help="to the claim or bucket of this one")
    backup.add_argument("--wait", type=seconds, default=600.0, metavar="SECONDS",
                        help="for how long to wait for its end (default 600)")  # fmt: skip
