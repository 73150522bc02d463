"""The argument parsers of the `dss queue` commands."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from dss.base.limits import LIST_ITEMS_MAX
from dss.cli.options import add_command, add_group, bounded_int, interval, seconds, size

if TYPE_CHECKING:
    from dss.cli.options import Commands

_COMMANDS = {
    "ls": ("all queues: what waits, and dead letters", "queue_admin"),
    "show": ("one queue: what is in it, and its settings", "queue_admin"),
    "create": ("make a queue, or change settings of it: others stay", "queues"),
    "pause": ("deliver nothing until resume; sending goes on", "queues"),
    "resume": ("deliver again after a pause", "queues"),
    "send": ("send messages (makes the queue if it is new)", "queues"),
    "receive": ("receive messages, each leased until acknowledged", "queues"),
    "ack": ("acknowledge by receipt: the messages are done", "queues"),
    "nack": ("a try failed, by receipt: deliver the messages again", "queues"),
    "reject": ("by receipt: the messages are dead letters now", "queues"),
    "release": ("give back what was not begun, by receipt: that is no try", "queues"),
    "extend": ("lease messages for longer, by receipt", "queues"),
    "withdraw": ("take messages back that nobody has, by id", "queues"),
    "peek": ("look at the oldest messages; none is taken", "queue_admin"),
    "tail": ("the newest messages, then those that come, until Ctrl-C; none is taken, and what is "
             "gone at once is not seen", "queue_admin"),
    "redrive": ("send dead letters again", "queue_admin"),
    "drop": ("delete dead letters by id; purge --dead deletes all", "queue_admin"),
    "purge": ("delete all messages that nobody has", "queue_admin"),
    "delete": ("delete a queue and all that is in it", "queue_admin"),
    "stats": ("depth and deliveries; of all queues without NAME", "queues"),
}  # fmt: skip
_IN_SECONDS = {
    ("create", "visibility"): "how long a received message is leased",
    ("create", "dedup-window"): "how long a --dedup-id is remembered",
    ("send", "delay"): "deliver later",
    ("send", "ttl"): "do not deliver it after so long",
    ("receive", "visibility"): "how long the message is leased (default: the queue's)",
    ("nack", "delay"): "deliver again so much later",
}


def add_queue(commands: Commands) -> None:
    """Add `dss queue` and its subcommands."""
    queue = add_group(commands, "queue", "make queues, send and receive messages, look after them")
    leaves = {
        name: add_command(
            queue, name, summary, f"dss.cli.{module}:{'list_' if name == 'ls' else name}"
        )
        for name, (summary, module) in _COMMANDS.items()
    }
    for name, parser in leaves.items():
        if name != "ls":
            parser.add_argument("queue", metavar="QUEUE", nargs="?" if name == "stats" else None)
    for (name, option), text in _IN_SECONDS.items():
        leaves[name].add_argument(f"--{option}", type=seconds, metavar="SECONDS", help=text)
    leaves["ls"].add_argument("prefix", nargs="?", default="", metavar="PREFIX")

    create, send, receive = leaves["create"], leaves["send"], leaves["receive"]
    create.add_argument("--max-deliveries", type=int, metavar="N",
                        help="tries before a message becomes a dead letter")  # fmt: skip
    create.add_argument("--max-length", type=int, metavar="N", help="messages it may hold")
    create.add_argument("--max-bytes", type=_size_or_empty, metavar="SIZE",
                        help="bytes of bodies and headers it may hold, such as 64MiB; "
                        "'' unsets it")  # fmt: skip
    create.add_argument("--max-dead-letters", type=int, metavar="N",
                        help="beyond, the oldest dead letters go")  # fmt: skip
    create.add_argument("--dead-letter-queue", metavar="OTHER",
                        help="where dead letters go instead; '' unsets it")  # fmt: skip
    create.add_argument("--expires", type=_seconds_or_empty, metavar="SECONDS",
                        help="delete the queue when nobody has used it for so long; "
                        "'' unsets it")  # fmt: skip
    create.add_argument("--ordered", action="store_true", default=None,
                        help="one message of a key at a time; only for a new queue")  # fmt: skip
    send.add_argument("body", metavar="BODY", nargs="+",
                      help="JSON, else taken as text; - reads lines of standard input, and sends "
                      "them after every 1,000 lines and at the end of the input")  # fmt: skip
    send.add_argument("--format", choices=("auto", "json", "text"), default="auto",
                      help="json: refuse a body that is not JSON; text: send every body as text; "
                      "auto (default): JSON if it is valid, else text")  # fmt: skip
    send.add_argument("--key", help="messages of one key keep their order")
    send.add_argument("--priority", type=int, metavar="0…9", help="higher ones come first")
    send.add_argument("--dedup-id", metavar="ID",
                      help="of one message: a repeat with the same one adds nothing")  # fmt: skip
    receive.add_argument("--max", type=int, default=1, metavar="N", help="default 1")
    receive.add_argument("--wait", type=seconds, default=0.0, metavar="SECONDS",
                         help="how long to wait for a message (default 0)")  # fmt: skip
    receive.add_argument("--ack", action="store_true", help="acknowledge at once after printing")
    for name in ("ack", "nack", "reject", "release", "extend"):
        leaves[name].add_argument("receipt", nargs="+", metavar="RECEIPT")
    for name in ("withdraw", "drop"):
        leaves[name].add_argument("id", nargs="+", metavar="ID")
    for name in ("nack", "reject"):
        leaves[name].add_argument("--reason", help="kept with the dead letter")
    leaves["extend"].add_argument(
        "--visibility", type=seconds, default=30.0, metavar="SECONDS",
        help="until the lease ends, from now (default 30)",
    )  # fmt: skip

    for name, what in (("peek", "how many"), ("tail", "how many to begin with")):
        leaves[name].add_argument("--max", type=partial(bounded_int, low=1, high=LIST_ITEMS_MAX),
                                  default=10, metavar="N", help=f"{what} (default 10)")  # fmt: skip
    leaves["peek"].add_argument("--newest", action="store_true", help="the newest ones instead")
    leaves["peek"].add_argument("--dead", action="store_true", help="dead letters instead")
    leaves["tail"].add_argument("--every", type=interval, default=1.0, metavar="SECONDS",
                                help="how often to look (default 1)")  # fmt: skip
    leaves["redrive"].add_argument("id", nargs="*", metavar="ID", help="default: all")
    leaves["redrive"].add_argument("--to", metavar="OTHER", help="another queue")
    leaves["purge"].add_argument("--dead", action="store_true", help="dead letters instead")


def _seconds_or_empty(text: str) -> float | str:
    return text and seconds(text)


def _size_or_empty(text: str) -> int | str:
    return text and size(text)
