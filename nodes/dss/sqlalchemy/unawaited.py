"""Fails the commit after a send that was not awaited. Python only warns, and the task is lost."""

from collections.abc import Callable, Coroutine
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import event

from dss.base.errors import Invalid


class UnawaitedSends:
    """Tracks the sends of each asyncio session or connection from their call until they start."""

    def __init__(self) -> None:
        self._pending = WeakKeyDictionary[Any, set[object]]()

    def expect[T](self, session: Any, insert: Callable[[Any], T]) -> Coroutine[Any, Any, T]:
        """Return a coroutine that calls `insert` with the blocking form of the session."""
        pending, marker = self._pending_in(session), object()
        pending.add(marker)

        async def outbox_send() -> T:
            pending.discard(marker)
            result: T = await session.run_sync(insert)
            return result

        return outbox_send()

    def _pending_in(self, session: Any) -> set[object]:
        def check(_: object) -> None:
            if pending:
                pending.clear()
                raise Invalid(
                    "a send to the outbox was not awaited, so its transaction must not commit: "
                    "write `await outbox.send(…)`"
                )

        is_session = hasattr(session, "sync_session")
        blocking = session.sync_session if is_session else session.sync_connection
        if blocking not in self._pending:
            pending = self._pending[blocking] = set()
            event.listen(blocking, "before_commit" if is_session else "commit", check)
        return self._pending[blocking]
