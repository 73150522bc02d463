"""Read-only queries of the replicated lock state.

Results are plain values that encode as JSON or msgpack, and every list in them is bounded. Reads
are not in the log, so nothing here may modify the replicated state.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cache
from hashlib import blake2b
from itertools import islice
from typing import Any, Final

from dss.server.common.internal_limits import WAITERS_SHOWN_MAX
from dss.server.core.locks.commands import EVERY_NAME
from dss.server.core.locks.rejections import format_duration, format_lock_names, ordinal
from dss.server.core.locks.state import Lock, LockState, format_label
from dss.server.core.locks.wait_graph import Agent, blockers
from dss.server.core.locks.waiters import Waiter, queue_index

LIST_STEP_NAMES: Final = 1_000
"""How many names a list request scans before it yields to the event loop: about 0.3 ms of work."""
LIST_STEP_ITEMS: Final = 100
"""How many items a list request renders before it yields to the event loop."""
WAIT_EDGES_MAX: Final = 1_000
WAIT_EDGES_STEPS_MAX: Final = 10_000
"""The wait-for graph that a node reports has at most 1,000 edges. Building it visits at most 10,000
waits, because it runs without yielding to the event loop.
"""


def describe(state: LockState, name: str, log_ms: int) -> dict[str, Any]:
    """Describe one lock as `{name, state, mode?, token?, holders, waiters, waiting}`.

    `waiters` lists at most WAITERS_SHOWN_MAX waiting requests, and `waiting` counts all of them.
    Durations are in milliseconds. Any name without a holder is reported as `free`.
    """
    lock = state.find_lock(name)
    if lock is None:
        return {"name": name, "state": "free", "holders": [], "waiters": [], "waiting": 0}
    holders = [
        {
            "session": hold.session,
            "owner": hold.owner,
            "label": state.label(hold.session, hold.owner),
            "token": hold.token,
            "count": hold.count,
            "permits": hold.permits,
            "confirmed": not hold.confirm_by_ms,
            "held_ms": max(0, log_ms - hold.since_ms),
            "process": state.process(hold.session),
        }
        for hold in islice(lock.holders.values(), WAITERS_SHOWN_MAX)
    ]
    waiters = [
        {
            "session": waiter.session,
            "owner": waiter.owner,
            "label": state.label(waiter.session, waiter.owner),
            "mode": waiter.mode,
            "permits": waiter.permits,
            "wants": waiter.kind,
            "priority": waiter.priority,
            "position": position,
            "waiting_ms": max(0, log_ms - waiter.since_ms),
            "gives_up_in_ms": max(0, waiter.deadline_ms - log_ms),
            "process": state.process(waiter.session),
            "campaign": waiter.campaign,
        }
        for position, waiter in enumerate(islice(lock.waiters or (), WAITERS_SHOWN_MAX), start=1)
    ]
    found: dict[str, Any] = {"name": name, "state": "held" if holders else "free"}
    if holders:
        found["mode"] = lock.mode
        found["token"] = _newest_token(lock)
    if holders and lock.mode == "semaphore":
        found |= {"limit": lock.limit, "permits_used": lock.used}
    return found | {
        "holders": holders,
        "waiters": waiters,
        "waiting": len(lock.waiters or ()),
    }


def list_held(
    state: LockState, prefix: str, limit: int, cursor: str, log_ms: int
) -> dict[str, Any]:
    """Return one page of held locks in name order, as `{items: [{name, mode, token, …}], next}`."""
    pages = list_in_steps(state, prefix, limit, cursor, log_ms)
    return next(page for page in pages if page is not None)


def list_in_steps(
    state: LockState,
    prefix: str,
    limit: int,
    cursor: str,
    log_ms: int,
    waiting: bool = False,
    within: tuple[str, ...] = EVERY_NAME,
) -> Iterator[dict[str, Any] | None]:
    """Compute the same page as `list_held` incrementally, yielding None until the page is ready.

    Each step does a bounded amount of work, and the state may change between steps. A lock that is
    held throughout the scan is never missed. With `waiting`, only locks with waiters are listed.
    A name must start with `prefix`, and also with one of `within`.
    """
    is_listed = state.is_contended if waiting else state.is_held
    names = list(state.lock_names())
    yield None
    found: list[str] = []
    upper_bound = ""
    for start in range(0, len(names), LIST_STEP_NAMES):
        found += [
            name
            for name in names[start : start + LIST_STEP_NAMES]
            if name > cursor
            and name.startswith(prefix)
            and not (upper_bound and name > upper_bound)
            and name.startswith(within)
            and is_listed(name)
        ]
        if len(found) > 4 * limit:
            found.sort()
            del found[limit + 1 :]
            upper_bound = found[-1]
        yield None
    found.sort()
    del found[limit + 1 :]
    items: list[dict[str, Any]] = []
    for name in found[:limit]:
        if len(items) % LIST_STEP_ITEMS == LIST_STEP_ITEMS - 1:
            yield None
        lock = state.find_lock(name)
        if lock is None or not lock.holders:
            continue  # released during the scan
        hold = next(iter(lock.holders.values()))
        items.append(
            {
                "name": name,
                "mode": lock.mode,
                "token": hold.token,
                "holder": state.label(hold.session, hold.owner),
                "holders": len(lock.holders),
                "held_ms": max(0, log_ms - hold.since_ms),
                "waiting": len(lock.waiters or ()),
                "process": state.process(hold.session),
            }
        )
    yield {"items": items, "next": found[limit - 1] if len(found) > limit else None}


def wait_edges(
    state: LockState, log_ms: int, within: tuple[str, ...] = EVERY_NAME
) -> dict[str, Any]:
    """Return `{edges, truncated}`, with an edge from each waiter to each holder of its locks.

    One lock contributes at most WAITERS_SHOWN_MAX edges, to leave room for the others. Only the
    oldest WAIT_EDGES_STEPS_MAX waits are considered. A lock's name must start with one of `within`.
    """

    @cache
    def identify(agent: Agent) -> tuple[str, str]:
        # The session id is a credential, so the agent's id is a one-way hash.
        return state.label(*agent), blake2b(repr(agent).encode(), digest_size=8).hexdigest()

    edges: list[dict[str, Any]] = []
    per_lock: Counter[str] = Counter()
    truncated = False
    waits = ((waiter, name) for waiter in state.all_waiters() for name in waiter.names)
    for waiter, name in islice(waits, WAIT_EDGES_STEPS_MAX):
        if not name.startswith(within):
            continue
        lock, agent = state.find_lock(name), (waiter.session, waiter.owner)
        assert lock is not None
        assert lock.waiters is not None
        # A free lock is reserved for its first waiter, which waits for other locks as well.
        for blocker in lock.holders or [(lock.waiters[0].session, lock.waiters[0].owner)]:
            if blocker == agent:
                continue
            if per_lock[name] == WAITERS_SHOWN_MAX or len(edges) == WAIT_EDGES_MAX:
                truncated = True
                break
            per_lock[name] += 1
            (waiter_label, waiter_id), (holder, holder_id) = identify(agent), identify(blocker)
            edges.append(
                {
                    "waiter": waiter_label,
                    "waiter_id": waiter_id,
                    "lock": name,
                    "holder": holder,
                    "holder_id": holder_id,
                    "held": bool(lock.holders),
                    "waiting_ms": max(0, log_ms - waiter.since_ms),
                    "waiter_process": state.process(waiter.session),
                    "holder_process": state.process(blocker[0]),
                    "campaign": waiter.campaign,
                }
            )
    return {"edges": edges, "truncated": truncated or next(waits, None) is not None}


def describe_session(state: LockState, session_id: str, log_ms: int) -> dict[str, Any] | None:
    """Describe a session's TTL, its locks, and the wait queue positions kept for its retries.

    Return None if the session does not exist.
    """
    session = state.find_session(session_id)
    if session is None:
        return None
    locks = [
        {"name": hold.name, "owner": hold.owner, "token": hold.token, "count": hold.count}
        for hold in islice(session.holds.values(), WAITERS_SHOWN_MAX)
    ]
    return {
        "session": session.id,
        "ttl_ms": session.ttl_ms,
        "name": session.name,
        "expires_in_ms": max(0, state.session_deadline_ms(session) - log_ms),
        "held": len(session.holds),
        "waiting": session.wait_count,
        "locks": locks,
        "kept": [
            {
                "names": list(reservation.names),
                "owner": reservation.owner,
                "lapses_in_ms": max(0, reservation.until_ms - log_ms)
                if reservation.until_ms
                else None,
            }
            for reservation in (session.reservations or {}).values()
        ],
    }


def verify(state: LockState, name: str, token: int) -> dict[str, Any]:
    """Check whether the lock is currently held with this fencing token. Return `{valid, newest}`.

    `newest` is the largest token among the lock's holders and its history, or None if both are
    empty.
    """
    lock = state.find_lock(name)
    past = [hold.token for hold in state.ended_holds.for_lock(name)]
    if lock is None or not lock.holders:
        return {"valid": False, "newest": max(past, default=None)}
    valid = any(hold.token == token for hold in lock.holders.values())
    return {"valid": valid, "newest": max([_newest_token(lock), *past])}


def _newest_token(lock: Lock) -> int:
    """Return a held lock's largest fencing token, which belongs to its most recent holder."""
    return next(reversed(lock.holders.values())).token


def history(state: LockState, name: str, log_ms: int) -> dict[str, Any]:
    """Return the lock's current and past holders as `{name, items}`, newest first."""
    lock = state.find_lock(name)
    holders = reversed(lock.holders.values()) if lock is not None else ()
    items = [
        {
            "token": hold.token,
            "mode": hold.mode,
            "holder": format_label(hold.session, hold.session_name, hold.owner),
            "granted_ago_ms": max(0, log_ms - hold.since_ms),
            "held_ms": max(0, (hold.until_ms if hold.end_reason else log_ms) - hold.since_ms),
            "ended_ago_ms": max(0, log_ms - hold.until_ms) if hold.end_reason else None,
            "ended": hold.end_reason or None,
        }
        for hold in (
            *islice(holders, WAITERS_SHOWN_MAX),
            *reversed(state.ended_holds.for_lock(name)),
        )
    ]
    return {"name": name, "items": items}


def explain(
    state: LockState, name: str, log_ms: int, within: tuple[str, ...] = EVERY_NAME
) -> dict[str, Any]:
    """Describe a lock like `describe`, and add what blocks each waiter and holder.

    Waiters get `blocked_by`, holders get `waits_for`, and `summary` has human-readable lines.
    Other locks are named only if they start with one of `within`.
    """
    found = describe(state, name, log_ms)
    lock = state.find_lock(name)
    summary = []
    if lock is None:
        return found | {"summary": [f'lock "{name}" is free and nobody waits for it.']}
    for shown, hold in zip(found["holders"], lock.holders.values(), strict=False):
        session = state.find_session(hold.session)
        waits = session.waits.get(hold.owner, {}) if session is not None else {}
        shown["waits_for"] = [
            each for each in islice(waits, WAITERS_SHOWN_MAX) if each.startswith(within)
        ]
        line = (
            f"held {lock.mode} by {_who(shown)} for {format_duration(shown['held_ms'])} "
            f"(token {hold.token})"
        )
        if shown["waits_for"]:
            line += f", who waits for {format_lock_names(shown['waits_for'])} in turn"
        summary.append(line + ".")
    if not lock.holders:
        summary.append("free, but the first in its line waits for other locks as well.")
    for shown, waiter in zip(found["waiters"], lock.waiters or (), strict=False):
        shown["blocked_by"] = _blocked_by(state, lock, waiter)
        blocked_by = _format_labels(shown["blocked_by"])
        summary.append(
            f"{ordinal(shown['position'])} in line: {_who(shown)}, {shown['mode']}, for "
            f"{format_duration(shown['waiting_ms'])}, blocked by {blocked_by}."
        )
    more = found["waiting"] - len(found["waiters"])
    if more:
        summary.append(f"and {more} more in line.")
    return found | {"summary": summary}


def _who(shown: dict[str, Any]) -> str:
    """Return the label of a holder or waiter, with its process unless the label has it."""
    label, process = shown["label"], shown["process"]
    return f"{label} on {process}" if process and process not in label else str(label)


def _blocked_by(state: LockState, lock: Lock, waiter: Waiter) -> list[str]:
    """Return the display names of the lock holders or other waiters that block `waiter`.

    The first waiter in the queue is blocked by the lock's holders. Any other waiter is blocked by
    the one directly ahead of it.
    """
    assert lock.waiters is not None
    if lock.waiters[0] is not waiter:
        before = lock.waiters[queue_index(lock.waiters, waiter) - 1]
        return [state.label(before.session, before.owner)]
    found = blockers(state, waiter)
    agents = [node for node in found.nodes if isinstance(node, tuple)]
    agents += [(hold.session, hold.owner) for hold in found.holders]
    unique = islice(dict.fromkeys(agents), WAITERS_SHOWN_MAX)
    return [state.label(session, owner) for session, owner in unique]


def _format_labels(labels: list[str]) -> str:
    if not labels:
        return "nobody"
    more = f" and {len(labels) - 3} more" if len(labels) > 3 else ""
    return ", ".join(labels[:3]) + more
