"""Keeps the tasks of one workflow from dropping each other when they share a `dedup_id`.

Celery copies the options of `apply_async` to every member of a group, and to a chord's body. Only a
repetition of the same send may be dropped, so the id that a queue gets has a scope:

* The task's name.
* In a group, the number of earlier members with the same name and id. A member with an id of its
  own is thus recognized in any group, and outside of one.
* For a retry or a replacement, the task's id and its attempt.

A worker sends the later steps. Before a task runs, it gives new ids to those that share its own.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from contextvars import ContextVar
from traceback import walk_stack
from types import FrameType
from typing import Any, Final, NamedTuple

from dss.base.errors import Invalid
from dss.client.queues.task_options import scoped_dedup_id
from dss.client_common.thread_contexts import uninherited

DEDUP_HEADER: Final = "dss_dedup_id"
"""The task header with the sender's `dedup_id`. Unlike the property, it affects no later send."""
CHORD_UNLOCK: Final = "celery.chord_unlock"
"""The task that sends a chord's body if the result backend cannot."""
MAP_TASKS: Final = ("celery.map", "celery.starmap")
"""The tasks that call another task for each item, as for `chunks`."""


class _GroupSend(NamedTuple):
    """One call of `group.apply_async`, including its nested groups, chains and chord headers."""

    call: FrameType
    members: Counter[tuple[str, str]]
    """How many of its tasks have been sent, by name and `dedup_id`."""
    is_chord_dropped: dict[FrameType, bool]
    """For each call of `chord.run`, whether the first task of its header was a duplicate."""


_latest_group: Final[ContextVar[_GroupSend | None]] = uninherited(
    ContextVar("dss_celery_group", default=None)
)


def scope(dedup_id: Any, task: Mapping[str, Any]) -> Any:
    """Return the id that the queue gets. Call this once per send, because it counts group members.

    Args:
        task: the fields of the task's message.
    """
    name = str(task["task"])
    match task.get("kwargs"):
        case {"task": {"task": mapped}} if name in MAP_TASKS:
            name = f"{name} {mapped}"
    retries, nesting = task.get("retries"), task.get("replaced_task_nesting")
    attempt = (task.get("id"), retries, nesting) if retries or nesting else None
    earlier = 0
    if (group := _current_group()) is not None:
        earlier = group.members[name, str(dedup_id)]
        group.members[name, str(dedup_id)] += 1
    return scoped_dedup_id(dedup_id, name, earlier, attempt)


def _current_group() -> _GroupSend | None:
    """Return the outermost send of a group that is in progress in this thread, if any.

    Only the stack shows this. The header `group_index` restarts in each nested group, and a chain's
    first task lacks it. A wrapper of `group.apply_async` would miss a process's first group,
    because kombu may load the transport only during that call.
    """
    if (call := _outermost_call("group.apply_async")) is None:
        _latest_group.set(None)
        return None
    group = _latest_group.get()
    if group is None or group.call is not call:
        group = _GroupSend(call, Counter(), {})
        _latest_group.set(group)
    return group


def _outermost_call(method: str) -> FrameType | None:
    outermost = None
    for frame, _ in walk_stack(None):
        if (frame.f_globals.get("__name__"), frame.f_code.co_qualname) == ("celery.canvas", method):
            outermost = frame
    return outermost


def check_chord(*, is_dropped: bool) -> None:
    """Raise if the queue has dropped only some tasks of the chord that is being sent.

    That happens when a send that has failed halfway is repeated. The dropped tasks count towards
    the first chord, and the others towards the second, so neither would send its body.
    """
    group, chord = _current_group(), _outermost_call("_chord.run")
    if group is None or chord is None:
        return
    if group.is_chord_dropped.setdefault(chord, is_dropped) != is_dropped:
        raise Invalid(
            "this chord cannot finish, because an earlier send has used the dedup_id of some of "
            "its tasks. Send it with a new dedup_id, which runs those tasks again"
        )


def chosen_id(request: Mapping[str, Any]) -> str | None:
    """Return the `dedup_id` with which a received task was sent, if any."""
    # Celery's protocol 1 keeps the message's headers apart from the request's fields.
    found: str | None = request.get(DEDUP_HEADER) or (request.get("headers") or {}).get(
        DEDUP_HEADER
    )
    return found


def separate_steps(signatures: Iterable[dict[str, Any]], shared_id: str, task_id: str) -> None:
    """Give new ids to the later steps that have the running task's `dedup_id`.

    The running task was not dropped, so only its own redelivery can repeat those steps.
    """
    for position, signature in enumerate(signatures):
        options = signature["options"]
        if options.get("dedup_id") == shared_id:
            options["dedup_id"] = scoped_dedup_id(shared_id, task_id, position)


def clear_in_body(signatures: Iterable[dict[str, Any]], shared_id: str) -> None:
    """Remove the header's `dedup_id` from a chord's body, which chords.py sends once per run."""
    for signature in signatures:
        if signature["options"].get("dedup_id") == shared_id:
            del signature["options"]["dedup_id"]


def separate_unlocked_body(signatures: Iterable[dict[str, Any]]) -> None:
    """Separate a body that CHORD_UNLOCK sends from its header, and from the bodies of its group."""
    for position, signature in enumerate(signatures):
        options = signature["options"]
        if "dedup_id" in options:
            place = position, options.get("group_index")
            options["dedup_id"] = scoped_dedup_id(options["dedup_id"], CHORD_UNLOCK, place)
