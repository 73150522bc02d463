"""Finds the leader of each Raft group, for `dss backup`."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from dss.base.errors import EXIT_TRY_AGAIN
from dss.base.levels import BASE_LEVEL
from dss.cli.common.http import CliError, HttpClient, Problem, Response

STATUS_TIMEOUT_S: Final = 3.0
RETRY_DELAY_S: Final = 0.2


class Leaders:
    """Tracks which node leads each group. Several threads may use it.

    Args:
        wait_s: how long to wait for each group to have a reachable leader.
    """

    def __init__(self, client: HttpClient, urls: Sequence[str], wait_s: float) -> None:
        self.wait_s = wait_s
        self._client = client
        self._urls = urls
        self._levels_by_leader: dict[str, dict[int, int] | None] = {}
        """The feature level of each group that a node leads, or None if it gives no status."""
        self.refresh()

    def refresh(self) -> None:
        with ThreadPoolExecutor(len(self._urls)) as pool:
            self._levels_by_leader = dict(
                zip(self._urls, pool.map(self._groups_led_by, self._urls), strict=True)
            )

    def of(self, group: int) -> list[str]:
        """Return the URLs of the nodes that claim to lead a group."""
        return [url for url, led in self._levels_by_leader.items() if group in (led or ())]

    def level(self, url: str, group: int) -> int | None:
        """Return the feature level that a group's leader has reported."""
        return (self._levels_by_leader[url] or {}).get(group)

    def request(self, group: int, attempt: Callable[[str], Response | str]) -> Response:
        """Call `attempt` with the leader's URL, until it returns a response instead of a reason.

        Raises:
            CliError: no leader responded in time.
        """
        deadline_s = time.monotonic() + self.wait_s
        while True:
            reason = "no reachable node is its leader"
            for url in self.of(group):
                found = attempt(url)
                if isinstance(found, Response):
                    return found
                reason = found
            if time.monotonic() >= deadline_s:
                silent = [url for url, led in self._levels_by_leader.items() if led is None]
                raise CliError(
                    f"no backup was created: group {group}: {reason}"
                    + (f". No response from {', '.join(silent)}" if silent else ""),
                    EXIT_TRY_AGAIN,
                    "no_quorum",
                )
            time.sleep(RETRY_DELAY_S)
            self.refresh()

    def _groups_led_by(self, url: str) -> dict[int, int] | None:
        try:
            response = self._client.get_from(url, "/v1/raft/status", STATUS_TIMEOUT_S)
        except Problem:
            return None
        if response is None:
            return None
        led = [row for row in response.json()["groups"] if row["role"] == "leader"]
        return {row["group_id"]: row.get("feature_level", BASE_LEVEL) for row in led}
