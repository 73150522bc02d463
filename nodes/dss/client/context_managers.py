"""Helpful errors for `with` on the asyncio client, and for `async with` on the blocking one.

The methods that raise these errors are hidden from type checkers, so that a type checker still
reports the wrong kind of `with`.
"""

from typing import TYPE_CHECKING


class AsyncOnly:
    """A base for classes that need `async with`. Plain `with` raises a helpful TypeError."""

    if not TYPE_CHECKING:

        def __enter__(self, *_: object) -> None:
            raise TypeError(
                f"{type(self).__name__} belongs to the asyncio client: use `async with`, or "
                "connect with dss.client.sync for code that blocks"
            )

        __exit__ = __enter__


class BlockingOnly:
    """A base for classes that need plain `with`. `async with` raises a helpful TypeError."""

    if not TYPE_CHECKING:

        def __aenter__(self, *_: object) -> None:
            raise TypeError(
                f"{type(self).__name__} belongs to the blocking client: use `with`, or connect "
                "with dss.client.connect for asyncio"
            )

        __aexit__ = __aenter__
