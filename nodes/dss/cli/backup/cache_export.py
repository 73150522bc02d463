"""Downloads control state and other chosen keys from the cache nodes, for `dss backup`."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from dss.base.control_keys import is_needed_by_tasks
from dss.base.errors import Unavailable
from dss.base.limits import BATCH_ITEMS_MAX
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


class CacheFetcher:
    """Yields the keys that tasks need and those that the user chose, or raises Unavailable.

    Attributes:
        omitted: the number of keys with results, and with sessions, that were not chosen.
    """

    def __init__(
        self, client: HttpClient, prefixes: Sequence[str], wait_s: float, kinds: Sequence[str] = ()
    ) -> None:
        self.omitted: Counter[str] = Counter()
        self._kinds = kinds
        self._client = client
        self._prefixes = ("",) if "cache" in kinds else tuple(prefixes)
        self._retry_s = min(wait_s, RETRY_S_MAX)
        self._has_skipped = False

    def __iter__(self) -> Iterator[SavedValue]:
        after: str | None = ""
        try:
            while after is not None:
                page = self._request("GET", f"/v1/cache:keys{query(after=after)}").json()
                yield from self._values(self._select(page["keys"]))
                after = page["next"]
        except (CliError, msgspec.MsgspecError) as error:
            raise Unavailable(str(error)) from error
        if self._has_skipped:
            raise Unavailable("saving other keys than control state needs newer cache nodes")

    def _select(self, keys: list[str]) -> list[str]:
        chosen = []
        for key in keys:
            kind = kind_of(key)
            if kind in self._kinds or key.startswith(self._prefixes) or is_needed_by_tasks(key):
                chosen.append(key)
            elif kind != "cache":
                self.omitted[kind] += 1
        return chosen

    def _values(self, keys: list[str]) -> Iterator[SavedValue]:
        while keys:
            try:
                body = self._request("POST", "/v1/cache:export", {"keys": keys[:BATCH_ITEMS_MAX]})
            except Problem as problem:
                if problem.status not in (404, 405):
                    raise
                yield from filter(None, map(self._from_older_node, keys))
                return
            found = msgspec.msgpack.decode(body.body, type=list[SavedValue | None])
            yield from filter(None, found)
            keys = keys[len(found) :]

    def _from_older_node(self, key: str) -> SavedValue | None:
        # A plain read hides a value's tags, and without them it could never be invalidated.
        if not is_needed_by_tasks(key):
            self._has_skipped = True
            return None
        try:
            response = self._request("GET", f"/v1/cache:value{query(key=key)}")
        except Problem as problem:
            if problem.code != "not_found":
                raise
            return None
        ttl_ms, now_ms = int(response.headers.get("dss-ttl-ms", 0)), time.time_ns() // 1_000_000
        return SavedValue(key, response.body, response.headers["content-type"], ttl_ms, now_ms)

    def _request(self, method: str, path: str, body: Any = None) -> Response:
        deadline_s = time.monotonic() + self._retry_s
        while True:
            try:
                return cache_request(self._client, method, path, body)
            except CliError as error:
                is_final = isinstance(error, Problem) and error.status < 429
                if is_final or time.monotonic() >= deadline_s:
                    raise
            time.sleep(_RETRY_DELAY_S)
