"""Long polls: tracking receive requests that wait for messages, and waking them across nodes.

A long poll registers itself before it checks for messages, so that it cannot miss a message that
arrives just after the check. The poll's node subscribes to the queue on the other nodes, by sending
them an interest (`queue.interest`). When a message becomes visible on one of those nodes, that node
sends back a hint (`queue.hint`), which wakes a poll.

Interests and hints are one-way messages, and can be lost when a connection between nodes fails.
Interests are therefore sent again when the connection is restored. In addition, one poll of each
queue checks for messages every second, even without a hint. The code that checks for messages is in
receiver.py.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from dss.base.errors import Overloaded, Unavailable
from dss.base.limits import LONG_POLLS_MAX
from dss.base.tasks import PeriodicTimer
from dss.server.transport.ports import Peer, Transport

INTEREST: Final = "queue.interest"
HINT: Final = "queue.hint"
RECHECK_INTERVAL_S: Final = 1.0
INTEREST_REFRESH_S: Final = 10.0
INTEREST_TTL_S: Final = 45.0
"""How long a node remembers that a peer has long polls waiting for a queue. This must exceed
INTEREST_REFRESH_S plus the longest poll (30 s).
"""

_encode = msgspec.msgpack.Encoder().encode


class Interest(msgspec.Struct, frozen=True, array_like=True):
    """Asks a peer to send a `Hint` when `queue` has messages. If `on` is False, asks it to stop."""

    queue: str
    on: bool = True


class Hint(msgspec.Struct, frozen=True, array_like=True):
    """Notifies a peer that this node has messages in `queue` for the peer's waiting long polls.

    `count` is the number of visible messages that are left after this node's own long polls.
    """

    queue: str
    count: int


_decode_interest = msgspec.msgpack.Decoder(Interest).decode
_decode_hint = msgspec.msgpack.Decoder(Hint).decode


class _Stopping(Unavailable):
    code = "stopping"


class Poll:
    """A long poll: one receive request that is waiting for messages.

    The future `woken` returns True when the poll should check for messages again, and False when
    its wait has ended.

    Args:
        disconnected: returns True if the client has gone. The poll then ends without messages.
    """

    __slots__ = ("disconnected", "hinted", "known", "woken")

    def __init__(self, loop: asyncio.AbstractEventLoop, disconnected: Callable[[], bool]) -> None:
        self.disconnected = disconnected
        self.woken: asyncio.Future[bool] = loop.create_future()
        self.known: Callable[[], Iterable[int]] = tuple
        """Returns the hashes of the tasks that the client can run."""
        self.hinted: str | None = None
        """The node that woke this poll by reporting available messages. The poll tries it first."""

    def arm(self) -> None:
        """Reset the `woken` future. Call this before checking for messages, to miss no wake-up."""
        if self.woken.done():
            self.woken = self.woken.get_loop().create_future()

    def wake(self, hinted: str | None = None) -> bool:
        if self.woken.done():
            return False
        self.hinted = hinted
        self.woken.set_result(True)
        return True

    def time_out(self) -> None:
        if not self.woken.done():
            self.woken.set_result(False)


class Polls:
    """The long polls on this node, and the queues for which other nodes have long polls waiting.

    Args:
        others: returns the ids of the other queue nodes.
    """

    def __init__(self, transport: Transport, others: Callable[[], list[str]]) -> None:
        self._transport = transport
        self.others = others
        self._polls: dict[str, dict[Poll, None]] = {}
        self._count = 0
        self._is_stopped = False
        self._announced_s: dict[str, float] = {}
        """For each queue, the event-loop time at which this node last told its peers that it has
        long polls waiting.
        """
        self._interests: dict[str, dict[str, float]] = {}
        """For each queue, the other nodes that have long polls waiting for it, each with the
        event-loop time at which that subscription expires.
        """
        self._timer = PeriodicTimer(self._recheck, lambda: RECHECK_INTERVAL_S)
        self._hint_listener: Callable[[str, str], None] | None = None

    def on_hint(self, listener: Callable[[str, str], None]) -> None:
        """Set the function that is called with (queue, node) when a peer reports new messages."""
        self._hint_listener = listener

    @property
    def waiting(self) -> int:
        """The number of long polls in progress on this node."""
        return self._count

    def has_waiters(self, queue: str) -> bool:
        """Return True if a long poll on this or another node may be waiting for `queue`."""
        return queue in self._polls or queue in self._interests

    def announced_s(self, queue: str) -> float | None:
        """Return when this node last asked its peers to report new messages in `queue`.

        Return None if this node is not currently subscribed to such reports.
        """
        return self._announced_s.get(queue)

    def start(self) -> None:
        self._transport.on_cast(INTEREST, self._on_interest)
        self._transport.on_cast(HINT, self._on_hint)
        self._transport.on_link(self._on_link)

    def stop(self) -> None:
        """End all long polls, including later ones. One that is leasing messages returns them."""
        self._is_stopped = True
        self._timer.stop()
        for polls in self._polls.values():
            for poll in polls:
                poll.wake()

    # --- polls of this node -------------------------------------------------------------

    def check_running(self) -> None:
        """Raise `Unavailable` after `stop`, because the client may never get what a poll leases."""
        if self._is_stopped:
            raise _Stopping(
                "this node is shutting down; nothing was received. Retry on another node.",
                retry_after_ms=100,
            )

    def begin(self, queue: str, disconnected: Callable[[], bool]) -> Poll:
        """Register a long poll, and ask the other nodes to report new messages in `queue`.

        The other nodes are asked at most once per INTEREST_REFRESH_S for each queue.

        Raises:
            Overloaded: LONG_POLLS_MAX polls are already waiting.
        """
        if self._count >= LONG_POLLS_MAX:
            raise Overloaded(
                f"{LONG_POLLS_MAX} long polls are already waiting on this node",
                retry_after_ms=1_000,
            )
        loop = asyncio.get_running_loop()
        poll = Poll(loop, disconnected)
        self._polls.setdefault(queue, {})[poll] = None
        self._count += 1
        if loop.time() - self._announced_s.get(queue, -INTEREST_REFRESH_S) >= INTEREST_REFRESH_S:
            self._announced_s[queue] = loop.time()
            self._announce(queue, self.others())
        self._timer.start()
        return poll

    def end(self, queue: str, poll: Poll) -> None:
        polls = self._polls[queue]
        del polls[poll]
        self._count -= 1
        if not polls:
            del self._polls[queue]

    def _announce(self, queue: str, nodes: list[str]) -> None:
        body = _encode(Interest(queue))
        for node in nodes:
            self._transport.cast(node, INTEREST, body)

    def _recheck(self) -> None:
        for queue, polls in list(self._polls.items()):
            self._wake(queue, 1, None)
            for poll in polls:
                if poll.disconnected():
                    poll.wake()
        now_s = asyncio.get_running_loop().time()
        for queue in [
            q
            for q, announced_s in self._announced_s.items()
            if now_s - announced_s > INTEREST_TTL_S
        ]:
            del self._announced_s[queue]
        if not self._polls:
            self._timer.stop()

    def _wake(self, queue: str, count: int, hinted: str | None) -> int:
        """Wake up to `count` long polls of `queue` in FIFO order, and return how many were woken.

        A poll whose client has disconnected is woken so that it can end, but is not counted.
        """
        woken = 0
        for poll in self._polls.get(queue, ()):
            if woken == count:
                break
            woken += poll.wake(hinted) and not poll.disconnected()
        return woken

    def wake_for_tasks(self, queue: str, tasks: set[int]) -> None:
        """Wake the first long poll of `queue` that knows each of `tasks`."""
        for poll in self._polls.get(queue, ()):
            if tasks and (known := tasks.intersection(poll.known())) and poll.wake():
                tasks = tasks - known

    # --- hints and interests ------------------------------------------------------------

    def ready(self, queue: str, count: int) -> None:
        """Wake local long polls for `count` available messages.

        If messages are left over, notify the other nodes that have long polls waiting for `queue`.
        """
        left = count - self._wake(queue, count, None)
        if left <= 0:
            return
        nodes = self._interests.get(queue)
        if not nodes:
            return
        now_s = asyncio.get_running_loop().time()
        body = _encode(Hint(queue, left))
        for node, until_s in list(nodes.items()):
            if until_s < now_s:
                del nodes[node]
            else:
                self._transport.cast(node, HINT, body)
        if not nodes:
            del self._interests[queue]

    def interested(self, node: str, queue: str) -> None:
        """Record that `node` has long polls waiting for `queue`.

        At most LONG_POLLS_MAX queues are tracked. For any further queue, `node` is not notified of
        new messages, and its polls find them by their periodic recheck.
        """
        nodes = self._interests.get(queue)
        if nodes is None:
            if len(self._interests) >= LONG_POLLS_MAX:
                return
            nodes = self._interests[queue] = {}
        nodes[node] = asyncio.get_running_loop().time() + INTEREST_TTL_S

    def _on_interest(self, peer: Peer, body: bytes) -> None:
        interest = _decode_interest(body)
        if peer.node_id not in self.others():
            return
        if interest.on:
            self.interested(peer.node_id, interest.queue)
        elif interest.queue in self._interests:
            self._interests[interest.queue].pop(peer.node_id, None)

    def _on_hint(self, peer: Peer, body: bytes) -> None:
        hint = _decode_hint(body)
        if self._hint_listener is not None:
            self._hint_listener(hint.queue, peer.node_id)
        if hint.queue in self._polls:
            self._wake(hint.queue, hint.count, peer.node_id)
        else:
            self._announced_s.pop(hint.queue, None)
            self._transport.cast(peer.node_id, INTEREST, _encode(Interest(hint.queue, False)))

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        if not up or node_id not in self.others():
            return
        for queue in list(self._polls):
            self._announce(queue, [node_id])
            self._wake(queue, 1, node_id)
