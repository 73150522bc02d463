"""Recognizes task state: the cache keys that a deletion by prefix spares, because nothing can
recompute them.

Task state is the control state of control_keys.py, and these keys. NS is a namespace, which in
Celery may be followed by a `global_keyprefix`:

    dss/results/…, dss/django-tasks/…    results of Worker and Django tasks
    NS/task/ID, NS/group/ID              Celery's results
    NS/message/…                         the bodies of large Celery tasks
    NS/moved-to-redis                    the marker of `dss move-tasks`
    NS/results/ACTOR/ID                  Dramatiq's results
    NS/limits/KEY                        Dramatiq's rate limiters and barriers
    NS/rate-limit:…                      the counters of `dss.limits`

Clients write these keys without any mark. In a default namespace, the name decides. Elsewhere, an
application may use a similar name, such as `shop/task/7`, and sparing its key would leave an
outdated value in the cache. There, the value must match too.
"""

import re
from typing import Final

from dss.base.control_keys import is_needed_by_tasks
from dss.base.task_formats import CANCELLED_START, LARGE_VALUE_START

_WEB_CACHES: Final = ("django:", "flask:")
"""The prefixes of the cache backends of web frameworks, which hold no task state."""
_DEFAULT_NAMESPACES: Final = ("dss/", "celery/", "dramatiq/")
_NS: Final = r"[^/]+/(?:.*[\W_])?"
_BYTES_TYPES: Final = ("", "application/octet-stream")

_CERTAIN: Final = re.compile(
    r"dss/(?:results|django-tasks)/.+"
    r"|celery/(?:.*[\W_])?(?:task|group)/.+"
    r"|dramatiq/(?:results|limits)/.+"
    r"|[^/]+/rate-limit:\w+:[0-9a-f]{64}.*"
    r"|[^/]+/.*moved-to-redis",
    re.DOTALL,
)
_RESULT: Final = re.compile(rf"{_NS}(?:task|group|results/.+)/.+", re.DOTALL)
_GENERATED_END: Final = re.compile(
    r"(?:/[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|/[0-9a-f]{32}/[0-9]+|#[0-9a-f]{64})\Z"
)
"""The end of a key that has a task's default id, is a chunk of a large value, or was shortened."""
_LIMITER: Final = re.compile(r"[^/]+/limits/.+", re.DOTALL)
_BINDINGS: Final = re.compile(rf"(?!celery/){_NS}exchange/[^/]+", re.DOTALL)
_NAMING_PREFIX: Final = re.compile(
    rf"{_NS}(?:revoked|chord|exchange|beat|message|task|group|results|limits|rate-limit)(?:[/:]|\Z)",
    re.DOTALL,
)


def spares_by_default(prefix: str) -> bool:
    """Return False if the prefix names task state, or cannot match any."""
    if prefix.startswith((*_WEB_CACHES, *_DEFAULT_NAMESPACES)):
        return False
    return _NAMING_PREFIX.match(prefix) is None


def deletion_options(prefix: str, keep_control_state: bool | None) -> dict[str, bool]:
    """Return the further fields of a client's request to delete a prefix.

    A node of release 0.4.0 or older deletes control state unless the request tells it not to.
    """
    if keep_control_state is None:
        return {"keep_control_state": True} if spares_by_default(prefix) else {}
    return {"keep_control_state": keep_control_state}


def task_state_by_name(key: str) -> bool | None:
    """Return whether the key is task state, or None if `task_state_by_value` must decide."""
    if key.startswith(_WEB_CACHES):
        return False
    if _CERTAIN.fullmatch(key):
        return True
    if is_needed_by_tasks(key) and not _BINDINGS.fullmatch(key):
        return True
    if _RESULT.fullmatch(key) or _LIMITER.fullmatch(key) or _BINDINGS.fullmatch(key):
        return None
    return False


def task_state_by_value(key: str, value: bytes, content_type: str) -> bool:
    """Return True if a key whose name is ambiguous has a value that Celery or Dramatiq wrote."""
    if _BINDINGS.fullmatch(key) and b'"exchange_type":' in value:
        return True
    if _LIMITER.fullmatch(key) and b'"write_ids":' in value:
        return True
    if content_type not in _BYTES_TYPES or not _RESULT.fullmatch(key):
        return False
    # The application chooses the serializer, so only a field's name can identify a Celery result.
    is_celery_result = b"task_id" in value or value.startswith((LARGE_VALUE_START, CANCELLED_START))
    # A saved group has no such field. Its only field is `result`, which starts with the group's id.
    group_id = key.partition("group/")[2]
    is_celery_group = bool(group_id) and b"result" in value and group_id.encode() in value
    return is_celery_result or is_celery_group or _GENERATED_END.search(key) is not None
