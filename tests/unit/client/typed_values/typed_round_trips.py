"""Creates tasks for a type, and compares values more strictly than `==`."""

import dataclasses
import json
from collections import deque
from typing import Any

from pydantic import BaseModel

from dss.client import Worker
from dss.client.json_text import json_text
from dss.client.worker.results import outcome_of


def fingerprint(value: Any) -> Any:
    """Return everything that must be preserved, in a form that `==` compares."""
    if isinstance(value, BaseModel):
        return type(value), fingerprint(dict(value)), frozenset(value.model_fields_set)
    if dataclasses.is_dataclass(value):
        return type(value), fingerprint(vars(value))
    if isinstance(value, dict):
        return dict, frozenset(map(fingerprint, value.items()))
    if isinstance(value, set | frozenset):
        return type(value), frozenset(map(fingerprint, value))
    if isinstance(value, list | tuple | deque):
        return type(value), tuple(map(fingerprint, value))
    return type(value), value


def task_for(annotation: Any) -> Any:
    def function(value): ...

    function.__annotations__ = {"value": annotation, "return": annotation}
    return Worker().task("work")(function)


def sent(annotation: Any, value: Any) -> dict[str, Any]:
    """Return the message of a call, as a worker reads it."""
    return json.loads(json_text(task_for(annotation).body((value,), {})))


def delivered(annotation: Any, body: dict[str, Any]) -> Any:
    return task_for(annotation).arguments(body["args"], {}, body.get("dss_hints"))[0][0]


def received(annotation: Any, value: Any) -> Any:
    return delivered(annotation, sent(annotation, value))


def stored_result(annotation: Any, value: Any) -> dict[str, Any]:
    return json.loads(bytes(outcome_of(task_for(annotation), value)))


def result_of(annotation: Any, outcome: dict[str, Any]) -> Any:
    return task_for(annotation).decode_result(outcome["value"], outcome.get("hints"))
