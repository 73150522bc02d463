"""Passes a task's key on to the later steps of its workflow.

Celery applies the options of `apply_async` only to a chain's first step. Before a task with a key
runs, its successors therefore get that key as a default. The tasks that its own code sends do not.
A chord's body gets a key that its whole header shares (chords.py). Whether a step's message has
the key depends on the step's own queue: see `Layouts.accepts_inherited_key`.

The same hook separates the later steps that share the task's `dedup_id` (dedup_ids.py).
"""

from collections.abc import Iterator
from functools import cache, wraps
from typing import Any, Final

from celery import signals
from celery.app.task import Task

from dss.celery import dedup_ids
from dss.celery.envelope import INHERITED_KEY, KEY_HEADER

_WORKFLOWS: Final = ("chain", "group", "chord")
_CALLBACKS: Final = ("link", "link_error")
_SUCCESSORS: Final = (*_CALLBACKS, "chain", "chord")
"""The options of a signature that hold other signatures."""


def inheritable_key(request: Any) -> str | None:
    """Return the key that the running task passes on, if any."""
    return getattr(request, KEY_HEADER, None) or getattr(request, INHERITED_KEY, None)


def is_needed(name: str, request: dict[str, Any]) -> bool:
    """Return True if a task's successors may need changes, so that it needs `install`."""
    has_key = KEY_HEADER in request or INHERITED_KEY in request
    return has_key or name == dedup_ids.CHORD_UNLOCK or dedup_ids.chosen_id(request) is not None


@cache
def install() -> None:
    """Have the tasks that run in this process pass their keys on."""
    signals.task_prerun.connect(_on_prerun)
    replace = Task.replace

    @wraps(replace)
    def replace_with_key(task: Any, sig: Any) -> Any:
        if key := inheritable_key(task.request):
            set_default_key(sig, key)
        return replace(task, sig)

    Task.replace = replace_with_key


def _on_prerun(task: Any, **_: Any) -> None:
    request = task.request
    steps = [request.chain, request.callbacks, request.errbacks]
    if key := inheritable_key(request):
        set_default_key(steps, key)
    if dedup_id := dedup_ids.chosen_id(vars(request)):
        # A chain in a chord's header has the body in the options of its last step.
        bodies = [request.chord, *[step["options"].get("chord") for step in _signatures_in(steps)]]
        dedup_ids.clear_in_body(_signatures_in(bodies, _SUCCESSORS), dedup_id)
        dedup_ids.separate_steps(_signatures_in(steps), dedup_id, request.id)
    if task.name == dedup_ids.CHORD_UNLOCK and not request.retries:  # A retry has the changed body.
        dedup_ids.separate_unlocked_body(_signatures_in(request.args[1]))


def set_default_key(canvas: Any, key: str) -> None:
    """Give a key to each task in a signature, or in a list of signatures."""
    for signature in _signatures_in(canvas):
        if signature.get("subtask_type") not in _WORKFLOWS:
            signature["options"].setdefault(INHERITED_KEY, key)


def _signatures_in(canvas: Any, links: tuple[str, ...] = _CALLBACKS) -> Iterator[dict[str, Any]]:
    """Yield a signature, or those of a list, each with its parts and its options `links`."""
    if not isinstance(canvas, dict):
        for signature in canvas or ():
            yield from _signatures_in(signature, links)
        return
    options = canvas.setdefault("options", {})
    yield canvas
    if canvas.get("subtask_type") in _WORKFLOWS:
        yield from _signatures_in(map(canvas["kwargs"].get, ("tasks", "header", "body")), links)
    yield from _signatures_in(map(options.get, links), links)
