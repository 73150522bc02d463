"""Runs `dss recover` on one node's data directory, or on all those of a local cluster."""

import argparse
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Final

import msgspec

from dss.base.errors import ConfigProblem, Invalid
from dss.cli.common.confirmation import can_ask, confirm
from dss.cli.common.output import Output
from dss.cli.common.progress import progress_printer
from dss.cli.recovery.summary import describe
from dss.local.recover import stopped_nodes
from dss.server.backup.locations import file_errors
from dss.server.config.config import load_node_config
from dss.server.config.nodes import NodeConfig
from dss.server.recovery.plan import Plan, make_plan
from dss.server.recovery.reports import REPORTS_BYTES_MAX, Report, decode_reports
from dss.server.recovery.rewrite import finish, is_applied, rewrite
from dss.server.recovery.survey import survey
from dss.server.storage.identity import RECOVERY_NAME, locked

CONNECT_TIMEOUT_S: Final = 2.0
_STEPS: Final = """--node takes two steps, because all survivors must agree on the newest copies.
Stop all lock and queue nodes. Then, on each one that has survived:
  1. dss recover --node --report >> survivors.jsonl
  2. dss recover --node --survivors survivors.jsonl    (one file, with the lines of all)"""


def recover(args: argparse.Namespace) -> int:
    if args.node != bool(args.report or args.survivors):
        raise Invalid(_STEPS if args.node else "--report and --survivors need --node")
    if args.node:
        config = load_node_config(os.environ)
        if config.role == "cache":
            raise Invalid(f"{config.node_id} is a cache node, which has nothing to recover")
        with file_errors(Path(config.data_dir)), ExitStack() as stack:
            _open(stack, [config], args)
            _recover_node(config, args)
        return 0
    with file_errors(args.data_dir), ExitStack() as stack:
        configs = stack.enter_context(stopped_nodes(args.data_dir, os.environ))
        _open(stack, configs, args)
        progress = progress_printer()
        if _execute(make_plan([survey(config, progress) for config in configs]), configs, args):
            print("Start the cluster as usual.")
    return 0


def _open(stack: ExitStack, configs: Sequence[NodeConfig], args: argparse.Namespace) -> None:
    """Lock the directories, and complete interrupted renames. A dry run may read a live node's."""
    for path in (Path(config.data_dir) for config in configs):
        if not args.dry_run or (path / RECOVERY_NAME).exists():
            stack.enter_context(locked(path))
            finish(path)


def _recover_node(config: NodeConfig, args: argparse.Namespace) -> None:
    if args.report:
        Output(False).raw(msgspec.json.encode(survey(config, progress_printer())) + b"\n")
        return
    plan = make_plan(_read_reports(args.survivors))
    if config.node_id not in plan.reports:
        raise ConfigProblem(f"the report of {config.node_id} is missing from {args.survivors}")
    if is_applied(plan, Path(config.data_dir)):
        print(f"{config.node_id} has already applied recovery {plan.recoveries[-1]}.")
        return
    if not (args.force or args.dry_run):
        _check_others_stopped(config, plan)
    if _execute(plan, [config], args):
        print(
            f"Once {', '.join(plan.reports)} have applied the same file, start them. Start the "
            "other nodes with empty data directories: they rejoin by themselves."
        )


def _read_reports(name: str) -> list[Report]:
    with (
        file_errors(Path(name)),
        nullcontext(sys.stdin.buffer) if name == "-" else open(name, "rb") as file,
    ):
        return decode_reports(file.read(REPORTS_BYTES_MAX + 1))


def _check_others_stopped(config: NodeConfig, plan: Plan) -> None:
    for node in (*config.raft_peers, *config.queue_nodes):
        if node.id not in plan.reports:
            address = (node.host, node.port)
            with suppress(OSError), socket.create_connection(address, CONNECT_TIMEOUT_S):
                raise ConfigProblem(
                    f"{node.id} has no report, but is running at {node.host}:{node.port}, so the "
                    "cluster may still have a quorum. Stop it, and add its report if it has data. "
                    "To recover anyway, use --force"
                )


def _execute(plan: Plan, configs: Sequence[NodeConfig], args: argparse.Namespace) -> bool:
    """Show the plan, and apply it to the nodes. Return False for a dry run."""
    if plan.objection and not args.force:
        raise ConfigProblem(f"nothing to recover: {plan.objection}. To recover anyway, use --force")
    Output(False).show(None, *describe(plan))
    sys.stdout.flush()
    if plan.lost_partitions and not args.accept_lost_partitions:
        raise ConfigProblem(
            "some partitions have no surviving copy. Include a queue node that has one, or restart "
            "them empty with --accept-lost-partitions. Nothing was changed"
        )
    if args.dry_run:
        return False
    if can_ask(args):
        confirm("are the other copies lost for good, and do you accept these losses?")
    progress = progress_printer()
    # The metadata goes last, so that a rerun never takes a renumbered queue for a deleted one.
    for config in sorted(configs, key=lambda config: config.role == "lock"):
        path = Path(config.data_dir)
        rewrite(plan, plan.reports[config.node_id], path, progress)
        if plan.reports[config.node_id].copies:
            old = f"{path}/before-{plan.recoveries[-1]}"
            print(f"recovered {config.node_id}; its old data is in {old}")
        else:
            print(f"prepared {config.node_id}, which has no copy until the cluster has started")
    return True
