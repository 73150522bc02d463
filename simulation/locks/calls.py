"""The requests of a simulated lock client, and its view of a session."""

from collections.abc import Generator
from typing import Any, Final

import msgspec

SAFE_TTL_FRACTION: Final = 1 - 0.001
"""The fraction of a TTL that a client may rely on, given clock drift of up to 1,000 ppm."""
NO_RESPONSE: Final = (504, {"code": "indeterminate"})

Response = tuple[int, Any]


class Call(msgspec.Struct):
    """One request from a simulated client.

    Attributes:
        command: a write or a read.
        node: the node to send it to, or "" for the client's current node.
        sent: the time of the latest attempt, on the client's clock.
        key: the Idempotency-Key, or "" for none.
    """

    command: Any
    timeout_ms: float = 1_000.0
    node: str = ""
    sent: float = 0.0
    key: str = ""

    @property
    def dedup_id(self) -> tuple[str, int | str] | None:
        """The id by which retries of this call are deduplicated, or None if they are not."""
        if self.key:
            return ("", self.key)
        seq = getattr(self.command, "seq", 0)
        return (self.command.session, seq) if seq else None


Task = Generator[float | Call, Response]
"""A generator that acts as one task of a client. It yields a sleep time in ms, or a `Call`."""


class ClientSession:
    """A client's view of one session.

    Attributes:
        safe_until: the time, on the client's clock, until which its locks are guaranteed to be
            held.
        closed: True once the client has ended or abandoned the session, or learned that it expired.
        will_expire: True if the client will stop sending keepalives and let the session expire.
        sequenced: True if the server recognizes retries by their sequence number (`seq`), and False
            if it does so by their Idempotency-Key.
    """

    def __init__(self, ident: str, ttl_ms: int, sent: float, rate: float) -> None:
        self.id = ident
        self.rate = rate
        self.ttl_ms = ttl_ms
        self.safe_until = sent + ttl_ms * SAFE_TTL_FRACTION
        self.closed = False
        self.will_expire = False
        self.sequenced = False
        self.ack = 0
        self._newest = 0
        self._completed: dict[int, None] = {}

    @property
    def safe_until_world(self) -> float:
        """The simulator time until which the client is guaranteed to hold this session's locks."""
        return self.safe_until / self.rate

    def next_seq(self) -> int:
        """Allocate the sequence number for the session's next command."""
        self._newest += 1
        return self._newest

    def mark_completed(self, number: int) -> None:
        """Record that command `number` got its response, and advance `ack` if possible.

        `ack` is the sequence number up to which all of the session's commands have completed.
        """
        self._completed[number] = None
        while self.ack + 1 in self._completed:
            self.ack += 1
            del self._completed[self.ack]

    def renewed(self, sent: float) -> None:
        self.safe_until = max(self.safe_until, sent + self.ttl_ms * SAFE_TTL_FRACTION)
