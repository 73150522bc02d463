"""The `kubectl-dss` entry point, which kubectl runs for `kubectl dss`. Exit codes match `dss`."""

import argparse
import shutil
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from dss import __version__
from dss.cli.common.http import CliError
from dss.cli.common.options import (
    Parser,
    add_json,
    add_parser,
    add_wait,
    add_yes,
    bounded_int,
    seconds,
)
from dss.cli.kube import actions, backup_volume, console, recovery, views
from dss.cli.kube.kubectl import Cluster, Kubectl, find_cluster
from dss.cli.main import run_command
from dss.cli.recovery.parser import add_decisions
from dss.deploy.kube.names import REDIS_SERVERS
from dss.deploy.model import KUBE_DEFAULTS

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_TARGET_OPTIONS: Final = (
    (("-n", "--namespace"), "NAME",
     "namespace of the cluster (default: the context's namespace, or else all namespaces)"),
    (("-c", "--dss-cluster"), "NAME", "name of the DSSCluster (default: the only one found)"),
    (("--context",), "NAME", "kubeconfig context to use (default: the current context)"),
    (("--kubeconfig",), "FILE", "kubeconfig file to use (default: the same as kubectl)"),
)  # fmt: skip
"""The options that select the target cluster, as (flags, metavar, help)."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one `kubectl dss` command and return the process's exit code."""
    return run_command(build_parser(), argv)


def on_cluster(args: argparse.Namespace) -> int:
    """Find the target cluster and run the selected subcommand on it."""
    return int(args.handler(find_cluster(_kubectl(args), args.namespace, args.dss_cluster), args))


def in_namespace(args: argparse.Namespace) -> int:
    """Run the selected subcommand, which needs no DSSCluster, in the target namespace."""
    kubectl = _kubectl(args)
    if args.namespace:
        kubectl = kubectl.in_namespace(args.namespace)
    return int(args.handler(kubectl, args))


def _kubectl(args: argparse.Namespace) -> Kubectl:
    program = shutil.which("kubectl")
    if program is None:
        raise CliError("kubectl is not on PATH")
    given = {"context": args.context, "kubeconfig": args.kubeconfig}
    return Kubectl([program, *(f"--{name}={value}" for name, value in given.items() if value)])


def build_parser() -> argparse.ArgumentParser:
    """Build the parser for all `kubectl dss` commands."""
    parser = Parser(prog="kubectl dss", description="Inspect and operate a DSSCluster.")
    parser.add_argument("--version", action="version", version=f"kubectl-dss {__version__}")
    parser.set_defaults(run="dss.cli.kube.main:on_cluster")
    _add_target_options(parser, "")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    status = _add_command(
        commands, views.status, "show the ready nodes, leader, conditions and backups",
        "Also lists the cluster's DSSQueues and DSSUsers that are not Ready, as far as you may "
        "list them. Exits with 1 if the cluster is not Ready or is Degraded.",
    )  # fmt: skip
    status.add_argument("--live", action="store_true",
                        help="query the nodes instead, by running dss status in a pod")  # fmt: skip
    _add_command(commands, views.members, "list each node's machine, role, health and version")
    _add_ui(commands)
    _add_logs(commands)
    tokens = _add_command(commands, views.tokens, "list the API tokens, or print one token's value")
    tokens.add_argument(
        "name", nargs="?", metavar="NAME",
        help="token to print, such as viewer or admin (default: list the names and roles)",
    )  # fmt: skip
    _add_hand_over(commands)
    replace = _add_command(commands, actions.replace, "replace a member that lost its disk")
    replace.add_argument("member", metavar="MEMBER", help="member id, such as lock-2 or queue-1")
    _add_move(commands)
    _add_promote(commands)
    _add_backup(commands)
    _add_backups(commands)
    _add_recover(commands)
    return parser


def _add_target_options(parser: argparse.ArgumentParser, default: str) -> None:
    for flags, metavar, text in _TARGET_OPTIONS:
        parser.add_argument(*flags, default=default, metavar=metavar, help=text)


def _add_command(
    commands: Commands,
    handler: Callable[[Cluster, argparse.Namespace], int],
    summary: str,
    details: str = "",
) -> argparse.ArgumentParser:
    """Add a subcommand that is named after its handler function."""
    parser = add_parser(commands, handler.__name__.replace("_", "-"), summary, details)
    _add_target_options(parser, argparse.SUPPRESS)  # keep values given before the subcommand
    if handler not in (views.logs, console.ui, recovery.recover):
        add_json(parser)
    parser.set_defaults(handler=handler)
    return parser


def _add_ui(commands: Commands) -> None:
    ui = _add_command(
        commands, console.ui, "open the web console through a port-forward",
        "Runs until Ctrl-C, and reconnects through another pod if the current one goes away.",
    )  # fmt: skip
    ui.add_argument("--port", type=lambda text: bounded_int(text, 1, 65_535), default=0,
                    metavar="PORT", help="local port (default: a free port)")  # fmt: skip
    ui.add_argument("--no-open", action="store_true", help="print the URL, but open no browser")


def _add_logs(commands: Commands) -> None:
    logs = _add_command(commands, views.logs, "print the logs of one node or a set of pods")
    logs.add_argument("target", nargs="?", default="", metavar="TARGET",
                      help="lock, queue, cache, redis, backup, leader, or a member such as lock-2 "
                      "(default: all nodes)")  # fmt: skip
    logs.add_argument("-f", "--follow", action="store_true", help="stream new lines until Ctrl-C")
    logs.add_argument("-p", "--previous", action="store_true",
                      help="print the logs from before the last container restart")  # fmt: skip
    logs.add_argument("--tail", type=int, default=-1, metavar="N",
                      help="number of recent lines per container (default: all)")  # fmt: skip
    logs.add_argument(
        "--since", metavar="DURATION",
        help="print only lines newer than this, such as 30s, 5m or 2h (default: all)",
    )  # fmt: skip


def _add_hand_over(commands: Commands) -> None:
    hand_over = _add_command(
        commands, actions.hand_over, "transfer leadership of all Raft groups that a member leads",
        "Exits with 1 if any transfer fails.",
    )  # fmt: skip
    hand_over.add_argument("member", nargs="?", metavar="MEMBER",
                           help="the current leader (default: the leader of the lock "
                           "nodes)")  # fmt: skip
    hand_over.add_argument("--to", metavar="MEMBER",
                           help="the new leader (default: the most up-to-date voter)")  # fmt: skip


def _add_move(commands: Commands) -> None:
    move = _add_command(
        commands, actions.move, "move a member to another machine",
        "A local volume is replaced, and filled from the other members. Exits with 1, and "
        "keeps the volume, if that is unsafe or the member cannot run on the new machine.",
    )  # fmt: skip
    move.add_argument("member", metavar="MEMBER", help="member id, such as lock-2 or redis-1")
    move.add_argument("--to", default="", metavar="NODE",
                      help="the new machine, even one that runs a peer (default: any free "
                      "machine)")  # fmt: skip
    add_wait(move, 900.0, "how long to wait for the move; 0 returns immediately")


def _add_promote(commands: Commands) -> None:
    promote = _add_command(commands, actions.promote, "make a server of the Redis pair the primary")
    promote.add_argument("server", choices=REDIS_SERVERS, metavar="SERVER",
                         help="redis-1 or redis-2")  # fmt: skip
    promote.add_argument("--force", action="store_true",
                         help="promote the server even if it may lack writes, which are then "
                         "lost")  # fmt: skip
    add_yes(promote)


def _add_recover(commands: Commands) -> None:
    recover = _add_command(
        commands, recovery.recover, "rebuild a cluster that has lost most lock or queue volumes",
        "Restarts all lock and queue nodes. Writes that only the lost volumes had are lost.",
    )  # fmt: skip
    recover.add_argument("--lost", nargs="+", action="extend", default=[], metavar="MEMBER",
                         help="members whose volumes cannot be mounted or read")  # fmt: skip
    add_decisions(recover)
    add_wait(recover, 180.0, "how long to wait for a pod to start or stop")


def _add_backup(commands: Commands) -> None:
    backup = _add_command(
        commands, actions.backup, "back up the cluster now",
        "By default, the backup goes to the same destination as the cluster's scheduled backups.",
    )  # fmt: skip
    backup.add_argument(
        "name", nargs="?", metavar="NAME",
        help="name of the new DSSBackup (default: the cluster's name and a timestamp)",
    )  # fmt: skip
    target = backup.add_mutually_exclusive_group()
    target.add_argument("--claim", metavar="PVC", help="write to this PersistentVolumeClaim")
    target.add_argument("--like", metavar="DSSBACKUP",
                        help="write to the same PVC or bucket as this DSSBackup")  # fmt: skip
    backup.add_argument(
        "--require-complete", action=argparse.BooleanOptionalAction,
        help="fail if cache values could not be saved (default: as in the copied DSSBackup, or on)",
    )  # fmt: skip
    backup.add_argument(
        "--wait", type=seconds, default=600.0, metavar="SECONDS",
        help="how long to wait for the backup to finish; 0 returns immediately (default: 600)",
    )  # fmt: skip


def _add_backups(commands: Commands) -> None:
    backups = add_parser(
        commands, "backups", "list the backups on a PersistentVolumeClaim",
        "It runs `dss backups` in a temporary pod, and needs no DSSCluster. Each path is a value "
        "for spec.restoreFrom.path. For a bucket, run `dss backups s3://BUCKET` instead.",
    )  # fmt: skip
    _add_target_options(backups, argparse.SUPPRESS)
    add_json(backups)
    backups.add_argument("--claim", required=True, metavar="PVC", help="the PVC with the backups")
    backups.add_argument("--image", default=KUBE_DEFAULTS.image, metavar="IMAGE",
                         help="the pod's image (default: this release's node image)")  # fmt: skip
    add_wait(backups, 180.0, "how long to wait for the pod")
    backups.set_defaults(run="dss.cli.kube.main:in_namespace", handler=backup_volume.list_backups)
