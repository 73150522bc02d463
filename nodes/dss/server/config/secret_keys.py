"""Recognizes the cache keys that may contain a web session's id, which is a login credential.

Django and Flask-Session build a session's key from its cookie. A token may therefore list such a
key only if it may also write it. The rule needs no help from the clients, so it also covers the
sessions that earlier releases have stored.
"""

import re
from typing import Final

_SECRET_RANGE: Final = re.compile(
    # Flask-Session's prefix and id length are settings, so any Flask key may be a session's.
    r"flask:[^:]*:"
    # A Django session id has 32 of these characters. Custom engines and rate limiters put it into
    # keys that lack the word.
    r"|django:.*?(?:(?i:session)|[a-z0-9]{16})",
    re.DOTALL,
)


def secret_range(key: str) -> str:
    """Return the start of a key that may contain a session id, or "" for any other key.

    Every key with that start is secret too, so a listing can skip all of them without revealing
    which exist.
    """
    match = _SECRET_RANGE.match(key)
    return match[0] if match else ""


def without_secrets(text: str) -> str:
    """Cut off a text for a log where a key that may contain a session id turns secret."""
    match = _SECRET_RANGE.search(text)
    return text if match is None or match.end() == len(text) else f"{text[: match.end()]}…"


def is_chunk_index(key: str) -> bool:
    """Return True for a key whose value lists the keys of a web framework's large values."""
    return key.endswith(":#dss-large") and key.startswith(("django:", "flask:"))
