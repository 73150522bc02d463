"""Creates tasks for a type, and compares values more strictly than `==`."""

import dataclasses
from collections import deque
from typing import Any

from pydantic import BaseModel

from dss.client import Worker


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
    return Worker().task("work", convert=True)(function)
