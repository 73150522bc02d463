"""Passes a task's key on to the later steps of its workflow.

Celery applies the options of `apply_async` only to a chain's first step. Before a task with a key
runs, its successors therefore get that key as a default. The tasks that its own code sends do not.
A chord's body gets a key that its whole header shares (chords.py). Whether a step's message has
the key depends on the step's own queue: see `Layouts.accepts_inherited_key`.
"""

from __future__ import annotations

from functools import cache, wraps
from typing import Any

from celery import signals
from celery.app.task import Task

from dss.celery.envelope import INHERITED_KEY, KEY_HEADER


def inheritable_key(request: Any) -> str | None:
    """Return the key that the running task passes on, if any."""
    return getattr(request, KEY_HEADER, None) or getattr(request, INHERITED_KEY, None)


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
    if key := inheritable_key(request):
        set_default_key([request.chain, request.callbacks, request.errbacks], key)


def set_default_key(canvas: Any, key: str) -> None:
    """Give a key to each task in a signature, or in a list of signatures."""
    if not isinstance(canvas, dict):
        for signature in canvas or ():
            set_default_key(signature, key)
        return
    options = canvas.setdefault("options", {})
    if canvas.get("subtask_type") in ("chain", "group", "chord"):
        set_default_key(map(canvas["kwargs"].get, ("tasks", "header", "body")), key)
    else:
        options.setdefault(INHERITED_KEY, key)
    set_default_key(map(options.get, ("link", "link_error")), key)
