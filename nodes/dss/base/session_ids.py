"""Short session ids, which nodes, the SDK and the command line display instead of full ids.

A session id is a secret: any client that knows it can act as the session. The short id is its first
SHORT_ID_CHARS characters, which leaves 96 of the 128 random bits hidden.
"""

import string
from typing import Final

SHORT_ID_CHARS: Final = 8


def short_id(session_id: str) -> str:
    return session_id[:SHORT_ID_CHARS]


def is_short_id(session: str) -> bool:
    """Return True if `session` is a session id shortened for display: `0123abcd` or `0123abcd…`."""
    shown = session.removesuffix("…")
    return len(shown) == SHORT_ID_CHARS and set(shown) <= set(string.hexdigits)


def displayed_owner(session: str, owner: str) -> str:
    """Return the name of a lock's owner (the task or thread that holds it) for display.

    If the client named no owner, `owner` is the session id. That id is a secret, so return "".
    """
    return "" if owner == session else owner
