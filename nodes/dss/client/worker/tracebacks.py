"""Formats a task's traceback within a size limit, without losing the task's own frames."""

import os
import re
import traceback
from itertools import groupby
from typing import Final

_OWN_MODULES: Final = (
    "dss.client.worker.",
    "dss.client_common.processes.",
    "dss.django_tasks.",
    "dss.otel.",
    "dss.dramatiq.",
    "dramatiq.",
)
_LIBRARIES: Final = ("site-packages", "dist-packages", os.path.dirname(traceback.__file__))
_OMITTED: Final = "  [...]\n"


def format_traceback(error: BaseException, chars_max: int, *, with_text: bool) -> str:
    """Format `error` and its causes, without the worker's frames.

    Args:
        with_text: if False, omit the last line, which has the error's type and text.
    """
    frames = error.__traceback__
    while frames and str(frames.tb_frame.f_globals.get("__name__")).startswith(_OWN_MODULES):
        frames = frames.tb_next
    try:
        parts = traceback.format_exception(type(error), error, frames)
        text = traceback.format_exception_only(error)
        if not (with_text or getattr(error, "__notes__", None)) and parts[-len(text) :] == text:
            del parts[-len(text) :]
    except Exception:  # a broken exception class must not keep the message from being settled
        return ""
    parts = [part[: chars_max + 1].encode(errors="backslashreplace").decode() for part in parts]
    return "".join(parts) if sum(map(len, parts)) <= chars_max else _shorten(parts, chars_max)


def shorten_traceback(text: str, chars_max: int) -> str:
    """Do as `format_traceback` without the error's text, for a traceback that is formatted."""
    parts = re.split(r'(?m)^(?=  File "|\S)', text)
    while parts and not parts[-1].startswith(" "):
        del parts[-1]
    fits = sum(map(len, parts)) <= chars_max
    return ("".join(parts) if fits else _shorten(parts, chars_max)).rstrip()


def _shorten(parts: list[str], chars_max: int) -> str:
    """Omit the least useful frames: those of libraries, and those in the middle of a stack."""
    longest = chars_max // 8
    parts = [part if len(part) <= longest else part[:longest] + _OMITTED for part in parts]
    ranks: list[tuple[bool, int]] = []
    for is_stack, group in groupby(parts, lambda part: part.lstrip(" |").startswith('File "')):
        stack = list(group)
        for depth, part in enumerate(stack):
            distance = min(depth, len(stack) - 1 - depth) if is_stack else 0
            ranks.append((distance > 0 and any(name in part for name in _LIBRARIES), distance))
    # The raised error comes after its causes, but before the members of an exception group.
    is_member = [part.startswith("    ") for part in parts]
    kept, space = set(), chars_max - len(_OMITTED)
    for index in sorted(range(len(parts)), key=lambda n: (ranks[n], n if is_member[n] else -n)):
        if (space := space - len(parts[index]) - len(_OMITTED)) < 0:
            break
        kept.add(index)
    runs = groupby(range(len(parts)), kept.__contains__)
    return "".join("".join(parts[n] for n in run) if keeps else _OMITTED for keeps, run in runs)
