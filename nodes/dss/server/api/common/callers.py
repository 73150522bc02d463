"""The caller of a request or stream, as handlers use it for authorization and the audit log."""

from collections.abc import Awaitable
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.errors import DssError
from dss.base.limits import LABEL_CHARS_MAX
from dss.server.api.common import audit
from dss.server.api.common.audit import AuditLog
from dss.server.api.common.auth import Token, authorize
from dss.server.api.common.routes import Operation
from dss.server.config.scopes import CACHE_WRITE, Scope
from dss.server.config.tokens import VIEWER
from dss.server.core.machine import Result

TOKEN: Final = web.RequestKey("token", Token)
"""The key under which an aiohttp request stores the caller's token. The entry is absent if
authentication is disabled.
"""
AUDIT_LOG: Final = web.AppKey("audit_log", AuditLog)


class Caller(msgspec.Struct, frozen=True):
    """A client: its token, which is None if it has no known one, and its IP address."""

    token: Token | None
    address: str
    audit_log: AuditLog

    @property
    def name(self) -> str:
        """The token's name, or else the client's address."""
        return self.token.name if self.token is not None else self.address

    @property
    def scope(self) -> Scope | None:
        """The token's current scope, or None if the caller may use all names."""
        return self.token.scope if self.token is not None else None

    def authorize(self, operation: Operation | None, args: Any) -> None:
        """Raise Forbidden unless the caller's scope allows a request with these arguments.

        Args:
            operation: None if the operation has no record, which denies it to scoped tokens.
        """
        if self.token is not None and self.token.scope is not None:
            requirements = None if operation is None else operation.permission.requirements
            authorize(self.token, requirements, args)

    def prefixes(self, action: str, prefix: str = "") -> tuple[str, ...]:
        """Return the prefixes of the names with `prefix` on which the caller may do `action`."""
        scope = self.scope
        return (prefix,) if scope is None else scope.within(action, prefix)

    def may_write_cache(self, prefix: str) -> bool:
        """Return True if the caller may write every cache key that starts with `prefix`."""
        if self.token is not None and self.token.role == VIEWER:
            return False
        return self.scope is None or self.scope.allows(CACHE_WRITE, prefix)

    def may(self, action: str, name: str) -> bool:
        """Return True if the caller's scope allows an action on a name."""
        return self.scope is None or self.scope.allows(action, name)

    def is_audited(self, event: str) -> bool:
        """Count an event against the audit log's rate limit. Return True if it must be logged."""
        return self.audit_log.admit(event, self._token_name)

    @property
    def _token_name(self) -> str:
        return self.token.name if self.token is not None else ""

    def audit(self, event: str, /, **fields: Any) -> None:
        """Write an audit line, unless the rate limit has been reached."""
        if self.is_audited(event):
            audit.write(event, by=self.name, address=self.address, **fields)

    def audit_outcome(
        self, event: str, work: Awaitable[Result], /, **fields: Any
    ) -> Awaitable[Result]:
        """Return `work`, wrapped so that it writes an audit line. Check `is_audited` first."""
        admit = partial(self.audit_log.admit_no_op, event, self._token_name)
        return audit.write_outcome(event, work, admit, by=self.name, address=self.address, **fields)

    async def audit_removal[Value](
        self, event: str, node_id: str, removal: Awaitable[Value]
    ) -> Value:
        """Await the removal of a node from the cluster, and write an audit line."""

        async def work() -> Result:
            return 200, await removal

        view: Value = (await self.audit_outcome(event, work(), node_id=node_id))[1]
        return view

    def audit_denial(self, operation: str, error: DssError) -> None:
        """Log a request that was refused with 401 or 403.

        Args:
            operation: a stream's op, or a route's template. A path could contain a session id.
        """
        action, name = error.extra.get("action"), error.extra.get("name")
        self.audit(
            audit.ACCESS_DENIED, operation=operation, action=action, name=name,
            status=error.status, reason=error.message,
        )  # fmt: skip


def caller_of(request: web.Request) -> Caller:
    address = (request.remote or "unknown")[:LABEL_CHARS_MAX]
    return Caller(request.get(TOKEN), address, request.app.get(AUDIT_LOG) or AuditLog())
