"""The argument parsers of the `dss task` commands."""

import argparse
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from dss.base.limits import LIST_ITEMS_MAX
from dss.base.task_states import UNFINISHED, TaskState
from dss.cli.common.options import add_command, add_group, add_wait, add_yes, bounded_int, seconds
from dss.cli.queues.times import unix_ms

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_COMMANDS: Final = {
    "status": ("task_commands:status", "show the state of a task, and the steps of a run",
               "Exits with 1 if the task is unknown."),
    "watch": ("task_commands:watch", "follow a task's state and progress until it ends",
              "Each change is one line, also that of a run's step. With --json, a line has the "
              "whole status. Exits with 0 only if the task has succeeded. Example: `dss task watch "
              "shop ID --wait 600`."),
    "result": ("task_commands:result", "wait for a Worker or Django task, and print its result",
               "The result is printed as JSON. Exits with 75 if the task has not ended within "
               "--wait, and with 1 if it has failed or has no result."),
    "cancel": ("task_cancel:cancel", "cancel one task or all that match, waiting or running",
               "Exits with 0 only once the task has ended as cancelled, with 75 if a worker has "
               "not stopped within --wait, and with 1 if the task has ended otherwise or cannot be "
               "interrupted. Examples: `dss task cancel shop ID`, `dss task cancel shop --name "
               "invoice --state waiting`."),
    "signal": ("task_signal:signal", "send a signal to a run of a workflow",
               "The run need not be waiting for it yet. Exits with 1 if the run is unknown or has "
               "ended. Example: `dss task signal shop ID approval '{\"by\": \"finance\"}'`."),
    "history": ("task_history:history", "search the tasks that have ended",
                "The most recently sent come first. A queue without a history (`dss queue create "
                "--history`) keeps only its dead letters. Example: `dss task history shop --name "
                "invoice --search 42 --since 2h`."),
    "rerun": ("task_commands:rerun", "run an ended task again",
              "A dead letter is requeued, and an entry of the history is sent as a new message. "
              "The task keeps its id."),
}  # fmt: skip
"""For each command: its `module:function`, its summary, and further help text."""
_NOT_IN_HISTORY: Final = (*UNFINISHED, TaskState.MOVED, TaskState.UNKNOWN)
_ENDED: Final = [state.value for state in TaskState if state not in _NOT_IN_HISTORY]
_ID_HELP: Final = "the id of the task or of its message"


def add_task(commands: Commands) -> None:
    """Add `dss task` and its subcommands."""
    group = add_group(commands, "task", "look up, watch, signal, cancel and rerun tasks")
    parsers = {
        name: add_command(group, name, f"dss.cli.queues.{function}", summary, details)
        for name, (function, summary, details) in _COMMANDS.items()
    }
    for name, parser in parsers.items():
        parser.add_argument("queue", metavar="QUEUE", help="queue name")
        if name not in ("history", "signal"):
            add_task_id(parser, is_optional=name == "cancel")
    parsers["watch"].add_argument(
        "--wait", type=seconds, metavar="SECONDS",
        help="exit with 75 if the task has not ended by then (default: no limit)",
    )  # fmt: skip
    add_wait(parsers["result"], 30.0, "how long to wait for the task's end")
    _add_cancel_arguments(parsers["cancel"])
    _add_signal_arguments(parsers["signal"])
    _add_history_arguments(parsers["history"])


def add_task_id(parser: argparse.ArgumentParser, *, is_optional: bool = False) -> None:
    """Add ID and --by."""
    count = "?" if is_optional else None
    parser.add_argument("id", nargs=count, type=_text, metavar="ID", help=_ID_HELP)
    parser.add_argument("--by", choices=("task", "message"),
                        help="the kind of ID (default: either)")  # fmt: skip


def add_cancel_wait(parser: argparse.ArgumentParser) -> None:
    add_wait(parser, 10.0, "how long to wait for a worker to give up a task")


def _add_cancel_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--name", type=_text, help="all tasks with exactly this name")
    parser.add_argument("--key", type=_text, help="all tasks with this key")
    parser.add_argument("--state", choices=(TaskState.WAITING.value, TaskState.RUNNING.value),
                        help="all tasks in this state")  # fmt: skip
    add_search(parser, _text)
    parser.add_argument("--all", action="store_true", help="all unfinished tasks and messages")
    add_cancel_wait(parser)
    add_yes(parser)


def _add_signal_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("id", type=_text, metavar="ID", help="the run's task id")
    parser.add_argument("name", type=_text, metavar="NAME", help="the signal's name")
    parser.add_argument(
        "value", nargs="?", default="null", metavar="VALUE",
        help="JSON, or - to read it from standard input (default: null)",
    )  # fmt: skip
    parser.add_argument(
        "--dedup-id", type=_text, metavar="ID",
        help="the run ignores further signals with this name and id (default: a random id, so "
        "that the command's own retries count once)",
    )  # fmt: skip
    add_wait(parser, 10.0, "how long to retry while the cluster is unavailable")


def _add_history_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("id", nargs="?", type=_text, metavar="ID", help=f"only {_ID_HELP}")
    parser.add_argument("--name", type=_text, help="only the tasks with exactly this name")
    add_search(parser, _text)
    parser.add_argument("--key", help="only the messages with this key")
    parser.add_argument("--state", choices=_ENDED, help="only the tasks that have ended this way")
    for option, side in (("--since", "after"), ("--until", "before")):
        parser.add_argument(
            option, type=unix_ms, metavar="TIME",
            help=f"only the tasks that have ended at or {side} this time: an age such as 30min, 2h "
            "or 7d, or an ISO 8601 time such as 2026-03-01T14:00, which is local unless it has a "
            "zone",
        )  # fmt: skip
    parser.add_argument(
        "--max", type=partial(bounded_int, low=1, high=LIST_ITEMS_MAX), default=20, metavar="N",
        help="maximum number of tasks to show (default: 20)",
    )  # fmt: skip
    parser.add_argument("--cursor", help="continue where an earlier command has stopped")


def add_search(parser: argparse.ArgumentParser, parse: Callable[[str], str] = str) -> None:
    """Add --search and --substring."""
    parser.add_argument(
        "--search", type=parse, metavar="TEXT",
        help="only what has all of these words in its name, arguments, body, key or error, or has "
        "this id; case is ignored",
    )  # fmt: skip
    parser.add_argument("--substring", action="store_true",
                        help="find TEXT also inside words and ids, but not in errors")  # fmt: skip


def _text(text: str) -> str:
    """Refuse an empty argument, which usually comes from an unset shell variable."""
    if not text.strip():
        raise argparse.ArgumentTypeError("must not be empty")
    return text
