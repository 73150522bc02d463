"""Downloads control state, results and other chosen keys from the cache nodes, for `dss backup`."""

import re
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

import msgspec

from dss.base.control_keys import is_needed_by_tasks
from dss.base.errors import Unavailable
from dss.base.limits import BATCH_ITEMS_MAX
from dss.base.task_state import task_state_by_name, task_state_by_value
from dss.cli.common.cache_requests import cache_request
from dss.cli.common.http import CliError, HttpClient, Problem, Response, query
from dss.server.storage.cache_files import SavedValue

RETRY_S_MAX: Final = 15.0
"""How long a request is retried. This outlasts the failover of a cache node or of a Redis pair."""
_RETRY_DELAY_S: Final = 0.5
_RESULT: Final = re.compile(
    r"dss/(?:results|django-tasks)/"
    r"|(?!django:)[^/]+/(?:.*[-:_./])?"  # a namespace, and Celery's `global_keyprefix`
    r"(?:task/|group/|results/.+/)"
)
_SESSION: Final = re.compile(r"django:.*django\.contrib\.sessions\.cache(?!d_db)")


def kind_of(key: str) -> str:
    """Return the narrowest value of --include that selects the key."""
    return "results" if _RESULT.match(key) else "sessions" if _SESSION.match(key) else "cache"


def _is_result(key: str, saved: SavedValue | None = None) -> bool | None:
    """Return whether a key holds a task's result, or None if only its value can tell.

    An application may cache a row under a name like `shop/task/7`. A default backup must omit that
    value, because a restore would bring it back outdated.
    """
    if kind_of(key) != "results":
        return False
    by_name = task_state_by_name(key)
    if by_name is None and saved is not None:
        return task_state_by_value(key, saved.value, saved.content_type)
    return by_name


class CacheFetcher:
    """Yields the keys that tasks need, results and the user's choice, or raises Unavailable.

    Args:
        kinds: the values of --include.
        with_results: False to save only the results that have one of the `prefixes`.

    Attributes:
        omitted: how many keys were not saved, by the value of --include that would save them.
    """

    def __init__(
        self,
        client: HttpClient,
        prefixes: Sequence[str],
        wait_s: float,
        kinds: Sequence[str] = (),
        *,
        with_results: bool = True,
    ) -> None:
        self.omitted: Counter[str] = Counter()
        self._kinds = kinds
        self._with_results = with_results
        self._client = client
        self._prefixes = tuple(prefixes)
        self._retry_s = min(wait_s, RETRY_S_MAX)
        self._outage_deadline_s: float | None = None

    def values(self, is_wanted: Callable[[str], bool] = bool) -> Iterator[SavedValue]:
        """List all keys once, and yield the chosen values among those that are wanted."""
        after: str | None = ""
        try:
            while after is not None:
                page = self.request("GET", f"/v1/cache:keys{query(after=after)}").json()
                keys = [key for key in page["keys"] if is_wanted(key) and self._selects(key)]
                for saved in self._values(keys):
                    if self._selects(saved.key, saved):
                        yield saved
                after = page["next"]
        except (CliError, msgspec.MsgspecError) as error:
            raise Unavailable(str(error)) from error

    def _selects(self, key: str, saved: SavedValue | None = None) -> bool:
        """Return True to save a key or, before its value is known, to read it. Count the rest."""
        if key.startswith(self._prefixes) or is_needed_by_tasks(key):
            return True
        kind = kind_of(key)
        is_included = kind in self._kinds or "cache" in self._kinds
        is_result = _is_result(key, saved)
        if is_result is None:
            return self._with_results or is_included
        if is_result:
            return self._with_results
        if not is_included and kind != "cache":
            self.omitted[kind] += 1
        return is_included

    def _values(self, keys: list[str]) -> Iterator[SavedValue]:
        while keys:
            body = self.request("POST", "/v1/cache:export", {"keys": keys[:BATCH_ITEMS_MAX]})
            found = msgspec.msgpack.decode(body.body, type=list[SavedValue | None])
            yield from filter(None, found)
            keys = keys[len(found) :]

    def request(self, method: str, path: str, body: Any = None) -> Response:
        """Send a request. Retry it, unless the current outage has already lasted too long."""
        deadline_s = self._outage_deadline_s or time.monotonic() + self._retry_s
        self._outage_deadline_s = None
        while True:
            try:
                return cache_request(self._client, method, path, body)
            except CliError as error:
                is_final = isinstance(error, Problem) and error.status < 429
                if is_final:
                    raise
                if time.monotonic() >= deadline_s:
                    self._outage_deadline_s = deadline_s
                    raise
            time.sleep(_RETRY_DELAY_S)
