"""Defers work until the current thread's database transactions have ended.

`transaction.on_commit` is not enough. Django drops its callbacks at any rollback, even to a
savepoint, skips them if an earlier one raises, and refuses them without autocommit. This module
therefore wraps the methods of the connection object that can end a transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import wraps
from typing import Any, Final, NamedTuple

from django.db import connections

_PENDING: Final = "_dss_deferred"
"""The attribute of a connection that holds its deferred work, by key."""


class _Deferred(NamedTuple):
    callback: Callable[[], None]
    waits_for: list[Any]
    """The connections whose transactions are still open."""


def open_transactions() -> list[Any]:
    """Return this thread's connections that are in a transaction."""
    return list(filter(_in_transaction, connections.all(initialized_only=True)))


def _in_transaction(connection: Any) -> bool:
    driver = connection.connection
    if driver is None or connection.closed_in_transaction:
        return False
    if connection.in_atomic_block:  # The transaction around a TestCase never commits.
        return not any(block._from_testcase for block in connection.atomic_blocks)
    if connection.autocommit:
        return False
    if connection.vendor == "postgresql":
        return bool(driver.info.transaction_status)
    return bool(getattr(driver, "in_transaction", True))


def defer(key: Hashable, callback: Callable[[], None], waits_for: list[Any]) -> None:
    """Call `callback` once all these connections have committed, rolled back or closed."""
    deferred = _Deferred(callback, waits_for)
    for connection in waits_for:
        if not hasattr(connection, _PENDING):
            setattr(connection, _PENDING, {})
            for name in ("commit", "rollback", "close", "set_autocommit"):
                _watch(connection, name)
        getattr(connection, _PENDING)[key] = deferred


def cancel(key: Hashable) -> Any:
    """Remove and return the callback that this thread has deferred under `key`, or return None."""
    callback = None
    for connection in connections.all(initialized_only=True):
        if deferred := getattr(connection, _PENDING, {}).pop(key, None):
            callback = deferred.callback
    return callback


def _watch(connection: Any, name: str) -> None:
    method, pending = getattr(connection, name), getattr(connection, _PENDING)

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> None:
        has_ended = False
        try:
            method(*args, **kwargs)
            has_ended = name in ("commit", "rollback")
        finally:
            while pending and (has_ended or not _in_transaction(connection)):
                _, deferred = pending.popitem()
                deferred.waits_for.remove(connection)
                if not deferred.waits_for:
                    deferred.callback()

    setattr(connection, name, call)
