"""Acquires a lock over HTTP for `dss lock acquire`. The lock stays held after the command exits.

A node waits at most WAIT_MS_MAX per request, so a longer wait is a series of overlapping long
polls. Each request supersedes the previous one and inherits its position in the lock's wait queue.
"""

import contextlib
import queue
import threading
import time
from typing import Any, Final

from dss.base.errors import EXIT_TRY_AGAIN
from dss.base.limits import WAIT_MS_MAX
from dss.cli.common.connect import session_label
from dss.cli.common.http import CliError, HttpClient, Problem, segment

_RENEW_INTERVAL_S: Final = 20.0
"""How often a waiting acquire request is superseded by a new one.

This is below WAIT_MS_MAX, the longest that a node lets one request wait. A request that timed out
would lose its position in the lock's wait queue.
"""


def open_session(client: HttpClient, ttl_s: float) -> str:
    """Create a lock session named `host:pid`, and return its id."""
    body = {"ttl_ms": round(ttl_s * 1000), "name": session_label()}
    return str(client.request("lock", "POST", "/v1/sessions", body).json()["session"])


def close_session(client: HttpClient, session: str) -> None:
    """Close a session, which releases its locks. If this fails, the session expires by its TTL."""
    with contextlib.suppress(CliError):
        client.request("lock", "DELETE", f"/v1/sessions/{segment(session)}")


class Acquisition:
    """A request to acquire one lock for one session, which may span several long polls.

    Args:
        ttl_s: the session's TTL in seconds, if the `dss` command created the session. The session
            is then kept alive during the wait. None if the user supplied the session.
    """

    def __init__(
        self, client: HttpClient, name: str, session: str, shared: bool, ttl_s: float | None
    ) -> None:
        self._client = client
        self._path = f"/v1/locks/{segment(name)}"
        self._session = session
        self._mode = "shared" if shared else "exclusive"
        self._ttl_s = ttl_s
        self._responses: queue.SimpleQueue[dict[str, Any] | CliError] = queue.SimpleQueue()
        self._in_flight = 0
        self._last_request_s = 0.0

    def wait(self, wait_s: float) -> dict[str, Any]:
        """Wait up to `wait_s` for the lock, and return the grant: `{token, mode, expires_in_ms}`.

        Raises:
            CliError: the lock was not granted in time, or the request failed.
        """
        started_s = time.monotonic()
        deadline_s = started_s + wait_s
        granted: dict[str, Any] | None = None
        failure: CliError | None = None
        self._start_request(deadline_s)
        while self._in_flight:
            response = self._next_response(deadline_s, granted is not None)
            self._in_flight -= 1
            if isinstance(response, CliError):
                if not (isinstance(failure, Problem) and failure.code != "superseded"):
                    failure = response
            elif granted is None:
                granted = response
            else:  # two overlapping requests were both granted: release the extra hold
                body = {"session": self._session, "token": response["token"]}
                self._client.request("lock", "POST", f"{self._path}/release", body)
        if granted is None and isinstance(failure, Problem) and failure.code == "already_held":
            # The node's advice is to send an `owner`, for which this command has no option.
            raise CliError(
                "this session already holds the lock: omit --session to wait for it in a new one",
                failure.exit_code,
                failure.code,
            )
        if granted is None:
            raise failure or CliError(
                "the lock was not granted in time", EXIT_TRY_AGAIN, "lock_timeout"
            )
        if self._ttl_s is not None and time.monotonic() - started_s > self._ttl_s / 10:
            self._keep_alive()
        return granted

    def _next_response(self, deadline_s: float, granted: bool) -> dict[str, Any] | CliError:
        """Wait for the next response to an acquire request.

        Meanwhile, keep the lock session alive. Each request is a long poll. If the latest poll
        would time out before `deadline_s`, start an overlapping one. `granted` is True if an
        earlier poll already got the lock, so that no new poll is needed.
        """
        while True:
            timeout_s = (
                _RENEW_INTERVAL_S
                if self._ttl_s is None
                else min(_RENEW_INTERVAL_S, self._ttl_s / 3)
            )
            try:
                return self._responses.get(timeout=timeout_s)
            except queue.Empty:
                self._keep_alive()
            now_s = time.monotonic()
            covers_deadline = deadline_s <= self._last_request_s + WAIT_MS_MAX / 1000
            if (
                not granted
                and not covers_deadline
                and now_s >= self._last_request_s + _RENEW_INTERVAL_S
            ):
                self._start_request(deadline_s)

    def _keep_alive(self) -> None:
        if self._ttl_s is not None:
            with contextlib.suppress(CliError):
                path = f"/v1/sessions/{segment(self._session)}/keepalive"
                self._client.request("lock", "POST", path, {})

    def _start_request(self, deadline_s: float) -> None:
        """Send an acquire request in a thread, which puts the response or error in `_responses`."""
        self._in_flight += 1
        self._last_request_s = time.monotonic()
        wait_ms = min(WAIT_MS_MAX, max(0, round((deadline_s - self._last_request_s) * 1000)))
        body = {"session": self._session, "mode": self._mode, "wait_ms": wait_ms}

        def send_request() -> None:
            response: dict[str, Any] | CliError
            try:
                path = f"{self._path}/acquire"
                response = self._client.request("lock", "POST", path, body, wait_ms=wait_ms).json()
            except CliError as error:
                response = error
            self._responses.put(response)

        threading.Thread(target=send_request, name="acquire", daemon=True).start()
