"""The requester's side of single-flight loading: read a value, or get the lease to load it.

Each request starts as an ordinary read (agent.py), which locates the node that serves the key and
leaves a copy. If the value is missing or about to expire, this node requests the load lease from
the home (load_leases.py). That request bypasses the key's line, because it may wait at the home
while the loaded value is written through the same line.

If the home cannot grant a lease, the client still gets the result of the read. It can then load the
value without storing it.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from dss.base import limits
from dss.core.mesi.agent import Agent
from dss.core.mesi.deadlines import Deadlines
from dss.core.mesi.effects import (
    Answer,
    GiveBack,
    Read,
    ReadOrLoad,
    Receive,
    Send,
)
from dss.core.mesi.messages import ClaimReply, EndClaim, GetClaim

LOOK_MS = 100
"""How long a node stops requesting the load lease of a value that is already being refreshed."""


class Wish:
    """The state of one client's ReadOrLoad operation."""

    __slots__ = ("found", "is_last", "op", "until_ms")

    def __init__(self, op: ReadOrLoad, until_ms: int) -> None:
        self.op = op
        self.until_ms = until_ms
        self.found: Answer | None = None
        """The result of the most recent read."""
        self.is_last = False
        """True once the client's wait has timed out, so the current read's result is final."""


class Question:
    """A load lease request that is pending at a home."""

    __slots__ = ("end_ms", "node", "wish")

    def __init__(self, wish: Wish, node: str, end_ms: int) -> None:
        self.wish: Wish | None = wish
        """The client operation, or None if it stopped waiting. A late lease is then released."""
        self.node = node
        self.end_ms = end_ms


class Claiming:
    """Executes the ReadOrLoad operations of one node's clients.

    Args:
        agent: this node's agent, which performs the reads.
        home_of: maps a key to the node id of its home.
    """

    def __init__(self, agent: Agent, home_of: Callable[[str], str]) -> None:
        self.reading: dict[int, Wish] = {}
        """The operations with a read in progress, by `ref`. Their results go to `on_read`."""
        self._agent = agent
        self._home_of = home_of
        self._questions: dict[int, Question] = {}
        self._next_request = 1
        self._ends: Deadlines[int] = Deadlines()
        self._pauses: Deadlines[Wish] = Deadlines()

    # --- clients ----------------------------------------------------------------------------

    def on_read_or_load(self, op: ReadOrLoad, now_ms: int) -> None:
        self._read(Wish(op, now_ms + op.wait_ms), now_ms)

    def on_read(self, answer: Answer, now_ms: int) -> None:
        """Return a read's result to the client, or request the load lease if a load is needed."""
        wish = self.reading.pop(answer.ref)
        ends = answer.status == 200 and 0 < answer.ttl_left_ms <= wish.op.stale_ms
        if wish.is_last or not (ends or answer.status == 404):
            self._agent.emit(answer)
            return
        self._ask(wish, answer, now_ms)

    def on_give_back(self, event: GiveBack) -> None:
        self._agent.on_loading(event.key, 0)
        node = self._node_of(event.key)
        if node:
            self._end_claim(node, event.key, event.claim, failed=event.failed)

    # --- events -----------------------------------------------------------------------------

    def on_reply(self, event: Receive, now_ms: int) -> None:
        """Handle a LoadLeaseReply from a home. Drop it if it is stale or a duplicate."""
        message, agent = event.message, self._agent
        assert type(message) is ClaimReply, message
        if message.epoch != agent.epoch or message.boot != agent.boot:
            return
        if message.home_boot != agent.routes.boots.get(event.peer):
            return
        question = self._questions.pop(message.request, None)
        if question is None:
            return
        self._ends.remove(message.request, question.end_ms)
        wish = question.wish
        if wish is None:
            if message.claim:
                self._end_claim(event.peer, message.key, message.claim)
        elif message.look_again:
            self._look_again(wish, message.pause_ms, now_ms)
        else:
            self._answer(wish, message.claim, message.why, now_ms)

    def on_lost(self, node: str, now_ms: int) -> None:
        """Restart the operations that wait at `node`, because its replies may have been lost."""
        for question in self._questions.values():
            if question.node == node and question.wish is not None:
                wish, question.wish = question.wish, None
                self._look_again(wish, 0, now_ms)

    def on_tick(self, now_ms: int) -> None:
        for wish in self._pauses.due(now_ms):
            self._read(wish, now_ms)
        for request in self._ends.due(now_ms):
            question = self._questions[request]
            unanswered, question.wish = question.wish, None
            if unanswered is None:
                del self._questions[request]
                continue
            # Keep the entry a little longer, so that a lease granted late can be released.
            question.end_ms = now_ms + limits.CACHE_REQUEST_MS
            self._ends.add(request, question.end_ms)
            self._answer(unanswered, 0, "its home has not answered in time", now_ms)

    def next_deadline_ms(self) -> int:
        return min(self._pauses.next_ms(), self._ends.next_ms())

    # --- steps ------------------------------------------------------------------------------

    def _read(self, wish: Wish, now_ms: int) -> None:
        wish.is_last = wish.found is not None and now_ms >= wish.until_ms
        self.reading[wish.op.ref] = wish
        self._agent.on_operation(Read(wish.op.ref, wish.op.key), now_ms)

    def _look_again(self, wish: Wish, pause_ms: int, now_ms: int) -> None:
        """Read a missing key again after the backoff. If there was a value, return it instead."""
        assert wish.found is not None, wish.op
        if wish.found.status == 200:
            self._answer(wish, 0, "", now_ms)
        elif pause_ms:
            self._pauses.add(wish, now_ms + pause_ms)
        else:
            self._read(wish, now_ms)

    def _ask(self, wish: Wish, found: Answer, now_ms: int) -> None:
        wish.found = found
        key = wish.op.key
        node = self._node_of(key)
        if not node:
            self._answer(wish, 0, "its home knows no claims, or is not reachable", now_ms)
            return
        if len(self._questions) >= limits.CACHE_PENDING_MAX:
            self._answer(wish, 0, "too many cache requests are open here", now_ms)
            return
        request = self._next_request
        self._next_request += 1
        park_ms = max(0, min(wish.until_ms - now_ms, limits.CACHE_REQUEST_MS))
        question = Question(wish, node, now_ms + park_ms + limits.CACHE_REQUEST_MS)
        self._questions[request] = question
        self._ends.add(request, question.end_ms)
        message = GetClaim(
            key,
            self._agent.epoch,
            self._agent.routes.boots[node],
            request,
            next(iter(self._questions)),
            limits.CACHE_REQUEST_MS,
            found.version if found.status == 200 else 0,
            wish.op.load_ms,
            park_ms,
        )
        self._agent.emit(Send(node, message))

    def _answer(self, wish: Wish, claim: int, why: str, now_ms: int) -> None:
        """Return the read's result to the client, with the load lease token if one was granted."""
        found = wish.found
        assert found is not None, wish.op
        if found.status == 200:
            self._agent.on_loading(wish.op.key, now_ms + LOOK_MS)
        elif why:
            found = replace(found, message=f"cache key {wish.op.key!r}: {why}")
        self._agent.emit(replace(found, claim=claim, key=wish.op.key))

    def _node_of(self, key: str) -> str:
        """Return the node that grants the key's load leases, or "" if it is down or legacy."""
        routes = self._agent.routes
        node = routes.node_of(self._home_of(key))
        return node if routes.reachable.get(node) and not routes.is_older(node) else ""

    def _end_claim(self, node: str, key: str, claim: int, *, failed: bool = False) -> None:
        agent = self._agent
        agent.emit(Send(node, EndClaim(key, agent.epoch, agent.routes.boots[node], claim, failed)))
