"""Error results of the lock state machine: a status, an error code and a readable message.

The results of deduplicated commands are stored in the replicated state, and their text counts
toward its size limits. Rewording a message that can be stored would therefore make the replicas of
different releases diverge. Results with status 429 or 503 are never stored.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from dss.base.limits import (
    HOLDS_MAX,
    IDEMPOTENCY_KEYS_BYTES_MAX,
    IDEMPOTENCY_KEYS_MAX,
    KIB,
    LOCKS_MAX,
    MIB,
    RESULTS_BYTES_MAX,
    SEQUENCE_WINDOW,
    SESSION_HOLDS_MAX,
    SESSION_RESULTS_BYTES_MAX,
    WAITS_BYTES_MAX,
)
from dss.base.session_ids import short_id
from dss.server.common.internal_limits import WAITERS_SHOWN_MAX
from dss.server.core.locks.history import Hold
from dss.server.core.locks.state import Lock, LockState
from dss.server.core.locks.waiters import Waiter
from dss.server.core.machine import Result

OK: Final[Result] = (200, {})


def lock_timeout(state: LockState, lock: Lock, waiter: Waiter | None, now_ms: int) -> Result:
    """Build a `lock_timeout` result that names the holder and the caller's queue position.

    `waiter` is None if the caller asked not to wait.
    """
    position = queue_position(lock, waiter) if waiter else 0
    total = len(lock.waiters or ())
    body: dict[str, Any] = {"code": "lock_timeout", "name": lock.name}
    if lock.holders:
        hold = next(iter(lock.holders.values()))
        label = state.label(hold.session, hold.owner)
        held_ms = now_ms - hold.since_ms
        more = f" and {len(lock.holders) - 1} more" if len(lock.holders) > 1 else ""
        held = f"eld by {label}{more} for {format_duration(held_ms)} (token {hold.token})"
        busy = f"busy. H{held}"
        body |= {"holder": label, "held_ms": held_ms, "token": hold.token}
    else:
        held = "eld by nobody, but the first in its line waits for other locks as well"
        busy = "free, but the first in its line waits for other locks as well"
    if waiter is None:
        waiting = f"; {total} waiting" if total else ""
        text = f'lock "{lock.name}": {busy}{waiting}.'
    else:
        rank_text = ordinal(position) if position else f"behind more than {WAITERS_SHOWN_MAX}"
        waited = format_duration(now_ms - waiter.since_ms)
        text = (
            f'lock "{lock.name}": not granted within {waited}. H{held}; '
            f"you were {rank_text} of {total}."
        )
    return 409, body | {"message": text, "position": position, "waiters": total}


def queue_position(lock: Lock, waiter: Waiter) -> int:
    """Return the waiter's 1-based position in the queue, or 0 if it is beyond WAITERS_SHOWN_MAX."""
    for position, each in enumerate(islice(lock.waiters or (), WAITERS_SHOWN_MAX), start=1):
        if each is waiter:
            return position
    return 0


def format_duration(ms: int) -> str:
    if ms < 1_000:
        return f"{ms} ms"
    if ms < 10_000 and ms % 1_000:
        return f"{ms / 1_000:.1f} s"
    if ms < 120_000:
        return f"{ms // 1_000} s"
    return f"{ms // 60_000} min"


def ordinal(position: int) -> str:
    if 10 <= position % 100 <= 20:
        return f"{position}th"
    return f"{position}{ {1: 'st', 2: 'nd', 3: 'rd'}.get(position % 10, 'th') }"


def problem(status: int, code: str, message: str, **extra: Any) -> Result:
    """Build an error result. `extra` adds fields to the body, such as `retry_after_ms`."""
    return status, {"code": code, "message": message} | extra


def session_expired(session_id: str) -> Result:
    return problem(
        409,
        "session_expired",
        f"session {short_id(session_id)}… does not exist or has ended, and its locks were "
        "released: create a new one.",
    )


def too_many_holds() -> Result:
    return problem(
        429, "overloaded", f"a session holds or waits for at most {SESSION_HOLDS_MAX} locks"
    )


def too_many_locks() -> Result:
    return problem(429, "overloaded", f"{LOCKS_MAX} locks are held: release some")


def too_many_waiters(name: str, on_lock: int, total: int) -> Result:
    return problem(
        429,
        "overloaded",
        f'lock "{name}": too many waiters ({on_lock} for this lock, {total} in total)',
    )


def not_holder(name: str, token: int) -> Result:
    return problem(
        409,
        "not_holder",
        f'lock "{name}": not held by this session and owner with token {token}; it was released, '
        "its session ended, or it was acquired with another owner.",
    )


def holder_changed(state: LockState, name: str) -> Result:
    """Build the result of a force-release whose fencing tokens all belong to former holders."""
    lock = state.find_lock(name)
    now = "it is free now"
    if lock is not None and lock.holders:
        hold = next(iter(lock.holders.values()))
        now = f"{state.label(hold.session, hold.owner)} holds it now, with token {hold.token}"
    return problem(
        409,
        "holder_changed",
        f'lock "{name}": nothing was released, because the given holder no longer has it; {now}.',
    )


def superseded(names: Sequence[str]) -> Result:
    return problem(
        409,
        "superseded",
        f"{format_lock_names(names)}: a newer request of the same owner took this wait over.",
    )


def cancelled(names: Sequence[str]) -> Result:
    return problem(409, "cancelled", f"{format_lock_names(names)}: the wait was cancelled.")


def stopping(names: Sequence[str]) -> Result:
    return problem(
        503,
        "stopping",
        f"{format_lock_names(names)}: this node is shutting down; nothing was done. "
        "Retry on another node: the request keeps its position in the wait queue.",
        retry_after_ms=100,
        waiting=True,
    )


def client_gone(names: Sequence[str]) -> Result:
    return problem(
        503,
        "client_gone",
        f"{format_lock_names(names)}: the wait was cancelled because its client disconnected; "
        "nothing was done. Retry the request to wait again.",
        retry_after_ms=100,
    )


def waits_full() -> Result:
    return problem(
        429,
        "overloaded",
        f"waiting requests have reached the limit of {WAITS_BYTES_MAX // MIB} MiB: wait for fewer "
        "locks, or use shorter names",
        retry_after_ms=1_000,
    )


def too_many_holders() -> Result:
    return problem(429, "overloaded", f"locks have {HOLDS_MAX} holders: release some")


def format_lock_names(names: Sequence[str]) -> str:
    if len(names) == 1:
        return f'lock "{names[0]}"'
    return (
        "locks "
        + ", ".join(f'"{name}"' for name in names[:3])
        + (f" and {len(names) - 3} more" if len(names) > 3 else "")
    )


def self_deadlock(lock: Lock, hold: Hold) -> Result:
    hint = "upgrade or release it" if lock.mode == "shared" else "release it first"
    return 409, {
        "code": "deadlock",
        "message": f'lock "{lock.name}": this owner holds it {lock.mode} (token {hold.token}) and '
        f"would wait for itself for ever: {hint}.",
        "cycle": [{"session": hold.session, "owner": hold.owner, "name": lock.name}],
    }


def deadlock(state: LockState, cycle: Sequence[Waiter]) -> Result:
    """Build the `deadlock` result for the victim, which is the first waiter in `cycle`."""
    steps = [
        f"{state.label(each.session, each.owner)} waits for {format_lock_names(each.names)}"
        for each in cycle[:WAITERS_SHOWN_MAX]
    ]
    return 409, {
        "code": "deadlock",
        "message": f"deadlock of {len(cycle)}: {', '.join(steps)}. You came last: release what "
        "you hold, or try again and keep your place.",
        "cycle": [
            {
                "session": each.session,
                "owner": each.owner,
                "label": state.label(each.session, each.owner),
                "name": each.names[0],
                "names": list(each.names),
            }
            for each in cycle[:WAITERS_SHOWN_MAX]
        ],
    }


def permits_mismatch(lock: Lock, hold: Hold) -> Result:
    return problem(
        409,
        "already_held",
        f'lock "{lock.name}": this owner holds {hold.permits} of {lock.limit} permits (token '
        f"{hold.token}); take more with another owner.",
    )


def held_without_owner(lock: Lock) -> Result:
    """Build the refusal of a request that cannot be told apart from an earlier one of its session.

    It omits the fencing token, with which the caller might release another thread's lock.
    """
    return problem(
        409,
        "already_held",
        f'lock "{lock.name}": another request of this session without an `owner` holds it, so '
        "nothing was done. Send a unique `owner` for each thread, which can then wait or re-enter. "
        "To retry an acquire, send the same Idempotency-Key with every attempt.",
    )


def limit_mismatch(lock: Lock, limit: int) -> Result:
    return problem(
        409,
        "limit_mismatch",
        f'lock "{lock.name}": its holders share a limit of {lock.limit}, not {limit}; '
        "every user of a semaphore must name the same.",
    )


def wrong_mode(lock: Lock, required: str) -> Result:
    return problem(
        409, "wrong_mode", f'lock "{lock.name}" is held {lock.mode}; only {required} can do this.'
    )


def sequence_too_old(seq: int, acked_seq: int) -> Result:
    return problem(
        409,
        "sequence_too_old",
        f"command {seq}: the session has acknowledged its answers up to {acked_seq} already.",
    )


def window_full() -> Result:
    return problem(
        429,
        "overloaded",
        f"this session has more than {SEQUENCE_WINDOW} unacknowledged commands: raise `ack`.",
    )


def session_results_full() -> Result:
    return problem(
        429,
        "overloaded",
        f"the unacknowledged results of this session take {SESSION_RESULTS_BYTES_MAX // KIB} KiB: "
        "raise `ack`.",
    )


def results_full() -> Result:
    return problem(
        429,
        "overloaded",
        f"the unacknowledged results of all sessions take {RESULTS_BYTES_MAX // MIB} MiB: raise "
        "`ack` in each, and end unused sessions.",
        retry_after_ms=1_000,
    )


def too_many_keys() -> Result:
    return problem(
        429,
        "overloaded",
        f"the limit of {IDEMPOTENCY_KEYS_MAX} idempotency keys or "
        f"{IDEMPOTENCY_KEYS_BYTES_MAX // MIB} MiB is reached, and each key is kept for 10 minutes: "
        "retry later, or use a session's `seq` instead.",
        retry_after_ms=1_000,
    )


def idempotency_key_reused(key: str) -> Result:
    return problem(
        422,
        "idempotency_key_reused",
        f"Idempotency-Key {key!r} was already used for a different request: use a new key.",
    )
