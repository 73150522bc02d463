"""The argument parsers of `dss doctor --project` and `dss move-tasks`."""

import argparse
from typing import TYPE_CHECKING, Any

from dss.cli.common.options import add_json, add_parser

if TYPE_CHECKING:
    from dss.cli.common.options import Commands


class _CheckProject(argparse.Action):
    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: Any = None) -> None:
        namespace.project = [*(namespace.project or ()), *values]
        namespace.run = "dss.cli.migration.check:check"


def add_migration(commands: Commands) -> None:
    """Add `dss move-tasks`, and the option --project to `dss doctor`."""
    commands.choices["doctor"].add_argument(
        "--project", nargs="+", action=_CheckProject, metavar="PATH",
        help="instead of a cluster, check these folders, files or installed packages before a move "
        "from Redis, and exit with 1 if anything must change or still needs Redis",
    )  # fmt: skip
    move = add_parser(
        commands, "move-tasks", "move waiting Celery tasks from Redis to DSS, or back",
        "Tasks keep their ids and ETAs. Stop the old broker's workers first. Reports each message "
        "as moved, dropped, left or skipped, and exits with 1 if any is left or the old broker "
        "still has a consumer. It is safe to run the command again.",
    )  # fmt: skip
    move.add_argument("-A", "--app", required=True,
                      help="the Celery application, with the old broker's settings")  # fmt: skip
    move.add_argument("--to", required=True, metavar="URL", help="the new broker")
    move.add_argument(
        "--to-options", metavar="JSON",
        help="the broker_transport_options of the new broker's workers, such as sep, "
        "priority_steps, global_keyprefix or master_name (default: the application's)",
    )  # fmt: skip
    move.add_argument(
        "-Q", "--queues", metavar="NAME,…",
        help="the queues to move (default: those that the application declares, and others that "
        "hold its tasks)",
    )  # fmt: skip
    move.add_argument(
        "--force", action="store_true",
        help="also move the tasks that a worker may have started, which can then run twice. Use it "
        "once all processes of the old workers have exited",
    )  # fmt: skip
    add_json(move)
    move.set_defaults(run="dss.cli.migration.move_tasks:move_tasks")
