"""Escapes everything that a command writes as text to standard output and standard error.

No `print` can therefore pass on a client's control sequence. Code that draws on the terminal writes
to `unescaped(stream)` instead, and must escape its own text. Newlines pass, so a line that quotes a
client also needs `escape_controls`, which `Output` applies.
"""

import sys
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any, TextIO, cast

from dss.base.escapes import escape_lines


class _EscapingStream:
    """A proxy for a text stream. Its `buffer` and its file descriptor still take raw bytes."""

    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        self.stream.write(escape_lines(text))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.stream.writelines(map(escape_lines, lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


@contextmanager
def escaping_streams() -> Iterator[None]:
    """Replace `sys.stdout` and `sys.stderr` with escaping proxies for the duration of a block."""
    proxies = {
        name: _EscapingStream(stream)
        for name, stream in (("stdout", sys.stdout), ("stderr", sys.stderr))
        if stream is not None and not isinstance(stream, _EscapingStream)
    }
    for name, proxy in proxies.items():
        setattr(sys, name, proxy)
    try:
        yield
    finally:
        for name, proxy in proxies.items():
            if getattr(sys, name) is proxy:
                setattr(sys, name, proxy.stream)


def unescaped(stream: TextIO) -> TextIO:
    """Return the stream behind an escaping proxy, or else `stream` itself."""
    proxy = cast(object, stream)
    return proxy.stream if isinstance(proxy, _EscapingStream) else stream


def escape_final_traceback() -> None:
    """Have the interpreter escape the traceback of the exception that is ending the program."""
    if sys.excepthook is sys.__excepthook__:  # A worker's module may have set an error tracker.
        sys.excepthook = _print_traceback


def _print_traceback(
    kind: type[BaseException], error: BaseException, frames: TracebackType | None
) -> None:
    sys.stderr.write(escape_lines("".join(traceback.format_exception(kind, error, frames))))
