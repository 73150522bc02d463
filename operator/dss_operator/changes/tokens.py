"""Decides which API tokens the nodes get, including those of `tokenSecrets` and DSSUsers.

A token that is removed from its Secret stays valid for `spec.auth.overlapSeconds`. During that
period, the token's hash stays in the list of accepted tokens that the nodes mount. The operator
writes the time of removal into the name of that list entry, so it needs no other state.
"""

import json
import re
from collections.abc import Callable
from datetime import datetime
from typing import Final, NamedTuple

import msgspec

from dss.base.bearer import require_single_line
from dss.base.errors import Invalid
from dss.base.limits import AUTH_TOKENS_MAX, KIB
from dss.deploy.kube.secrets import TOKENS, sha256_of
from dss.deploy.spec import TokenSecret
from dss.server.common.internal_limits import SETTING_FILE_BYTES_MAX
from dss.server.config.nodes import TokenSpec
from dss.server.config.scopes import Rule, Scope, rules_problem
from dss.server.config.tokens import parse_time, parse_tokens
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.token_rotation import TokenRotation
from dss_operator.clients.events import Event
from dss_operator.clients.kube import SECRETS, Kube
from dss_operator.clients.node_client import NodeClient, all_accept
from dss_operator.plan.plan import decoded_secret

TOKEN_CHARS: Final = range(16, 1_025)
"""The allowed token lengths. Nodes store a fast hash, which protects only tokens that are too long
to guess, and a token must fit in an HTTP header.
"""
USER_PREFIX: Final = "user."
"""The start of the name of a DSSUser's token."""
_RETIRES: Final = re.compile(r"own\.|gone-(\d+)\.")


class Capacity(NamedTuple):
    """The part of the nodes' token list that the generated tokens leave for the others."""

    tokens: int
    size: int

    def holds(self, count: int, size: int, share: float = 1.0) -> bool:
        return count <= self.tokens * share and size <= self.size * share


CAPACITY: Final = Capacity(AUTH_TOKENS_MAX - len(TOKENS), SETTING_FILE_BYTES_MAX - KIB)
NEW_USER_SHARE: Final = 0.9
ROTATION_SHARE: Final = 0.95
"""How far new DSSUsers, and then their rotations, may fill the list. The rest is the cluster's."""
SECRET_TOKENS_MAX: Final = CAPACITY.tokens // 2
"""The most tokens in `spec.auth.tokenSecrets`, so that all of them can be rotated at once."""


def _listed_tokens(context: ReconcileContext) -> list[TokenSpec]:
    live = context.observed.owned.get(("Secret", f"{context.ref.name}-auth"), {})
    return list(parse_tokens(decoded_secret(live).get("tokens.json", "[]"))[0])


def _restrictions(source: TokenSecret) -> tuple[tuple[Rule, ...] | None, datetime | None]:
    """Return the scope and expiry of a Secret's tokens. Raise Invalid if one is invalid."""
    allow = until = None
    if source.allow is not None:
        allow = tuple(Rule(tuple(rule.actions), tuple(rule.prefixes)) for rule in source.allow)
        if problem := rules_problem(allow):
            raise Invalid(f"allow: {problem}")
    if source.until and (until := parse_time(source.until)) is None:
        raise Invalid("until: expected a time with a time zone, such as 2030-01-31T00:00:00Z")
    return allow, until


def _retiring(
    context: ReconcileContext,
    listed: list[TokenSpec],
    own: list[TokenSpec],
    rotation: TokenRotation,
) -> list[TokenSpec]:
    """Return the listed tokens that were removed or rotated less than the overlap ago."""
    current = {token.sha256 for token in own} | {*rotation.current.values()}
    retiring = []
    for token in listed:
        named = _RETIRES.match(token.name)
        if (named or token.name in rotation.current) and token.sha256 not in current:
            since = int((named and named[1]) or context.now)
            if context.now < since + context.spec.auth.overlap_seconds:
                name = f"gone-{since}.{token.sha256[:12]}"
                retiring.append(msgspec.structs.replace(token, name=name))
    return retiring


def _size(*tokens: TokenSpec) -> int:
    return len(json.dumps(msgspec.to_builtins(tokens)))


def owner_of(token: TokenSpec) -> str:
    """Return the part of a token's name that all tokens of its DSSUser share."""
    return token.name.rsplit(".", 2)[0]


def _candidates(
    token: TokenSpec, old: TokenSpec | None, owners: set[str]
) -> list[tuple[TokenSpec, float]]:
    """Return the possible entries for a token, each with the share of the list that it may fill."""
    if not token.name.startswith(USER_PREFIX):
        return [(token, 1.0)]
    if old is None:
        return [(token, ROTATION_SHARE if owner_of(token) in owners else NEW_USER_SHARE)]
    if old.allow and token.allow and Scope(token.allow).includes(Scope(old.allow)):
        return [(token, NEW_USER_SHARE), (msgspec.structs.replace(token, allow=old.allow), 1.0)]
    return [(token, 1.0)]


def _fit(requested: list[TokenSpec], listed: list[TokenSpec]) -> tuple[list[TokenSpec], str]:
    """Return the tokens that the nodes can hold, and the reason for omitting any others.

    A new token, or one with a new scope, never displaces a token that is in use.
    """
    if CAPACITY.holds(len(requested), _size(*requested), NEW_USER_SHARE):
        return requested, ""
    listed = [token for token in listed if token.name not in TOKENS]
    by_hash, owners = {token.sha256: token for token in listed}, {*map(owner_of, listed)}

    def rank(token: TokenSpec) -> int:
        return token.allow != by_hash[token.sha256].allow if token.sha256 in by_hash else 2

    kept: dict[TokenSpec, TokenSpec] = {}
    size = 0
    for token in sorted(requested, key=rank):
        for entry, share in _candidates(token, by_hash.get(token.sha256), owners):
            if CAPACITY.holds(len(kept) + 1, total := size + _size(entry), share):
                kept[token], size = entry, total
                break
    return [kept[token] for token in requested if token in kept], (
        f"the cluster's token list is limited to {CAPACITY.tokens} tokens and "
        f"{CAPACITY.size // KIB} KiB: use fewer tokens or prefixes"
    )


class DeclaredTokens:
    """The tokens of a cluster's DSSUsers, which their task passes to the cluster's task.

    Args:
        stored: the entries in the nodes' list. They stay until that task declares others.
        on_change: requests a reconcile of the cluster.
    """

    def __init__(self, stored: list[TokenSpec], on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self.declared = [token for token in stored if token.name.startswith(USER_PREFIX)]
        self.listed: dict[str, TokenSpec] = {}
        """The entries that the nodes' Secret had in the last reconcile, by hash."""
        self.listed_since: dict[str, float] = {}
        """When a reconcile first found each of those entries."""
        self.omitted: dict[str, str] = {}
        """Why the nodes cannot get a declared token, by hash."""
        self.inherited: list[TokenSpec] = []
        """The declared tokens that a previous cluster issued, until this one has been ready."""

    def declare(self, tokens: list[TokenSpec]) -> None:
        tokens = sorted(tokens, key=lambda token: token.name)
        if tokens != self.declared:
            self.declared = tokens
            self._on_change()


class UserTokens:
    """Tracks the API tokens that one cluster has besides its current generated ones."""

    def __init__(self, kube: Kube, nodes: NodeClient, on_change: Callable[[], None]) -> None:
        self._kube = kube
        self._nodes = nodes
        self._on_change = on_change
        self.users: DeclaredTokens | None = None
        """None before the first reconcile, and after another operator may have changed the list."""
        self._accepted: set[str] = set()
        """The hashes of the tokens that every node is known to accept."""

    @property
    def had_any(self) -> bool:
        """True if the nodes' list had such tokens before the last reconcile."""
        listed = self.users.listed.values() if self.users else ()
        return any(token.name not in TOKENS for token in listed)

    def load(self, context: ReconcileContext) -> DeclaredTokens:
        """Return the DSSUsers' tokens, updated with the list that the nodes have now."""
        listed = _listed_tokens(context)
        users = self.users = self.users or DeclaredTokens(listed, self._on_change)
        users.listed = {token.sha256: token for token in listed}
        users.listed_since = {h: users.listed_since.get(h, context.now) for h in users.listed}
        if context.ever_ready:
            users.inherited = []
        return users

    async def reconcile(
        self, context: ReconcileContext, rotation: TokenRotation
    ) -> list[TokenSpec]:
        """Return the additional API tokens that the nodes must accept.

        The list includes tokens that were removed less than `spec.auth.overlapSeconds` ago. May
        raise ApiError.
        """
        users = self.load(context)
        if not context.spec.auth.enabled:
            return []
        listed = list(users.listed.values())
        in_use = list(({t.sha256: t for t in users.inherited} | users.listed).values())
        present = await self._read(context)
        own = list(present.values())
        requested = [
            *own,
            *rotation.pending,
            *_retiring(context, listed, own, rotation),
            *users.declared,
        ]
        tokens, problem = _fit(requested, in_use)
        dropped = {*requested} - {*tokens}
        users.omitted = {token.sha256: problem for token in dropped}
        if count := len(dropped.intersection([*own, *rotation.pending])):
            message = f"the last {count} tokens are ignored, because {problem}"
            context.findings.degraded.append(("TokensUnusable", message))
        usable = {
            value: token
            for value, token in present.items()
            if token not in dropped and (not token.until or token.until.timestamp() > context.now)
        }
        await self._confirm(context, usable)
        return tokens

    async def _read(self, context: ReconcileContext) -> dict[str, TokenSpec]:
        """Read the API tokens from the user's Secrets, keyed by the token's text.

        A token that appears twice keeps the role and scope of its first appearance.
        """
        tokens: dict[str, TokenSpec] = {}
        problems = []
        for source in context.spec.auth.token_secrets:
            try:
                allow, until = _restrictions(source)
            except Invalid as error:
                problems.append(f"the tokens of Secret {source.name} are ignored: {error.message}")
                continue
            secret = await self._kube.get(SECRETS, context.ref.namespace, source.name)
            if secret is None:
                problems.append(f"Secret {source.name} of spec.auth.tokenSecrets does not exist")
                continue
            values = decoded_secret(secret)
            for key in sorted(secret.get("data") or {}):
                place = f"{key} of Secret {source.name}"
                try:
                    value = require_single_line(values.get(key, ""), place)
                except Invalid as error:
                    problems.append(error.message)
                    continue
                if len(value) not in TOKEN_CHARS:
                    problems.append(
                        f"{place}: expected text of {TOKEN_CHARS[0]} to {TOKEN_CHARS[-1]} "
                        "characters"
                    )
                elif len(tokens) == SECRET_TOKENS_MAX:
                    problems.append(
                        f"{place} is ignored: expected at most {SECRET_TOKENS_MAX} tokens"
                    )
                else:
                    digest = sha256_of(value)
                    name = f"own.{source.name}.{key}"[:50] + f".{digest[:12]}"
                    tokens.setdefault(value, TokenSpec(name, digest, source.role, allow, until))
        context.findings.degraded += [("TokensUnusable", problem) for problem in problems]
        return tokens

    async def _confirm(self, context: ReconcileContext, present: dict[str, TokenSpec]) -> None:
        """Check that every ready node accepts the newly added API tokens. If so, emit an Event."""
        self._accepted &= {token.sha256 for token in present.values()}
        new = {value: t for value, t in present.items() if t.sha256 not in self._accepted}
        addresses = context.addresses().values()
        if not new or not addresses:
            return
        for value in new:
            if not await all_accept(self._nodes, addresses, value):
                message = "some nodes do not accept the new tokens yet"
                context.findings.in_progress.append(("NewTokens", message))
                return
        self._accepted.update(token.sha256 for token in new.values())
        names = ", ".join(token.name.removeprefix("own.") for token in new.values())
        context.findings.events.append(Event("Normal", "TokensValid", f"all nodes accept {names}"))
