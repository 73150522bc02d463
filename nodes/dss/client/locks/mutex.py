"""The mutex for lock records that calling threads share with the I/O thread."""

import sys
from _thread import RLock  # gevent does not patch it


class Mutex(RLock):  # type: ignore[misc] # only the stubs declare RLock final
    """A mutex under which no signal handler runs, if its `with` block has no call and no loop."""

    if sys.version_info >= (3, 14):
        # Python runs signal handlers after it has called a C function, which since 3.14 includes
        # `__enter__`. It runs none after reading a property, or on return from a Python function.
        _acquired = property(RLock.acquire)

        def __enter__(self) -> bool:
            return self._acquired
