"""Errors are ordinary exceptions: they can be copied, and pickled to another process."""

import copy
import importlib
import inspect
import pickle
import pkgutil
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from aiohttp import web

import dss
import dss.client
import dss.client.sync
from dss.base.errors import DssError
from dss.client.errors import error_of
from dss.server.core.locks import rejections

VALUES = {
    str: 'lock "a"', int: 409, int | None: 9, dict[str, Any]: {"code": "c"}, Any: 0,
    web.HTTPException: web.HTTPNotFound(),
}  # fmt: skip
"""A sample argument for each type annotation in the errors' constructors."""


def every_error() -> Iterator[type[DssError]]:
    """Import every module, and yield DssError and all its subclasses."""
    for module in pkgutil.walk_packages(dss.__path__, "dss."):
        if not module.name.endswith(("__main__", ".models")):  # Models need a Django project.
            importlib.import_module(module.name)
    kinds: list[type[DssError]] = [DssError]
    while kinds:
        kind = kinds.pop()
        # Other tests define subclasses, or make the SDK combine one with an error of redis-py.
        is_combined = any(base.__module__.startswith("redis.") for base in kind.__bases__)
        if kind.__module__.startswith("dss.") and not is_combined:
            yield kind
        kinds += kind.__subclasses__()


def make_error(kind: type[DssError]) -> DssError:
    """Return an instance of `kind` with every field set."""
    parameters = inspect.signature(kind).parameters.values()
    arguments = [VALUES[p.annotation] for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]
    error = kind(*arguments)
    error.code, error.status, error.retry_after_ms = "a_code", 418, 250
    error.extra = {"cycle": [{"name": "a"}], "limit": 5}
    error.add_note("while packing")
    return error


WAYS: dict[str, Callable[[Any], Any]] = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    **{
        f"pickle {protocol}": lambda error, protocol=protocol: pickle.loads(
            pickle.dumps(error, protocol)
        )
        for protocol in range(pickle.HIGHEST_PROTOCOL + 1)
    },
}


@pytest.mark.parametrize("way", WAYS)
def test_every_error__keeps_all_fields_when_copied_or_pickled(way: str) -> None:
    kinds = set(every_error())
    assert len(kinds) > 20, "the modules were not looked through"
    for kind in kinds:
        error = make_error(kind)
        arrived = WAYS[way](error)
        assert type(arrived) is kind
        assert (str(arrived), arrived.args) == (str(error), error.args)
        assert vars(arrived) == vars(error)
        assert arrived.body() == error.body()


@pytest.mark.parametrize("module", [dss.client, dss.client.sync])
def test_errors_that_a_response_can_raise__are_exported_by_the_sdk(module: Any) -> None:
    codes = [kind.code for kind in every_error() if isinstance(kind.code, str)]
    came = [(500, code) for code in codes]
    came += [(409, code) for code in ("lock_timeout", "deadlock", "not_holder")]
    came += [(status, "") for status in range(400, 600)]
    for status, code in came:
        kind = type(error_of(status, {"code": code, "message": "it says why"}))
        assert getattr(module, kind.__name__) is kind
        assert kind.__name__ in module.__all__


def test_node_advice__is_rewritten_for_sdk_users() -> None:
    refusals = [
        rejections.session_expired("0" * 32),
        rejections.window_full(),
        rejections.session_results_full(),
        rejections.results_full(),
    ]
    for status, body in refusals:
        message = error_of(status, body).message
        assert "`ack`" not in message
        assert "create a new one" not in message
        assert "acquire" in message or "retry when" in message
