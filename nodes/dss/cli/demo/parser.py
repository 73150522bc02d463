"""The argument parser of `dss demo`."""

from typing import TYPE_CHECKING

from dss.cli.common.options import (
    add_command,
    seconds,
)

if TYPE_CHECKING:
    from dss.cli.common.options import Commands


def add_demo(commands: Commands) -> None:
    """Add `dss demo`."""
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
