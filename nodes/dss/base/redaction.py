"""Keeps secrets out of error messages, logs and error reports.

* `redact` masks the secrets that have a known form. Each `DssError` applies it to its message.
* `scrubbed` marks a function that handles a secret. Reporters such as Sentry send the local
  variables of a traceback, so an error that leaves the function loses those of DSS and of the
  libraries that DSS calls. Each frame keeps its file, line and function name, and the application's
  frames keep their variables.
* `conceal` and `repr_without` keep a secret out of the repr of an object that holds it.
"""

import inspect
import logging
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, wraps
from types import CodeType, FrameType, FunctionType, TracebackType
from typing import Any, Final, cast

MASK: Final = "***"
# A match stops where the next could start, so the time is linear for any text that a client sends.
_URL_PASSWORD: Final = re.compile(
    r"(://[^\s/:\[]{0,128}:)(?!TOKEN@|\d{1,5}[/,;'\"])(?:(?!://)\S)+(?=@)"
)
"""Matches a URL's password, but neither a port nor the placeholder of a usage message."""
_MISPLACED: Final = re.compile(
    r"([?&](?:access_token|token|password|secret)=|://:)(?!\d+\b|TOKEN@)[^\s&@'\",]+"
)
"""Matches a credential in a URL's query, or one without its `@`, but no port or fencing token."""
_SESSION_ID: Final = re.compile(
    r"(sessions\.cache(?:d_db)?+)\w{8,}"
    r"|(flask:[^\s:]{0,128}+:\S{0,40}?session:)[\w-]{8,}"
    r"|(session(?:(?!session)[\w.-]){0,40}?(?:[:/]|%3A|%2F)?)[a-z0-9]{32}\b"
)
"""Matches the id in the key of a Django or Flask session, or in a path such as /v1/sessions/ID."""
_SECRET_OPTION: Final = re.compile("token|password|secret|headers", re.IGNORECASE)
_LIBRARIES: Final = (
    "dss.", "dss_operator.", "aiohttp.", "asgiref.", "botocore.", "django.conf.",
    "django.contrib.sessions.", "django.core.cache.", "django.utils.crypto.", "celery.backends.",
    "kombu.", "limits.", "sentry_sdk.", "urllib3.", "yarl.",
)  # fmt: skip
"""DSS, and the packages outside the standard library through which it passes secrets."""
_BLANK_LINES_MAX: Final = 1_024
"""How many source lines keep the code object of their blank frame in memory."""


def redact(text: str) -> str:
    """Mask the passwords of URLs, and session ids."""
    if "@" in text:
        text = _URL_PASSWORD.sub(rf"\1{MASK}", text)
    if "://" in text:
        text = _MISPLACED.sub(rf"\1{MASK}", text)
    if "session" in text:
        text = _SESSION_ID.sub(rf"\1\2\3{MASK}", text)
    return text


def redact_url(text: str) -> str:
    """Mask all that could be the login of a malformed URL, which `redact` might not recognize."""
    return re.sub(r"(?s)\A([\w+]+://)?.*@", rf"\1{MASK}@", text)


def redact_record(record: logging.LogRecord) -> bool:
    """Redact the arguments of a log record. Pass this function to `Logger.addFilter`."""
    if isinstance(record.args, tuple):
        record.args = _redact_all(record.args)
    return True


def _redact_all(values: tuple[Any, ...]) -> tuple[Any, ...]:
    return tuple(redact(value) if isinstance(value, str) else value for value in values)


# --- reprs ------------------------------------------------------------------------------------


class Secret(str):
    """A string whose repr shows only its identity, so that two secrets never have the same repr."""

    __repr__ = object.__repr__

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


def conceal[T](settings: T, is_secret: bool = False) -> T:
    """Return an equal copy of `settings` in which credentials and URLs with logins are `Secret`."""
    copy: Any = settings
    if isinstance(settings, str) and (is_secret or "@" in settings.partition("://")[2]):
        copy = Secret(settings)
    elif isinstance(settings, Mapping):
        copy = {
            name: conceal(value, is_secret or bool(_SECRET_OPTION.search(str(name))))
            for name, value in settings.items()
        }
    elif type(copy) in (list, tuple):
        copy = type(copy)(conceal(value, is_secret) for value in copy)
    return cast("T", copy)


def repr_without(record: Any, *secrets: str) -> str:
    """Return the repr of a struct or a named tuple, with these fields masked."""
    names = getattr(record, "_fields", None) or record.__struct_fields__
    fields = (f"{one}={MASK if one in secrets else repr(getattr(record, one))}" for one in names)
    return f"{type(record).__name__}({', '.join(fields)})"


# --- tracebacks -------------------------------------------------------------------------------


def scrubbed[F: Callable[..., Any]](function: F) -> F:
    """Decorate a function or coroutine function, so that `scrub` applies to whatever it raises."""

    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            scrub(error)
            raise

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        try:
            return await function(*args, **kwargs)
        except BaseException as error:
            scrub(error)
            raise

    return cast("F", wraps(function)(call_async if inspect.iscoroutinefunction(function) else call))


def scrub(error: BaseException) -> None:
    """Remove the libraries' variables from the tracebacks of an error and its causes.

    A hot path calls this from an `except` clause, which costs nothing until an error occurs.
    Continue with a bare `raise`, because `raise error` adds the current frame again.
    """
    if isinstance(error, GeneratorExit):  # it is never reported, and Python may be shutting down
        return
    pending: list[BaseException | None] = [error]
    seen = set()
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        pending += each.__cause__, each.__context__
        entries = list(_entries(each.__traceback__))
        in_library = [_is_library(str(one.tb_frame.f_globals.get("__name__"))) for one in entries]
        if not entries or not in_library[0]:  # the application was handling an error of its own
            continue
        rebuilt = None
        for entry, is_hidden in zip(reversed(entries), reversed(in_library), strict=True):
            frame, offset, line = entry.tb_frame, entry.tb_lasti, entry.tb_lineno or 0
            if frame.f_globals is globals() and rebuilt is not None:
                continue  # omit the decorator's frame
            if is_hidden:
                frame, offset = _blank_frame(frame, line), 0
            rebuilt = TracebackType(rebuilt, frame, offset, line)
        BaseException.with_traceback(each, rebuilt)
        if each.args and all(in_library) and (args := _redact_all(each.args)) != each.args:
            each.args = args
        if isinstance(extra := vars(each).get("extra"), dict):
            for field in extra.keys() & {"failed", "name"}:
                extra[field] = _redact_django_keys(extra[field])


def _redact_django_keys(value: Any) -> Any:
    """Redact the keys of a Django cache. Programs use other names in `DssError.extra` to retry."""
    if isinstance(value, list):
        return list(map(_redact_django_keys, value))
    return redact(value) if isinstance(value, str) and value.startswith("django:") else value


def _entries(entry: TracebackType | None) -> Iterator[TracebackType]:
    while entry is not None:
        yield entry
        entry = entry.tb_next


@lru_cache(_BLANK_LINES_MAX)
def _is_library(name: str) -> bool:
    module = f"{name}."
    return module.startswith(_LIBRARIES) or module.partition(".")[0] in sys.stdlib_module_names


def _blank_frame(frame: FrameType, line: int) -> FrameType:
    """Return a frame for the same source line, without variables.

    `frame.clear()` cannot do this: it refuses a running frame, and closes a suspended coroutine.
    """
    code = frame.f_code
    blank = _blank_code(code.co_filename, code.co_name, code.co_qualname, line)
    return cast("FrameType", FunctionType(blank, frame.f_globals)().gi_frame)


@lru_cache(_BLANK_LINES_MAX)
def _blank_code(path: str, name: str, qualified_name: str, line: int) -> CodeType:
    def generator() -> Iterator[None]:  # a generator has a frame before it runs
        yield

    return generator.__code__.replace(
        co_filename=path, co_name=name, co_qualname=qualified_name, co_firstlineno=line
    )
