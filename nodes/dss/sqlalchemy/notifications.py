"""Wakes the relay after a commit. SQLAlchemy has no event between a commit and a checkin."""

from contextlib import closing, suppress
from functools import partial
from typing import Any
from weakref import ref

from sqlalchemy import Connection
from sqlalchemy.util import await_

from dss.client.worker.outbox.notifications import NOTIFY, NotificationLimit


def notify_after_commit(connection: Connection, limit: NotificationLimit) -> None:
    """Notify on this connection after its next commit, unless that has two phases."""
    if not connection._is_autocommit_isolation():
        vars(connection)["_commit_impl"] = partial(_commit_and_notify, ref(connection), limit)
    elif limit.allows():  # The row has been committed, and `commit` may never be called.
        connection.exec_driver_sql(NOTIFY)


def _commit_and_notify(reference: ref[Connection], limit: NotificationLimit) -> None:
    connection = reference()
    assert connection is not None
    del vars(connection)["_commit_impl"]
    connection._commit_impl()
    if not limit.allows():
        return
    try:
        # The application's transaction has committed, so it must not see a failure. The connection
        # stays valid, or it would silently reconnect, without its session's settings and locks.
        with suppress(Exception):
            _notify(connection)
    except BaseException:
        connection.invalidate()  # The statement may still run.
        raise


def _notify(connection: Connection) -> None:
    """Notify outside a transaction, with one round trip if the driver allows that."""
    dbapi: Any = connection.connection.dbapi_connection
    if connection.dialect.driver == "asyncpg":
        await_(dbapi.driver_connection.execute(NOTIFY))
        return
    # For psycopg, unlike psycopg2, changing this option sends nothing to the server.
    must_switch = connection.dialect.driver == "psycopg" and not dbapi.autocommit
    if must_switch:
        dbapi.autocommit = True
    try:
        with closing(dbapi.cursor()) as cursor:
            cursor.execute(NOTIFY)
    finally:
        dbapi.commit()  # After a failure, this rolls back.
        if must_switch:
            dbapi.autocommit = False
