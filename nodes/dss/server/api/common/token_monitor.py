"""Keeps a node's tokens current: reloads their file, enforces their expiry and reports problems."""

import logging
from typing import Final

from dss.base.tasks import PeriodicTimer
from dss.server.api.common.auth import NO_TOKENS, Guard
from dss.server.common.internal_limits import SETTING_FILE_POLL_S
from dss.server.config.config import parse_watched
from dss.server.config.tokens import is_empty_list
from dss.server.observe.metrics import Registry
from dss.server.services.watched_file import WatchedFile

EXPIRY_POLL_S: Final = 0.5
"""How often a node looks for expired tokens. A timer would miss a step of the wall clock."""

_log = logging.getLogger("dss.node")


class TokenMonitor:
    """A node service that applies changes of AUTH_TOKENS_FILE, and closes expired tokens' streams.

    An invalid file leaves the previous tokens in place. An emptied or deleted file revokes them
    all, because an administrator who empties it wants to lock a client out.

    Args:
        path: the value of AUTH_TOKENS_FILE, or "" if the tokens came from the environment.
    """

    def __init__(
        self, guard: Guard, path: str, registry: Registry, *, poll_s: float = SETTING_FILE_POLL_S
    ) -> None:
        self.guard = guard
        self._path = path
        self._file = WatchedFile(
            "AUTH_TOKENS", path, guard.replace,
            parse=self._parse, on_empty=lambda: guard.replace(()), poll_s=poll_s,
        )  # fmt: skip
        self._timer = PeriodicTimer(self._check_expiry, lambda: EXPIRY_POLL_S)
        self._is_locked_out = False
        registry.gauge(
            "dss_auth_tokens",
            "Tokens that the node accepts. At 0, it refuses all requests.",
            lambda: len(guard.valid_tokens()),
        )
        registry.gauge(
            "dss_auth_tokens_reload_failed",
            "1 if AUTH_TOKENS_FILE is invalid or unreadable, so the node uses its previous tokens.",
            lambda: int(self.reload_failed),
        )
        registry.gauge(
            "dss_auth_token_next_expiry_timestamp_seconds",
            "The Unix time at which the next token expires. Absent if none will.",
            lambda: min((t.until_s for t in guard.valid_tokens() if t.until_s), default=None),
        )

    async def start(self) -> None:
        self._check_expiry()
        self._timer.start()
        if self._path:
            await self._file.start()

    async def stop(self) -> None:
        self._timer.stop()
        await self._file.stop()

    def readiness(self) -> str | None:
        """Report a node without valid tokens as not ready, because `/readyz` needs no token."""
        return None if self.guard.valid_tokens() else NO_TOKENS

    @property
    def reload_failed(self) -> bool:
        return self._file.is_failing

    def _parse(self, text: str) -> object:
        return () if is_empty_list(text) else parse_watched("AUTH_TOKENS", self._path, text)

    def _check_expiry(self) -> None:
        self.guard.close_expired()
        was_locked_out, self._is_locked_out = self._is_locked_out, not self.guard.valid_tokens()
        if self._is_locked_out and not was_locked_out:
            _log.error(
                "%s: the list is empty or missing, or all its tokens have expired. Add a token "
                "to %s.",
                NO_TOKENS,
                self._path or "AUTH_TOKENS, and restart the node",
            )
