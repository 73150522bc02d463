"""The mutex for lock records that calling threads share with the I/O thread."""

from _thread import RLock  # gevent does not patch it


class Mutex(RLock):  # type: ignore[misc] # only the stubs declare RLock final
    """A mutex under which no signal handler runs, if its `with` block has no call and no loop."""

    # Python runs signal handlers after it has called a C function, which includes
    # `__enter__`. It runs none after reading a property, or on return from a Python function.
    _acquired = property(RLock.acquire)

    def __enter__(self) -> bool:  # type: ignore[override]
        return self._acquired  # type: ignore[no-any-return]
