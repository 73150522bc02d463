"""The argument parsers of the `dss schedule` commands."""

import argparse
from typing import TYPE_CHECKING, Final

from dss.cli.common.options import add_command, add_group, seconds

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_COMMANDS: Final = {
    "list": ("tasks:schedules", "list all schedules, like dss queue schedules", ""),
    "show": ("schedules:show", "show a stored schedule with its message", ""),
    "set": ("schedules:set_schedule", "create or change a stored schedule",
            "A new schedule needs --cron, and --task or --body. An existing one keeps what you "
            "omit, but --task and its arguments change together. "
            "Unlike the SDK, this command cannot check a task's arguments. Example: `dss "
            "schedule set shop report/acme --cron '0 7 * * mon' --task report --args '[42]'`."),
    "pause": ("schedules:pause", "stop the runs of a stored schedule", ""),
    "resume": ("schedules:resume", "continue a stored schedule with its next run", ""),
    "run": ("schedules:run", "send an extra run of a stored schedule now", ""),
    "delete": ("schedules:delete", "delete a stored schedule",
               "The runs that it has already sent stay in the queue."),
}  # fmt: skip
"""For each command: its `module:function`, its summary, and further help text."""


def add_schedule(commands: Commands) -> None:
    """Add `dss schedule` and its subcommands."""
    group = add_group(commands, "schedule", "manage the schedules that the cluster stores")
    for name, (function, summary, details) in _COMMANDS.items():
        parser = add_command(group, name, f"dss.cli.queues.{function}", summary, details)
        if name == "list":
            parser.add_argument("queue", nargs="?", metavar="QUEUE",
                                help="queue name (default: all queues)")  # fmt: skip
            add_schedule_prefix(parser)
            continue
        parser.add_argument("queue", metavar="QUEUE", help="queue name")
        parser.add_argument("name", metavar="NAME", help="schedule name")
        if name == "set":
            _add_definition(parser)


def add_schedule_prefix(parser: argparse.ArgumentParser) -> None:
    """Add --prefix to a command that lists schedules."""
    parser.add_argument("--prefix", default="", metavar="TEXT",
                        help="list only the schedules whose names start with TEXT")  # fmt: skip


def _add_definition(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--cron", metavar="EXPRESSION", help="when it runs, such as '30 8 * * *'")
    parser.add_argument("--timezone", metavar="ZONE", help="such as Europe/Berlin (default: UTC)")
    parser.add_argument(
        "--catch-up", type=seconds, metavar="SECONDS",
        help="skip a missed run that is later than this (default: no limit)",
    )  # fmt: skip
    message = parser.add_mutually_exclusive_group()
    message.add_argument("--task", metavar="TASK", help="the name of the Worker task to send")
    message.add_argument("--body", metavar="JSON", help="send this plain message instead")
    parser.add_argument("--args", metavar="JSON", help="with --task: a list of arguments")
    parser.add_argument("--kwargs", metavar="JSON", help="with --task: an object of arguments")
    parser.add_argument("--key", metavar="KEY", help="the key of each message")
