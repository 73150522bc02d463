"""What a line asks its home for: one operation of a client, or several that are carried out as one.

While a line has a request open at its home, others wait at the line. Those of one kind join: reads
share an answer, puts and additions become one write. So however many clients use one key, the home
is asked as often as it can answer.

Each put still gets a version of its own, as if all had happened one after another; only the last
one's value is kept and sent. Each addition gets the sum that it has made. Additions only join while
all have one sign: then every sum in between fits if the last one does. What must not live here:
when a line asks (agent.py).
"""

from __future__ import annotations

from msgspec.structs import replace

from dss.base import limits
from dss.core.mesi.conditions import INTEGER_MAX
from dss.core.mesi.effects import Answer, Read, Write
from dss.core.mesi.messages import ANY_VERSION, INCR, PUT, Grant


class Asking:
    """`op` is what the home has to do for all of `refs`."""

    __slots__ = ("deltas", "op", "refs", "since_ms")

    def __init__(self, op: Read | Write, since_ms: int) -> None:
        self.op = op
        self.refs = [op.ref]
        self.deltas = [op.delta] if type(op) is Write and op.op == INCR else []
        self.since_ms = since_ms
        """When the last one began to wait; then, when the home was asked."""

    def join(self, op: Read | Write, now_ms: int) -> bool:
        """Take `op` in, behind the others. False: it has to wait for its own turn."""
        if len(self.refs) >= limits.CACHE_COMBINED_MAX:
            return False
        if type(op) is Write:
            joined = _joined(self.op, op)
            if joined is None:
                return False
            self.op = joined
            if op.op == INCR:
                self.deltas.append(op.delta)
        elif type(self.op) is not Read:
            return False
        self.refs.append(op.ref)
        self.since_ms = now_ms
        return True

    def answers(self, grant: Grant, ttl_left_ms: int) -> list[Answer]:
        """What each one hears when the home has done it."""
        version, value, kind = grant.version, grant.value, grant.content_type
        refs, reads = self.refs, type(self.op) is Read
        status = 200 if version or reads else 204
        answers = []
        for place in range(len(refs) - 1, -1, -1):
            if not place and grant.created:
                status = 201
            answers.append(
                Answer(refs[place], status, "", "", version, value, kind, 0, ttl_left_ms)
            )
            if place and not reads:
                version -= 1
                if self.deltas:
                    value = b"%d" % (int(value) - self.deltas[place])
        answers.reverse()
        return answers

    def apart(self, now_ms: int) -> list[Asking]:
        """Additions one by one: together they do not fit, some of them may."""
        op = self.op
        assert type(op) is Write, op
        return [
            Asking(replace(op, ref=ref, delta=delta), now_ms)
            for ref, delta in zip(self.refs, self.deltas, strict=True)
        ]


def _joined(before: Read | Write, op: Write) -> Write | None:
    """One write that does what both do; None: there is none."""
    if type(before) is not Write or before.op != op.op or not (_is_plain(before) and _is_plain(op)):
        return None
    if op.op == PUT:
        return op
    delta = before.delta + op.delta
    fits = (before.delta < 0) == (op.delta < 0) and abs(delta) <= INTEGER_MAX
    alike = (before.ttl_ms, before.keep_end, before.if_match) == (
        op.ttl_ms,
        op.keep_end,
        op.if_match,
    )
    return replace(op, delta=delta) if op.op == INCR and fits and alike else None


def _is_plain(op: Write) -> bool:
    """Return True if the write has no condition that an earlier write of its kind could change."""
    needs_counter = op.op == INCR and op.if_match == (ANY_VERSION,)
    return (op.if_match is None or needs_counter) and op.if_none_match is None and not op.claim
