"""What each operation requires of a scoped token. `auth.authorize` checks these requirements.

The tables are keyed by the operations' names in the stream protocol. An HTTP route declares one
action, which app.py checks for the name in the path. If a route also takes names from its query or
body, its handler checks them with the same table as the stream.

A scoped token cannot use an operation that is missing here, or a route without an action.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from dss.server.config.scopes import (
    CACHE_READ,
    CACHE_WRITE,
    LOCK_ACQUIRE,
    LOCK_READ,
    QUEUE_CREATE,
    QUEUE_DESCRIBE,
    QUEUE_MANAGE,
    QUEUE_PEEK,
    QUEUE_RECEIVE,
    QUEUE_SEND,
)

ANY_TOKEN: Final = "any"  # noqa: S105 - the name of an action
"""The action of a route that needs none: it exposes no names, or it authorizes its requests one by
one, as a stream does.
"""


class Requirement(msgspec.Struct, frozen=True, gc=False):
    """An action that a token must be allowed to perform on a name."""

    action: str
    name: str = ""
    partial: bool = False
    """True if `name` is a prefix, and one allowed name that starts with it is enough. A listing
    then returns only the allowed names.
    """


Permission = Callable[[Any], Iterable[Requirement]]
"""A function that returns the requirements of a request, given its arguments."""


def unrestricted(args: object) -> Iterable[Requirement]:
    return ()


def for_route(action: str | None, *, any_name: bool = False) -> Permission | None:
    """Return the permission of a route with this action. It takes the route's path parameters."""
    if action is None:
        return None
    if action == ANY_TOKEN:
        return unrestricted
    if any_name:
        return _on_any_name(action)

    def requirements(path: Mapping[str, str]) -> Iterable[Requirement]:
        name = path.get("name", path.get("key"))
        return (Requirement(action, name or "", partial=name is None),)

    return requirements


def _on_name(action: str, field: str) -> Permission:
    return lambda args: (Requirement(action, getattr(args, field)),)


def _on_names(action: str, field: str) -> Permission:
    return lambda args: [Requirement(action, name) for name in getattr(args, field)]


def _on_any_name(action: str) -> Permission:
    return lambda args: (Requirement(action, partial=True),)


def _listing(action: str) -> Permission:
    return lambda args: (Requirement(action, args.prefix, partial=True),)


LOCKS: Final[Mapping[str, Permission]] = {
    # A session has no name. Its id is a secret, which protects it from other tokens.
    **dict.fromkeys(
        ("session.create", "session.keepalive", "session.end", "session.get", "session.watch"),
        _on_any_name(LOCK_ACQUIRE),
    ),
    # These affect only the session's own locks and waits, like `session.end`. If they needed the
    # name, a token that has lost it could not release its lock, and keepalives would keep it held.
    **dict.fromkeys(("release", "cancel"), _on_any_name(LOCK_ACQUIRE)),
    **dict.fromkeys(("acquire", "upgrade", "downgrade", "confirm"), _on_name(LOCK_ACQUIRE, "name")),
    "acquire_many": _on_names(LOCK_ACQUIRE, "locks"),
    **dict.fromkeys(("get", "explain", "history", "verify"), _on_name(LOCK_READ, "name")),
    **dict.fromkeys(("list", "events"), _listing(LOCK_READ)),
    **dict.fromkeys(("waits", "events.stop"), _on_any_name(LOCK_READ)),
}


def _on_queue(action: str) -> Permission:
    """Return the permission of a queue operation whose arguments are an unvalidated dict."""
    return lambda args: (Requirement(action, str(args.get("queue", ""))),)


def _destination(queue: object) -> Iterator[Requirement]:
    """Require `queue.send` on a queue to which another queue's messages will move, if any."""
    if queue is not None:
        yield Requirement(QUEUE_SEND, str(queue))


def _put_queue(args: Any) -> Iterator[Requirement]:
    yield Requirement(QUEUE_MANAGE, args.queue)
    yield from _destination(args.settings.get("dead_letter_queue"))


def _change_queue(args: Any) -> Iterable[Requirement]:
    return _put_queue(args) if args.settings else (Requirement(QUEUE_CREATE, args.queue),)


def _redrive(args: dict[str, Any]) -> Iterator[Requirement]:
    # Without `to`, a message returns to the queue in which it failed. That queue needs no check,
    # because its manager chose this queue as its dead-letter queue.
    yield from _on_queue(QUEUE_MANAGE)(args)
    yield from _destination(args.get("to"))


QUEUES: Final[Mapping[str, Permission]] = {
    "send": _on_name(QUEUE_SEND, "queue"),
    **dict.fromkeys(
        ("receive", "ack", "nack", "reject", "release", "extend"), _on_name(QUEUE_RECEIVE, "queue")
    ),
    "cancel": _on_any_name(QUEUE_RECEIVE),
    "queue.list": _listing(QUEUE_DESCRIBE),
    "queue.put": _put_queue,
    "queue.change": _change_queue,
    **dict.fromkeys(("queue.get", "queue.stats", "queue.consumers"), _on_queue(QUEUE_DESCRIBE)),
    **dict.fromkeys(("peek", "queue.keys", "dead.list", "dead.reasons"), _on_queue(QUEUE_PEEK)),
    **dict.fromkeys(("queue.delete", "purge", "withdraw", "dead.drop"), _on_queue(QUEUE_MANAGE)),
    "pause": _on_queue(QUEUE_RECEIVE),
    **dict.fromkeys(("resume", "key.change", "key.purge"), _on_queue(QUEUE_MANAGE)),
    **dict.fromkeys(("key.stats", "queue.overrides"), _on_queue(QUEUE_PEEK)),
    "dead.redrive": _redrive,
    "heartbeat": _on_name(QUEUE_RECEIVE, "queue"),
    **dict.fromkeys(("interrupt", "promote"), _on_queue(QUEUE_MANAGE)),
}


def _store(*items: Any) -> list[Requirement]:
    """Require `cache.write` on keys and on their tags, because all clients share the tags."""
    return [Requirement(CACHE_WRITE, name) for item in items for name in (item.key, *item.tags)]


CACHE: Final[Mapping[str, Permission]] = {
    **dict.fromkeys(("get", "near_get"), _on_name(CACHE_READ, "key")),
    **dict.fromkeys(("get_many", "wait"), _on_names(CACHE_READ, "keys")),
    "keys": _listing(CACHE_READ),
    # A node invalidates only the keys that the same connection has read with `near_get`.
    **dict.fromkeys(("near_renew", "near_gone"), _on_any_name(CACHE_READ)),
    **dict.fromkeys(("set", "claim"), _store),
    "set_many": lambda args: _store(*args.items),
    **dict.fromkeys(("delete", "incr", "touch", "claim_back"), _on_name(CACHE_WRITE, "key")),
    "homes": _on_any_name(CACHE_READ),
    "node": _on_any_name(CACHE_READ),
    "check_tag": lambda args: (
        Requirement(CACHE_READ if args.generation else CACHE_WRITE, args.tag),
    ),
    "delete_many": _on_names(CACHE_WRITE, "keys"),
    "delete_prefix": _on_name(CACHE_WRITE, "prefix"),
    "forget": _on_names(CACHE_WRITE, "tags"),
}
