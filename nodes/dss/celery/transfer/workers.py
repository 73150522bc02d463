"""Finds the Celery workers of a broker by remote control."""

from collections.abc import Callable
from functools import cached_property
from typing import Any, Final

_REPLY_S: Final = 3.0


class Workers:
    """The workers that respond. One that is stopping, paused or busy in its main loop does not."""

    def __init__(self, app: Any, connect: Callable[[], Any]) -> None:
        self._app = app
        self._connect = connect

    @cached_property
    def queues_by_name(self) -> dict[str, set[str]]:
        """The queues that each worker consumes."""
        replies = self._call("active_queues", limit=None)
        return {name: {queue["name"] for queue in queues} for name, queues in replies.items()}

    @cached_property
    def queues(self) -> set[str]:
        """The queues that any worker consumes."""
        return set().union(*self.queues_by_name.values())

    def transport_options(self) -> list[dict[str, Any]]:
        """Return the `broker_transport_options` of each worker."""
        replies = self._call("stats", len(self.queues_by_name)) if self.queues_by_name else {}
        return [stats["broker"].get("transport_options") or {} for stats in replies.values()]

    def _call(self, command: str, limit: int | None) -> dict[str, Any]:
        # On Redis, a connection that has waited for replies looks like a worker's until it closes.
        with self._connect() as connection:
            connection.ensure_connection(max_retries=1)
            mailbox = self._app.control.mailbox(connection)
            mailbox.producer_pool = None  # The pool belongs to the application's own broker.
            replies = mailbox.multi_call(command, timeout=_REPLY_S, limit=limit)
        return {name: result for reply in replies for name, result in reply.items()}
