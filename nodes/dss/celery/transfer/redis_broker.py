"""How kombu stores queues, bindings and messages in Redis."""

import base64
import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

import redis
from kombu.utils import json

from dss.celery.envelope import Envelope

_BINDINGS: Final = "_kombu.binding."
_CONTROL_BINDINGS_MAX: Final = 100
"""How many bindings of a control exchange are read. Killed processes leave theirs behind."""


class _Binding(NamedTuple):
    routing_key: str
    pattern: str
    """The regular expression of a topic binding, or "" for a direct one."""
    queue: str

    def matches(self, routing_key: str) -> bool:
        if self.pattern:
            return re.match(self.pattern, routing_key) is not None
        return routing_key == self.routing_key


class RedisBroker:
    """A Redis database, as seen with one set of transport options.

    Attributes:
        client: a client that adds no key prefix. kombu's own adds it to only some commands.
        bound_queues: the queues that have a binding with this `global_keyprefix` and `sep`.
        has_other_separator: True if a binding with this `global_keyprefix` has another `sep`.
        other_prefixes: the other values of `global_keyprefix` that the database shows.
    """

    def __init__(self, channel: Any) -> None:
        self.channel = channel
        self.client: Any = redis.Redis(connection_pool=channel.client.connection_pool)
        self.prefix: str = channel.global_keyprefix
        self.transit_prefix = f"{self.prefix}dss.move-tasks:"
        """Starts the name of each hash of tasks that are on their way from a DSS namespace."""
        self.bound_queues: set[str] = set()
        self.has_other_separator = False
        self.other_prefixes: set[str] = set()
        self._bindings: dict[str, list[_Binding]] = defaultdict(list)
        for key in self.client.scan_iter(f"*{_BINDINGS}*", 1_000, "set"):
            prefix, _, exchange = text_of(key).partition(_BINDINGS)
            if prefix == self.prefix:
                self._read_bindings(key, exchange)
            elif not exchange.endswith(".pidbox"):
                self.other_prefixes.add(prefix)

    def _read_bindings(self, key: bytes, exchange: str) -> None:
        separator = re.escape(self.channel.sep)
        form = re.compile(rf"(.*?){separator}(\^.*\$|){separator}(.*)", re.DOTALL)
        is_control = exchange.endswith(".pidbox")
        members = self.client.sscan_iter(key, count=1_000)
        for member in islice(members, _CONTROL_BINDINGS_MAX if is_control else None):
            if (found := form.fullmatch(text_of(member))) is None:
                self.has_other_separator = True
            elif not is_control:
                binding = _Binding(*found.groups())
                self._bindings[exchange].append(binding)
                self.bound_queues.add(binding.queue)

    def routes(self, exchange: object, routing_key: object) -> set[str]:
        """Return the queues to which a route leads.

        kombu's own lookup treats each exchange that this process has not declared as direct.
        """
        if not exchange:
            return {str(routing_key)}
        bindings = self._bindings.get(str(exchange), ())
        return {binding.queue for binding in bindings if binding.matches(str(routing_key or ""))}

    def keys(self, prefix: str, kind: str) -> Iterator[bytes]:
        """Yield the keys of one type that start with `prefix`, in order."""
        pattern = re.sub(r"[*?\[\\]", r"\\\g<0>", prefix) + "*"
        yield from sorted(set(self.client.scan_iter(pattern, 1_000, kind)))

    def list_key(self, queue: str, priority: int) -> str:
        """Return the key of the list that holds a queue's messages of this priority."""
        return f"{self.prefix}{self.channel._q_for_pri(queue, priority)}"

    def without_priority(self, name: str) -> str:
        """Return a list's name without the suffix for its priority."""
        return re.sub(rf"{re.escape(self.channel.sep)}\d$", "", name)

    def count_subscribers(self, exchange: str) -> int:
        """Return the number of subscribers of a fanout exchange. kombu ignores the empty data."""
        return int(self.client.publish(self.prefix + self.channel.keyprefix_fanout + exchange, ""))

    def count_readers(self) -> int | None:
        """Return the number of connections that consume from the database, or None if unknown.

        A worker keeps one connection for BRPOP until it exits, even while it is stopping or paused.
        """
        database = str(self.client.connection_pool.connection_kwargs.get("db", 0))
        try:
            clients = self.client.client_list()
        except redis.ResponseError:  # Managed servers and ACLs may forbid the command.
            return None
        return sum((client["db"], client["cmd"]) == (database, "brpop") for client in clients)


def text_of(data: bytes) -> str:
    """Return a key or a name for a comparison or a report."""
    return data.decode(errors="replace")


def decode_list_item(data: bytes | None) -> Envelope | None:
    """Return the message in an item of a list, or None if the item is something else."""
    with suppress(Exception):  # kombu's decoders for dates and other types raise anything.
        message = json.loads(data)
        body, properties = message["body"].encode(), message["properties"]
        route = {**properties.pop("delivery_info"), "tag": str(properties.pop("delivery_tag"))}
        if properties.pop("body_encoding", None) == "base64":
            body = base64.b64decode(body)
        kind, encoding = message["content-type"], message["content-encoding"]
        return Envelope(kind, encoding, dict(message["headers"]), properties, route, body)
    return None
