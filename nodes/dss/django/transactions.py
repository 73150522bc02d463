"""Defers work until the current thread's database transactions have ended.

`transaction.on_commit` is not enough. Django drops its callbacks at any rollback, even to a
savepoint, skips them if an earlier one raises, and refuses them without autocommit. This module
therefore wraps the methods of the connection object that can end a transaction.
"""

from collections.abc import Hashable
from functools import wraps
from typing import Any, Final, NamedTuple

from django.db import connections

_PENDING: Final = "_dss_deferred"
"""The attribute of a connection that holds the participants in its transaction, by key."""


class Participant:
    """Takes part in the end of a thread's transactions."""

    def before_commit(self) -> None:
        """Raise to roll a transaction back instead of committing it."""

    def after_end(self) -> None:
        """Finish, now that all the transactions have committed, rolled back or closed."""


class _Entry(NamedTuple):
    participant: Participant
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


def join(key: Hashable, participant: Participant, waits_for: list[Any]) -> None:
    """Add a participant to the open transactions of these connections."""
    entry = _Entry(participant, waits_for)
    for connection in waits_for:
        if not hasattr(connection, _PENDING):
            setattr(connection, _PENDING, {})
            for name in ("commit", "rollback", "close", "set_autocommit"):
                _watch(connection, name)
        getattr(connection, _PENDING)[key] = entry


def find(key: Hashable) -> Any:
    """Return the participant that has joined this thread's transactions under `key`, or None."""
    for connection in connections.all(initialized_only=True):
        if entry := getattr(connection, _PENDING, {}).get(key):
            return entry.participant
    return None


def leave(key: Hashable) -> Any:
    """Remove and return the participant that `find` returns."""
    participant = find(key)
    for connection in connections.all(initialized_only=True):
        getattr(connection, _PENDING, {}).pop(key, None)
    return participant


def _prepare_commit(connection: Any) -> None:
    try:
        for entry in getattr(connection, _PENDING).values():
            entry.participant.before_commit()
    except Exception:
        # `atomic` rolls back only after a database error, and would otherwise commit implicitly.
        connection.rollback()
        raise


def _watch(connection: Any, name: str) -> None:
    method, pending = getattr(connection, name), getattr(connection, _PENDING)

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> None:
        if name == "commit" and not connection.in_atomic_block:  # Django refuses it in a block.
            _prepare_commit(connection)
        has_ended = False
        try:
            method(*args, **kwargs)
            has_ended = name in ("commit", "rollback")
        finally:
            while pending and (has_ended or not _in_transaction(connection)):
                _, entry = pending.popitem()
                entry.waits_for.remove(connection)
                if not entry.waits_for:
                    entry.participant.after_end()

    setattr(connection, name, call)
