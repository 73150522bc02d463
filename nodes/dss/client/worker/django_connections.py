"""Closes Django's database connections around tasks, as Django does around requests.

A worker's threads live for days, so a connection that the database has closed would otherwise fail
every later task in its thread. Django is optional, and is imported only if the program uses it.
"""

import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager


def django_has_databases() -> bool:
    """Return True if the program has configured Django with a database."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return settings is not None and settings.configured and bool(settings.DATABASES)


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Close this thread's broken and expired (CONN_MAX_AGE) connections around the block."""
    from django.db import close_old_connections

    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


@asynccontextmanager
async def own_connections() -> AsyncIterator[None]:
    """Give an `async def` task its own thread for the ORM, and close its connections afterwards.

    Django's ASGI handler does the same for each request. By default, all tasks would share one
    thread, and closing its connection would break the queries of the other tasks.
    """
    from asgiref.sync import SyncToAsync, ThreadSensitiveContext
    from django.db import connections

    async with ThreadSensitiveContext() as context:  # type: ignore[no-untyped-call,unused-ignore]
        try:
            yield
        finally:
            # The thread exists only if the task has used it. It may still run the query of a task
            # that has timed out, so neither this code nor the context's exit may wait for it.
            if executor := SyncToAsync.context_to_thread_executor.pop(context, None):
                executor.submit(connections.close_all)
                executor.shutdown(wait=False)


def close_before_fork() -> None:
    """Close this thread's connections and their pools, so that no child shares their sockets."""
    if django_has_databases():
        from django.db import connections

        for connection in connections.all(initialized_only=True):
            connection.close()
            if hasattr(connection, "close_pool"):
                connection.close_pool()
