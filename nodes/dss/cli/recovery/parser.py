"""The argument parser of `dss recover`."""

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from dss.cli.common.options import add_parser, add_yes

if TYPE_CHECKING:
    from dss.cli.common.options import Commands


def add_recover(commands: Commands) -> None:
    """Add `dss recover`."""
    recover = add_parser(
        commands, "recover", "rebuild a cluster that has lost most of its lock or queue nodes",
        "Stop all lock and queue nodes first. Writes that only the lost nodes had are lost. After "
        "restoring volume snapshots, run it with --force to raise the fencing tokens.",
    )  # fmt: skip
    target = recover.add_mutually_exclusive_group(required=True)
    target.add_argument("--data-dir", type=Path,
                        help="recover this data directory of dss serve or dss up")  # fmt: skip
    target.add_argument(
        "--node", action="store_true",
        help="recover the one node that the environment variables describe",
    )  # fmt: skip
    step = recover.add_mutually_exclusive_group()
    step.add_argument(
        "--report", action="store_true",
        help="with --node, first step: print one line that describes the node's data",
    )  # fmt: skip
    step.add_argument(
        "--survivors", metavar="FILE",
        help="with --node, second step: the reports of all surviving lock and queue nodes, or - "
        "for standard input",
    )  # fmt: skip
    add_decisions(recover)
    recover.set_defaults(run="dss.cli.recovery.commands:recover")


def add_decisions(parser: argparse.ArgumentParser) -> None:
    """Add the options that `dss recover` shares with `kubectl dss recover`."""
    parser.add_argument("--dry-run", action="store_true",
                        help="only print what would be kept, and what may be lost")  # fmt: skip
    parser.add_argument("--accept-lost-partitions", action="store_true",
                        help="restart partitions without a surviving copy as empty")  # fmt: skip
    parser.add_argument(
        "--force", action="store_true",
        help="recover even if the cluster has a quorum, or seems to be running elsewhere",
    )  # fmt: skip
    add_yes(parser)
