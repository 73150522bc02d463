"""Downloads each Raft group's state from its leader, for `dss backup`."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dss.base.errors import EXIT_TRY_AGAIN
from dss.base.limits import BACKUP_IDLE_MS_MAX
from dss.cli.http import Answer, CliError, Nodes, Problem, nodes_of
from dss.storage.manifest import Part, digest

_STATUS_S: Final = 3.0
_PAUSE_S: Final = 0.2


class GroupStates:
    """Finds the leader of each Raft group and downloads the group's state from it.

    Args:
        wait_s: how long to wait for each group to have a reachable leader.
    """

    def __init__(self, nodes: Nodes, wait_s: float) -> None:
        self._nodes = nodes
        self._wait_s = wait_s
        cluster = nodes.ask("any", "GET", "/v1/cluster").json()
        listed = [node["url"] for node in nodes_of(cluster) if node["role"] != "cache"]
        self.has_queues = any(node["role"] == "queue" for node in nodes_of(cluster))
        self.cluster_id = str(cluster["cluster_id"])
        # Try both: outside the cluster only the endpoints may be reachable, and inside it the
        # endpoint may be a single load balancer.
        self._urls = list(dict.fromkeys([*listed, *nodes.endpoints]))
        self._led: dict[str, list[int] | None] = {}
        self._look()

    def fetch(self, group: int) -> tuple[Part, bytes]:
        """Return a group's manifest entry and state, retrying until its leader responds.

        Raises:
            CliError: no leader responded in time, or the response failed verification.
        """
        deadline_s = time.monotonic() + self._wait_s
        while True:
            reason = "no node that answers leads it"
            for url in [url for url, led in self._led.items() if group in (led or ())]:
                found = self._ask(url, group)
                if isinstance(found, Answer):
                    return self._checked(group, found), found.body
                reason = found
            if time.monotonic() >= deadline_s:
                silent = ", ".join(url for url, led in self._led.items() if led is None)
                raise CliError(
                    f"no backup was made: group {group}: {reason}"
                    + (f". No answer from {silent}" if silent else ""),
                    EXIT_TRY_AGAIN,
                    "no_quorum",
                )
            time.sleep(_PAUSE_S)
            self._look()

    def _look(self) -> None:
        with ThreadPoolExecutor(len(self._urls)) as pool:
            self._led = dict(zip(self._urls, pool.map(self._led_by, self._urls), strict=True))

    def _led_by(self, url: str) -> list[int] | None:
        """Return the groups that the node at `url` leads, or None if its status is unavailable."""
        try:
            answer = self._nodes.ask_one(url, "/v1/raft/status", _STATUS_S)
        except Problem:
            return None
        if answer is None:
            return None
        return [row["group_id"] for row in answer.json()["groups"] if row["role"] == "leader"]

    def _ask(self, url: str, group: int) -> Answer | str:
        """Request a group's state. Return the response, or the reason for a retryable failure."""
        path = f"/v1/raft/groups/{group}/state"
        try:
            answer = self._nodes.ask_one(url, path, BACKUP_IDLE_MS_MAX / 1_000)
        except Problem as problem:
            if problem.status == 404:
                return f"{url} does not hand it out. Is its release older than dss backup?"
            if problem.status not in (429, 502, 503, 504):
                raise
            return str(problem)
        return answer or f"{url} does not answer"

    def _checked(self, group: int, answer: Answer) -> Part:
        """Check the response's cluster id and checksum, and return its manifest entry."""
        headers, sha256 = answer.headers, digest(answer.body)
        if headers.get("dss-cluster-id") != self.cluster_id:
            raise CliError(
                f"{answer.endpoint} is no node of cluster {self.cluster_id!r}: check --endpoints"
            )
        if headers["dss-sha256"] != sha256:
            raise CliError(f"group {group} was damaged on its way from {answer.endpoint}")
        index, log_ms = int(headers["dss-index"]), int(headers["dss-log-ms"])
        return Part(group, index, log_ms, len(answer.body), sha256)
