"""Decides which API tokens the nodes get, including those in `spec.auth.tokenSecrets`.

A token that is removed from its Secret stays valid for `spec.auth.overlapSeconds`. During that
period, the token's hash stays in the list of accepted tokens that the nodes mount. The operator
writes the time of removal into the name of that list entry, so it needs no other state.
"""

from __future__ import annotations

import asyncio
import json
import re
from datetime import datetime
from typing import Final

import msgspec

from dss.base.bearer import require_single_line
from dss.base.errors import Invalid
from dss.base.levels import VIEWER_LEVEL
from dss.base.limits import AUTH_TOKENS_MAX, KIB, SETTING_FILE_BYTES_MAX
from dss.config.nodes import TokenSpec
from dss.config.scopes import Rule, rules_problem
from dss.config.tokens import VIEWER, parse_time, parse_tokens
from dss.deploy.kube.secrets import TOKENS, sha256_of
from dss.deploy.model import ROLES
from dss.deploy.spec import TokenSecret
from dss_operator.changes.context import ReconcileContext, member_ids
from dss_operator.clients.events import Event
from dss_operator.clients.kube import SECRETS, Kube
from dss_operator.clients.node_client import NodeClient, NodeError
from dss_operator.observe.members import data_level
from dss_operator.plan.plan import decoded_secret

TOKEN_CHARS: Final = range(16, 1_025)
"""The allowed token lengths. Nodes store a fast hash, which protects only tokens that are too long
to guess, and a token must fit in an HTTP header.
"""
CAPACITY: Final = AUTH_TOKENS_MAX - len(TOKENS)
USER_TOKENS_MAX: Final = CAPACITY // 2
"""The most user-provided API tokens in a cluster.

It is half of what the nodes can hold, so that old and new tokens both fit during a full rotation.
"""
CAPACITY_BYTES: Final = SETTING_FILE_BYTES_MAX - KIB
"""The part of the token file that the generated tokens leave for the user-provided ones."""
_USER_TOKEN_NAME: Final = re.compile(r"own\.|gone-(\d+)\.")


async def supports_viewers(context: ReconcileContext, *, generated: bool) -> bool:
    """Return True if the nodes may be given tokens with the viewer role, a scope or an expiry.

    A node of an older release rejects a token list that has such a token, and then cannot start.
    So every node must support them, and the data must be at VIEWER_LEVEL. From then on, the
    operator refuses older images, so a node that is down later need not be polled.

    Args:
        generated: True if the cluster already has its generated viewer token.
    """
    if not context.spec.auth.enabled:
        return False
    if generated and context.status.get("featureLevel", 0) >= VIEWER_LEVEL:
        return True
    members = {member for role in ROLES for member in member_ids(role, context.spec.replicas(role))}
    if not members <= context.addresses().keys():
        return False
    statuses = await context.poll()
    levels = [(status.body or {}).get("feature_level", 0) for status in statuses.values()]
    if min([data_level(statuses), *levels]) < VIEWER_LEVEL:
        return False
    if not generated and not context.spec.paused:
        context.findings.in_progress.append(("NewTokens", "generating the viewer token"))
    return True


def _needs_new_nodes(token: TokenSpec) -> bool:
    return token.role == VIEWER or token.allow is not None or token.until is not None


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


def _fitting(tokens: list[TokenSpec]) -> list[TokenSpec]:
    """Return as many of the first tokens as fit into the token file."""
    size = 0
    for count, token in enumerate(tokens):
        size += len(json.dumps(msgspec.to_builtins(token))) + len(", ")
        if size > CAPACITY_BYTES:
            return tokens[:count]
    return tokens


class UserTokens:
    """Tracks the user-provided API tokens of one cluster."""

    def __init__(self, kube: Kube, nodes: NodeClient) -> None:
        self._kube = kube
        self._nodes = nodes
        self._accepted: set[str] = set()
        """The hashes of the tokens that every node is known to accept."""

    async def reconcile(self, context: ReconcileContext, *, viewers: bool) -> list[TokenSpec]:
        """Return the user-provided API tokens that the nodes must accept.

        The list includes tokens that were removed less than `spec.auth.overlapSeconds` ago. May
        raise ApiError.

        Args:
            viewers: False to withhold the tokens that have the viewer role, a scope or an expiry.
        """
        if not context.spec.auth.enabled:
            return []
        present = await self._read(context)
        if not viewers and any(map(_needs_new_nodes, present.values())):
            present = {value: each for value, each in present.items() if not _needs_new_nodes(each)}
            if context.ever_ready:
                problem = (
                    "the viewer tokens of spec.auth.tokenSecrets are ignored, as are those with "
                    "allow or until, until every node is ready and runs at feature level "
                    f"{VIEWER_LEVEL} or higher"
                )
                context.findings.degraded.append(("TokensUnusable", problem))
        live = context.observed.owned.get(("Secret", f"{context.ref.name}-auth"), {})
        listed = parse_tokens(decoded_secret(live).get("tokens.json", "[]"))[0]
        hashes = {token.sha256 for token in present.values()}
        retiring = []
        for token in listed:
            if (named := _USER_TOKEN_NAME.match(token.name)) and token.sha256 not in hashes:
                since = int(named[1] or context.now)
                if context.now < since + context.spec.auth.overlap_seconds:
                    name = f"gone-{since}.{token.sha256[:12]}"
                    retiring.append(msgspec.structs.replace(token, name=name))
        tokens = _fitting([*present.values(), *retiring][:CAPACITY])
        if (omitted := len(present) - len(tokens)) > 0:
            problem = (
                f"the last {omitted} tokens of spec.auth.tokenSecrets are ignored, because the "
                f"token list would exceed {CAPACITY_BYTES // KIB} KiB: use fewer prefixes"
            )
            context.findings.degraded.append(("TokensUnusable", problem))
        usable = {
            value: token
            for value, token in list(present.items())[: len(tokens)]
            if token.until is None or token.until.timestamp() > context.now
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
                elif len(tokens) == USER_TOKENS_MAX:
                    problems.append(
                        f"{place} is ignored: expected at most {USER_TOKENS_MAX} tokens"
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
        try:
            for value in new:
                await asyncio.gather(
                    *(self._nodes.get(at, "/v1/cluster", value) for at in addresses)
                )
        except NodeError:
            context.findings.in_progress.append(
                ("NewTokens", "some nodes do not accept the new tokens yet")
            )
            return
        self._accepted.update(token.sha256 for token in new.values())
        names = ", ".join(token.name.removeprefix("own.") for token in new.values())
        context.findings.events.append(Event("Normal", "TokensValid", f"all nodes accept {names}"))
