"""Sets, renews and removes a backup's marks on the partitions (server/core/queues/marks.py)."""

import contextlib
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from dss.base.errors import EXIT_TRY_AGAIN
from dss.base.levels import BACKUP_MARKS_LEVEL
from dss.cli.backup.leaders import Leaders
from dss.cli.common.http import CliError, HttpClient, Problem, Response
from dss.server.core.queues.commands import MarkStep


class _Unsupported(Exception):
    """The partition is below BACKUP_MARKS_LEVEL."""


class PartitionMarks:
    """Implements `cut.Marks`. The caller must call `renew` regularly, which any thread may do.

    Attributes:
        is_supported: False once a partition has turned out to be below BACKUP_MARKS_LEVEL.
    """

    def __init__(self, client: HttpClient, leaders: Leaders, backup: str) -> None:
        self.backup = backup
        self.is_supported = True
        self._client = client
        self._leaders = leaders
        self._marked: frozenset[int] = frozenset()

    def begin(self, group: int) -> int | None:
        try:
            response = self._leaders.request(group, partial(self._attempt, group, "begin"))
        except _Unsupported:
            self.is_supported = False
            return None
        self._marked |= {group}
        return int(response.json()["began_ms"])

    def seal(self, group: int) -> None:
        self._leaders.request(group, partial(self._attempt, group, "seal"))

    def renew(self) -> None:
        if self._marked:
            self._leaders.refresh()
            self._send_all(self._marked, "renew")

    def end(self, groups: Iterable[int]) -> None:
        ended = frozenset(groups)
        self._marked -= ended
        if failed := self._send_all(ended, "end"):
            self._leaders.refresh()
            self._send_all(failed, "end")

    def _send_all(self, groups: frozenset[int], step: MarkStep) -> frozenset[int]:
        """Try a step once in each partition, and return those in which it has failed."""
        by_leader: dict[str, list[int]] = {}
        for group in sorted(groups):
            for url in self._leaders.of(group):
                by_leader.setdefault(url, []).append(group)
        done: set[int] = set()

        def send(url: str) -> None:
            # A node that hangs must delay neither the other nodes' partitions, nor the next round.
            with contextlib.suppress(CliError):
                for group in by_leader[url]:
                    with contextlib.suppress(Problem):
                        if self._post(url, group, step) is None:
                            return
                        done.add(group)

        with ThreadPoolExecutor(max(1, len(by_leader))) as pool:
            list(pool.map(send, by_leader))
        return groups - done

    def _attempt(self, group: int, step: MarkStep, url: str) -> Response | str:
        """Execute a step. Return the response, or the reason for a retryable failure."""
        level = self._leaders.level(url, group)
        if step == "begin" and level is not None and level < BACKUP_MARKS_LEVEL:
            raise _Unsupported
        try:
            return self._post(url, group, step) or f"{url} is not responding"
        except Problem as problem:
            if problem.code == "backup_expired":
                text = f"no backup was created: group {group}: {problem}"
                raise CliError(text, EXIT_TRY_AGAIN, problem.code) from problem
            # A node returns 404 if the partition has moved away from it.
            if problem.status not in (404, 429, 502, 503, 504):
                raise
            return str(problem)
        except CliError as error:  # The outcome is unknown, but every step is idempotent.
            return str(error)

    def _post(self, url: str, group: int, step: MarkStep) -> Response | None:
        path = f"/v1/raft/groups/{group}/mark"
        return self._client.post_to(url, path, {"backup": self.backup, "step": step})
