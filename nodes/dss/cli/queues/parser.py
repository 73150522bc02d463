"""The argument parsers of the `dss queue` commands."""

import argparse
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from dss.base.limits import (
    BATCH_ITEMS_MAX,
    DEDUP_WINDOW_MS_DEFAULT,
    FLOW_LIMIT_MAX,
    HISTORY_BYTES_DEFAULT,
    LIST_ITEMS_MAX,
    QUEUE_LENGTH_MAX,
    VISIBILITY_MS_DEFAULT,
)
from dss.base.names import has_dot_segment
from dss.cli.common.options import (
    add_command,
    add_group,
    add_require_complete,
    add_wait,
    add_yes,
    bounded_int,
    interval,
    seconds,
    size,
)
from dss.cli.queues.rates import rate_or_empty
from dss.cli.queues.schedule_parser import add_schedule_prefix
from dss.cli.queues.task_parser import add_cancel_wait, add_search, add_task_id
from dss.cli.queues.times import retention_or_empty

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_COMMANDS = {
    "list": ("admin:list_", "list the queues and their message counts",
             "`running` counts all messages that consumers have received, even if they have not "
             "started them yet. `failed` counts the dead letters."),
    "show": ("admin:show", "show a queue's message counts and settings", ""),
    "stats": ("commands:stats", "show the statistics of one queue or of all queues",
              "For one queue, this includes its limits and, if it is fair, its busiest keys."),
    "create": ("commands:create", "create a queue, or update its settings",
               "The options' defaults apply only to a new queue. An existing queue keeps every "
               "setting that is not specified."),
    "delete": ("admin:delete", "delete a queue with all its messages and its history",
               "On a terminal, this asks for confirmation unless the queue is empty."),
    "pause": ("keys:pause", "stop delivering the messages of a queue or of one key",
              "Producers can still send while the queue is paused."),
    "resume": ("keys:resume", "resume delivery for a paused queue or key", ""),
    "limit": ("keys:limit", "give one key of a fair queue its own limits",
              "They replace the queue's --key-max-in-flight and --key-rate for that key."),
    "overrides": ("keys:overrides", "list the keys that are paused or have their own limits", ""),
    "send": ("commands:send", "send messages", "The queue is created if it does not exist."),
    "receive": ("commands:receive", "receive messages",
                "Each message is leased: it is redelivered unless it is acknowledged within the "
                "visibility timeout. Exits with 0 even if there is no message."),
    "ack": ("commands:ack", "acknowledge received messages, which deletes them", ""),
    "nack": ("commands:nack", "report received messages as failed, so that they are retried",
             "A message that has used up --max-deliveries becomes a dead letter instead."),
    "reject": ("commands:reject", "dead-letter received messages without retrying them", ""),
    "release": ("commands:release", "requeue received messages without counting an attempt",
                "The delivery does not count towards the queue's --max-deliveries."),
    "extend": ("commands:extend", "extend the visibility timeout of received messages", ""),
    "peek": ("peek:peek", "show or search messages and tasks without receiving them",
             "The oldest come first. A task of Worker, Django, Celery or Dramatiq is shown with "
             "its name, id and arguments."),
    "tail": ("admin:tail", "follow new messages without receiving them",
             "Runs until Ctrl-C. Messages that are consumed between two polls are not shown."),
    "withdraw": ("commands:withdraw", "delete messages by id, unless they are leased", ""),
    "cancel": ("task_cancel:cancel_waiting", "cancel a task that is not running",
               "The result of a Worker or Django task becomes a failure, and that of a Celery task "
               "becomes REVOKED. `dss task cancel` also stops a running task."),
    "run-now": ("tasks:run_now", "end the delay of a task or message",
                "This also ends the backoff before a retry. Limits and pauses still apply."),
    "interrupt": ("task_cancel:interrupt", "cancel a running task",
                  "The task is not retried, and its result becomes a failure. `dss queue running` "
                  "shows which tasks can be interrupted. `dss task cancel` also cancels a waiting "
                  "task."),
    "workers": ("activity:workers", "list the workers with their queues and slots", ""),
    "running": ("activity:running", "list the running tasks with their processes", ""),
    "finished": ("activity:finished", "show the counts and durations of finished tasks",
                 "It counts the attempts since the queue nodes started, and lists the latest, "
                 "with the tasks that were cancelled before they started. To search older tasks, "
                 "use `dss task history`."),
    "schedules": ("tasks:schedules", "list the stored schedules, and those of workers",
                  "A schedule is overdue if its next run is more than a minute late."),
    "purge": ("admin:purge", "delete all messages that are not leased",
              "The queue's own dead letters are kept, but not those that other queues have moved "
              "to it. With --dead, only its own dead letters are deleted. A queue's history "
              "keeps the deleted messages."),
    "redrive": ("admin:redrive", "requeue dead letters", ""),
    "drop": ("admin:drop", "delete dead letters by id or by reason",
             "To delete all dead letters, use `dss queue purge --dead`."),
}  # fmt: skip
"""For each command: its `module:function` in `dss.cli`, its summary, and further help text."""

Parsers = Mapping[str, argparse.ArgumentParser]


def add_queue(commands: Commands) -> None:
    """Add `dss queue` and its subcommands."""
    queue = add_group(commands, "queue", "manage queues, and send and receive messages")
    parsers = {
        name: add_command(queue, name, f"dss.cli.queues.{function}", summary, details)
        for name, (function, summary, details) in _COMMANDS.items()
    }
    for name, parser in parsers.items():
        if name == "list":
            parser.add_argument(
                "prefix", nargs="?", default="", metavar="PREFIX",
                help="list only the names that start with PREFIX (default: all)",
            )  # fmt: skip
        elif name in ("stats", "schedules", "workers", "running", "finished"):
            parser.add_argument("queue", nargs="?", metavar="QUEUE",
                                help="queue name (default: all queues)")  # fmt: skip
        else:
            parser.add_argument("queue", metavar="QUEUE", help="queue name")
    _add_create_arguments(parsers["create"])
    _add_flow_arguments(parsers)
    _add_send_arguments(parsers["send"])
    _add_consumer_arguments(parsers)
    _add_admin_arguments(parsers)
    add_schedule_prefix(parsers["schedules"])
    _add_restore(queue)


def _add_create_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--visibility", type=seconds, metavar="SECONDS",
        help="visibility timeout: how long a received message stays leased before it is "
        f"redelivered (default: {VISIBILITY_MS_DEFAULT // 1_000})",
    )  # fmt: skip
    parser.add_argument(
        "--dedup-window", type=seconds, metavar="SECONDS",
        help="how long a message's --dedup-id is remembered "
        f"(default: {DEDUP_WINDOW_MS_DEFAULT // 1_000})",
    )  # fmt: skip
    parser.add_argument(
        "--max-deliveries", type=int, metavar="N",
        help="number of delivery attempts before a message becomes a dead letter (default: 20)",
    )  # fmt: skip
    parser.add_argument(
        "--max-length", type=int, metavar="N",
        help="maximum number of messages, excluding dead letters; further sends are rejected "
        f"(default: {QUEUE_LENGTH_MAX:,})",
    )  # fmt: skip
    parser.add_argument(
        "--max-bytes", type=_size_or_empty, metavar="SIZE",
        help="maximum total size of bodies and headers, in bytes or with a unit such as 64MiB; "
        "'' removes the limit (default: no limit)",
    )  # fmt: skip
    parser.add_argument(
        "--max-dead-letters", type=int, metavar="N",
        help="maximum number of dead letters; above it, the oldest are deleted "
        f"(default: {QUEUE_LENGTH_MAX:,})",
    )  # fmt: skip
    parser.add_argument(
        "--dead-letter-queue", metavar="OTHER",
        help="move dead letters to this queue; '' unsets it (default: keep them in this queue)",
    )  # fmt: skip
    parser.add_argument(
        "--expires", type=_seconds_or_empty, metavar="SECONDS",
        help="delete the queue after it has been unused for this long; '' unsets it "
        "(default: never)",
    )  # fmt: skip
    parser.add_argument(
        "--history", type=retention_or_empty, metavar="DURATION",
        help="keep ended messages and their outcomes for dss task history, for this long, such as "
        "12h or 7d; '' deletes the history (default: no history)",
    )  # fmt: skip
    parser.add_argument(
        "--history-max-bytes", type=_size_or_empty, metavar="SIZE",
        help="size of the history above which its oldest entries are deleted; '' restores the "
        f"default (default: {HISTORY_BYTES_DEFAULT // 2**30}GiB)",
    )  # fmt: skip
    parser.add_argument(
        "--ordered", action="store_true", default=None,
        help="strict FIFO per key: lease only one message of each key at a time; can be set only "
        "when the queue is created",
    )  # fmt: skip
    parser.add_argument(
        "--partitions", type=int, metavar="N",
        help="spread the queue over this many partitions, for more throughput but FIFO order only "
        "per key; can be set only when the queue is created (default: 1)",
    )  # fmt: skip


def _add_flow_arguments(parsers: Parsers) -> None:
    parsers["create"].add_argument(
        "--fair", action="store_true", default=None,
        help="share the consumers and the rate between the message keys",
    )  # fmt: skip
    parsers["create"].add_argument(
        "--no-fair", action="store_false", dest="fair", default=None,
        help="undo --fair, unless a key is paused or has its own limits",
    )  # fmt: skip
    for name in ("peek", "stats", "pause", "resume", "purge", "limit"):
        parsers[name].add_argument(
            "--key", required=name == "limit", help="only the messages with this key"
        )
    parsers["pause"].add_argument(
        "--for", dest="duration", type=seconds, metavar="SECONDS",
        help="pause for this long, up to a day (default: until dss queue resume)",
    )  # fmt: skip
    for parser, prefix, scope in (
        (parsers["create"], "--", "the whole queue"),
        (parsers["create"], "--key-", "each key of a fair queue"),
        (parsers["limit"], "--", "the key"),
    ):
        parser.add_argument(
            f"{prefix}max-in-flight", type=_limit_or_empty, metavar="N",
            help=f"maximum number of leased messages for {scope}; '' removes the limit "
            "(default: no limit)",
        )  # fmt: skip
        parser.add_argument(
            f"{prefix}rate", type=rate_or_empty, metavar="RATE",
            help=f"maximum rate of deliveries for {scope}, such as 10/s, 600/min, 1/2h or 5000/d; "
            "'' removes the limit (default: no limit)",
        )  # fmt: skip
        parser.add_argument(
            f"{prefix}burst", type=_limit_or_empty, metavar="N",
            help=f"how many deliveries {prefix}rate allows at once; give it with each {prefix}rate "
            "(default: those of 0.1 seconds, and at least 1)",
        )  # fmt: skip


def _add_send_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "body", metavar="BODY", nargs="+",
        help="message bodies, as JSON or text; a single - reads one message per line from standard "
        f"input, and sends them in batches of up to {BATCH_ITEMS_MAX:,} lines",
    )  # fmt: skip
    parser.add_argument("--delay", type=seconds, metavar="SECONDS",
                        help="delay before the first delivery (default: 0)")  # fmt: skip
    parser.add_argument(
        "--ttl", type=seconds, metavar="SECONDS",
        help="expire a message that is not delivered within this time (default: never)",
    )  # fmt: skip
    parser.add_argument(
        "--format", choices=("auto", "json", "text"), default="auto",
        help="auto: send a body as JSON if it is valid, or else as text; json: reject invalid "
        "JSON; text: never parse a body. Only text accepts pretty-printed JSON on standard input, "
        "and sends its lines (default: auto)",
    )  # fmt: skip
    parser.add_argument(
        "--key",
        help="ordering key: messages with the same key keep their order; in a fair queue, the "
        "tenant",
    )
    parser.add_argument("--priority", type=int, metavar="0…9",
                        help="higher priorities are delivered first (default: 0)")  # fmt: skip
    parser.add_argument(
        "--dedup-id", metavar="ID",
        help="deduplication id for a single message: another send with this id within the queue's "
        "--dedup-window is ignored",
    )  # fmt: skip
    parser.add_argument(
        "--unique-id", metavar="ID",
        help="unique id for a single message: another send with this id is ignored until the "
        "message is first delivered",
    )  # fmt: skip


def _add_consumer_arguments(parsers: Parsers) -> None:
    receive = parsers["receive"]
    receive.add_argument(
        "--visibility", type=seconds, metavar="SECONDS",
        help="how long the messages stay leased (default: the queue's visibility timeout)",
    )  # fmt: skip
    receive.add_argument("--max", type=int, default=1, metavar="N",
                         help="maximum number of messages to receive (default: 1)")  # fmt: skip
    receive.add_argument("--wait", type=seconds, default=0.0, metavar="SECONDS",
                         help="how long to wait for a message (default: 0)")  # fmt: skip
    receive.add_argument("--ack", action="store_true",
                         help="acknowledge the messages after printing them")  # fmt: skip
    for name in ("ack", "nack", "reject", "release", "extend"):
        parsers[name].add_argument("receipt", nargs="+", metavar="RECEIPT",
                                   help="receipts, from dss queue receive")  # fmt: skip
    parsers["nack"].add_argument("--delay", type=seconds, metavar="SECONDS",
                                 help="delay before redelivery (default: 0)")  # fmt: skip
    for name in ("nack", "reject"):
        parsers[name].add_argument(
            "--reason", help="text to store with the message or its dead letter"
        )
    parsers["extend"].add_argument(
        "--visibility", type=seconds, default=30.0, metavar="SECONDS",
        help="new visibility timeout, counted from now (default: 30)",
    )  # fmt: skip


def _add_admin_arguments(parsers: Parsers) -> None:
    peek, tail, redrive = parsers["peek"], parsers["tail"], parsers["redrive"]
    for parser, text in (
        (peek, "maximum number of messages to show"),
        (tail, "number of existing messages to show first"),
    ):
        parser.add_argument(
            "--max", type=partial(bounded_int, low=1, high=LIST_ITEMS_MAX), default=10, metavar="N",
            help=f"{text} (default: 10)",
        )  # fmt: skip
    peek.add_argument("--newest", action="store_true", help="show the newest messages instead")
    peek.add_argument("--dead", action="store_true", help="show the dead letters instead")
    peek.add_argument("--state", choices=("ready", "leased", "delayed", "behind"),
                      help="show only the messages that consumers hold (leased), or that wait for "
                      "a consumer, a delay or their key")  # fmt: skip
    add_search(peek)
    peek.add_argument("--cursor", help="continue a search that has stopped before the end")
    peek.add_argument(
        "--details", action="store_true",
        help="show each message in full: where it runs or why it waits, and its last failure",
    )  # fmt: skip
    for name in ("cancel", "run-now", "interrupt"):
        add_task_id(parsers[name])
    for name in ("cancel", "interrupt"):
        add_cancel_wait(parsers[name])
    for name in ("delete", "purge", "drop"):
        add_yes(parsers[name])
    for parser in (peek, redrive, parsers["drop"]):
        parser.add_argument("--contains", metavar="TEXT",
                            help="only dead letters whose reason contains this text")  # fmt: skip
        parser.add_argument("--cause", choices=("nacked", "rejected", "expired", "ttl"),
                            help="only dead letters whose last attempt ended this way")  # fmt: skip
        parser.add_argument(
            "--source", metavar="OTHER",
            help="in a dead-letter queue, the messages that failed in this other queue",
        )  # fmt: skip
    tail.add_argument("--every", type=interval, default=1.0, metavar="SECONDS",
                      help="polling interval (default: 1)")  # fmt: skip
    parsers["withdraw"].add_argument("id", nargs="+", metavar="ID",
                                     help="the ids of messages or of their tasks")  # fmt: skip
    parsers["drop"].add_argument("id", nargs="*", metavar="ID",
                                 help="the ids of dead letters or of their tasks")  # fmt: skip
    redrive.add_argument("id", nargs="*", metavar="ID",
                         help="dead letter or task ids (default: all)")  # fmt: skip
    redrive.add_argument(
        "--to", metavar="OTHER", help="destination queue (default: the queue that they came from)"
    )
    parsers["purge"].add_argument("--dead", action="store_true",
                                  help="delete all dead letters instead")  # fmt: skip


def _add_restore(commands: Commands) -> None:
    restore = add_command(
        commands, "restore", "dss.cli.backup.queue_restore:restore",
        "restore one queue from a backup into the running cluster",
        "It restores the messages, the dead letters and the history, with new ids. Existing "
        "messages and settings are kept. If the command is interrupted, run it again: it adds no "
        "message twice. It needs an admin token.",
    )  # fmt: skip
    restore.add_argument("queue", metavar="QUEUE", help="the queue's name in the backup")
    restore.add_argument("--from", dest="source", required=True, metavar="LOCATION/NAME",
                         help="the backup's path or URL, as dss backups lists it")  # fmt: skip
    restore.add_argument("--as", dest="target", type=_queue_name, metavar="OTHER",
                         help="restore under this name (default: QUEUE)")  # fmt: skip
    restore.add_argument("--append", action="store_true",
                         help="allow a queue that holds messages or dead letters")  # fmt: skip
    restore.add_argument(
        "--again", action="store_true",
        help="also add the messages that an earlier restore from this backup has added, but "
        "not its history",
    )  # fmt: skip
    add_require_complete(
        restore, "refuse an incomplete backup if it lacks the bodies of the queue's large messages"
    )
    add_wait(restore, 30.0, "how long to retry a request while the cluster is unavailable or full")


def _queue_name(text: str) -> str:
    if has_dot_segment(text):
        raise argparse.ArgumentTypeError(f"the name {text!r} has an empty, '.' or '..' segment")
    return text


def _seconds_or_empty(text: str) -> float | str:
    return text and seconds(text)


def _limit_or_empty(text: str) -> int | str:
    return text and bounded_int(text, 1, FLOW_LIMIT_MAX)


def _size_or_empty(text: str) -> int | str:
    return text and size(text)
