"""Handles nodes of an older release that do not support a request, as in a rolling upgrade."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final

from dss.base import error_text
from dss.base.errors import Conflict, DssError, Invalid, NotFound

_FIELDS: Final = {
    "queue": frozenset(
        ("at_ms", "dedup_id", "dedup_window_ms", "dead_letter_queue", "expires_ms",
         "max_dead_letters", "ordered", "paused", "priority", "reason", "ttl_ms", "bodies_json",
         "bodies_bytes", "max_bytes", "partitions", "state", "cause", "contains", "source", "match",
         "provisional", "started", "final_delivery", "delay_ms", "interrupted", "report",
         "max_in_flight", "rate", "fair", "key_max_in_flight", "key_rate", "unique_id",
         "unstarted", "snoozed", "draining", "key", "outcome", "progress_json", "history_ms",
         "history_max_bytes", "outbox")
    ),
    "cache": frozenset(
        ("claim", "keep_control_state", "request_id", "tag_states", "tags", "ttl_from")
    ),
}  # fmt: skip
"""Maps a node role ("queue" or "cache") to the request fields that were added in feature levels
(protocol versions) 3 to 7. A node that rejects one of these fields as unknown runs an older
release.
"""


_NO_SUCH_ROUTE: Final = (NotFound.code, "unknown_route", "method_not_allowed")


class OlderNode(Conflict):
    """The request had no effect, because the node is too old to support it."""


def raise_if_unsupported(error: DssError, op: str, role: str) -> None:
    """Raise OlderNode if `error` means that a queue or cache node does not know the request."""
    if role not in _FIELDS:
        return
    unknown = ""
    invalid = error.message if isinstance(error, Invalid) else ""
    if error.code in _NO_SUCH_ROUTE or error_text.is_unknown_op(invalid):
        unknown = op
    elif error_text.is_unknown_field(invalid):
        name = str(error.extra.get("field")).rpartition(".")[2]
        unknown = name if name in _FIELDS[role] else ""
    if unknown:
        raise OlderNode(
            "feature_level",
            f"a {role} node of an older release does not know {unknown!r}: the request had no "
            "effect; upgrade all nodes first",
        ) from None


async def change(
    call: Callable[[str, dict[str, Any]], Awaitable[Any]], settings: dict[str, Any]
) -> None:
    """Change some settings of a queue by read-modify-write, for nodes without `queue.change`."""
    found: dict[str, Any] = {}
    with suppress(NotFound):
        found = await call("queue.get", {})
    present = {name: found[name] for name in found if name not in ("name", "version")}
    if not found or present != {**present, **settings}:
        await call("queue.put", {"settings": {**present, **settings}})
