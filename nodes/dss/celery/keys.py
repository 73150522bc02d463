"""Passes a task's key on to the later steps of its workflow.

Celery applies the options of `apply_async` only to a chain's first step. Before a task with a key
runs, its successors therefore get that key as a default. The tasks that its own code sends do not,
and neither does the body of a chord that it belongs to, whose members may have different keys.
"""

from __future__ import annotations

from functools import cache, wraps
from typing import Any

from celery import signals
from celery.app.task import Task

from dss.celery.envelope import KEY_HEADER


@cache
def install() -> None:
    """Have the tasks that run in this process pass their keys on."""
    signals.task_prerun.connect(_on_prerun)
    replace = Task.replace

    @wraps(replace)
    def replace_with_key(task: Any, sig: Any) -> Any:
        if key := task.request.get(KEY_HEADER):
            _set_default_key(sig, key)
        return replace(task, sig)

    Task.replace = replace_with_key


def _on_prerun(task: Any, **_: Any) -> None:
    request = task.request
    if key := request.get(KEY_HEADER):
        _set_default_key([request.chain, request.callbacks, request.errbacks], key)


def _set_default_key(canvas: Any, key: str) -> None:
    """Give a key to each task in a signature, or in a list of signatures."""
    if not isinstance(canvas, dict):
        for signature in canvas or ():
            _set_default_key(signature, key)
        return
    options = canvas.setdefault("options", {})
    if canvas.get("subtask_type") in ("chain", "group", "chord"):
        _set_default_key(map(canvas["kwargs"].get, ("tasks", "header", "body")), key)
    else:
        options.setdefault(KEY_HEADER, key)
    _set_default_key(map(options.get, ("link", "link_error")), key)
