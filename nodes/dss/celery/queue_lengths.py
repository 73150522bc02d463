"""Supports `channel.client.llen(queue)`, which health checks for a Redis broker commonly call."""

from typing import Any, NoReturn

from kombu.exceptions import ChannelError


class QueueLengths:
    """Takes the place of the redis-py client in a channel."""

    def __init__(self, channel: Any) -> None:
        self._channel = channel

    def llen(self, name: str) -> int:
        """Return the number of tasks that are ready in a queue, or 0 if it does not exist."""
        # kombu's lists for further priorities have control characters in their names.
        if not name.isprintable():
            return 0
        try:
            return int(self._channel.queue_declare(name, passive=True).message_count)
        except ChannelError:
            return 0

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(f"channel.client.{name} needs a Redis broker. DSS supports only llen")
