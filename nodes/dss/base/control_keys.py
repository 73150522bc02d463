"""Recognizes the cache keys that hold control state, which decides whether and where tasks run.

Released clients write these keys without any mark, so only their names identify them. NS is a
Celery namespace, optionally followed by a `global_keyprefix`:

    NS/revoked, NS/revoked/TASK_ID    revocations
    NS/chord/GROUP_ID/PART            chords
    NS/exchange/NAME                  bindings
    NS/beat/APP/ENTRY                 last runs of beat
    dss/schedules/QUEUE/NAME          last runs of Worker schedules
"""

import re
from typing import Final

from dss.base.task_formats import DJANGO_PREFIX, RESULTS_PREFIX

SCHEDULES_PREFIX: Final = "dss/schedules/"

_OTHER_PREFIXES: Final = ("django:", RESULTS_PREFIX, DJANGO_PREFIX)
_CELERY: Final = re.compile(
    # Outside the default namespace, a `global_keyprefix` must end with punctuation. Otherwise a key
    # such as `hosts/heartbeat/eu/1` would match.
    r"(?:celery/[^/]*|[^/]+/(?:.*[\W_])?)"
    r"(?:revoked(?:/.+)?"
    r"|chord/.+(?:/(?:\d+|counter|size|added|nested|finished)|#[0-9a-f]{64})"
    r"|exchange/[^/]+"
    r"|beat/[^/]+/.+)",
    re.DOTALL,
)
_MESSAGE_CHUNK: Final = re.compile(r"message/[0-9a-f]{32}/[0-9]+\Z")


def is_control_key(key: str) -> bool:
    """Return True if the key has the form of a revocation, chord, binding or last run."""
    if key.startswith(SCHEDULES_PREFIX):
        return True
    # The store calls this on every write, so ordinary keys skip the regular expression.
    if "revoked" in key or "chord/" in key or "exchange/" in key or "beat/" in key:
        return not key.startswith(_OTHER_PREFIXES) and _CELERY.fullmatch(key) is not None
    return False


def is_message_chunk(key: str) -> bool:
    """Return True if the key holds a part of a large Celery message.

    Such keys are not control state, whose reserve they would use up.
    """
    return "message/" in key and _MESSAGE_CHUNK.search(key) is not None


def is_needed_by_tasks(key: str) -> bool:
    """Return True for a key that every backup includes."""
    return is_control_key(key) or (is_message_chunk(key) and not key.startswith(_OTHER_PREFIXES))


def is_deleted_by_tasks(key: str) -> bool:
    """Return True for a part of a chord or of a large message, which its tasks delete at their end.

    A chord's `finished` mark is not such a part. It lasts until it expires.
    """
    if "chord/" in key:
        return is_needed_by_tasks(key) and not is_finished_chord(key)
    return "message/" in key and is_needed_by_tasks(key)


def is_finished_chord(key: str) -> bool:
    """Return True for the key that marks a chord as finished."""
    return key.endswith("/finished") and "chord/" in key and is_control_key(key)
