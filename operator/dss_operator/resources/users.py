"""Decides which tokens the DSSUsers of one cluster have. The cluster's task stores the list.

A token passes through three stages, which the last part of its name in the nodes' list records:

| Stage | Ends when |
|---|---|
| `next` | Every ready node accepts it. It is only in memory, so a restart discards it. |
| `live` | The user's Secret gets another token. |
| The time of its replacement | The overlap is over, and no pod has it in its environment. |

The list is rebuilt from the existing DSSUsers, so a deletion revokes without a finalizer.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final

import msgspec

from dss.base.redaction import repr_without
from dss.deploy.kube.secrets import sha256_of
from dss.deploy.resource_specs import DSSUserSpec
from dss.server.config.nodes import TokenSpec
from dss.server.config.scopes import Rule, rules_problem
from dss_operator.changes.tokens import USER_PREFIX, owner_of
from dss_operator.changes.view import ClusterView
from dss_operator.clients.events import Event
from dss_operator.clients.kube import ApiError
from dss_operator.clients.node_client import all_accept
from dss_operator.cluster import Deps
from dss_operator.resources import workloads
from dss_operator.resources.common import READY_REASONS, Item, NotReady, admission_problem, limit_of
from dss_operator.resources.user_secret import UserSecret
from dss_operator.state import Object, timestamp
from dss_operator.status.ready import State

RETIRED_MAX: Final = 3
"""How many replaced tokens of one user can be valid at once. A further rotation waits."""
_LABEL_CHARS: Final = 31
"""The readable part of a token's name. The other parts fill the rest of its 64 characters."""


class _User(msgspec.Struct):
    """What is kept about a DSSUser between reconciles. All of it may be lost."""

    next_token: str = ""
    settled: tuple[str, str] | None = None
    """The Secret's stamp when no pod was outdated, which saves listing the pods again."""
    restarted: dict[tuple[str, str], tuple[str, str]] = {}
    """The Secret's stamp for which each workload has been restarted."""

    def __repr__(self) -> str:
        return repr_without(self, "next_token")


class Users:
    """Reconciles the DSSUsers of one cluster."""

    _view: ClusterView

    def __init__(self, deps: Deps) -> None:
        self._deps = deps
        self._users: dict[str, _User] = {}
        self._pods: dict[str, list[Object]] = {}
        """The pods that this reconcile has listed, by namespace."""
        self._entries: dict[str, list[TokenSpec]] = {}
        """Each user's entries in the next token list."""
        self._loaded: set[float] = set()
        """The `listed_since` of the tokens that the nodes have accepted in this reconcile."""
        self._nodes_lag = False
        """True once a node has refused a token in this reconcile, so that no more are probed."""

    def revoke(self, view: ClusterView, items: list[Item], unreadable: Collection[str]) -> None:
        """Drop the tokens of deleted users. Narrow or drop those beyond a namespace's limits."""
        by_id, kept = {_id_of(item): item for item in items if not item.is_deleting}, []
        for token in view.tokens.declared:
            if (item := by_id.get(owner_of(token))) is None:
                if token.name.startswith(tuple(map(_label, unreadable))):
                    kept.append(token)
            elif not _rights_problem(view, item.namespace, token):
                kept.append(token)
            else:
                with suppress(NotReady):
                    rights = _rights_of(view, item, item.parse(DSSUserSpec))
                    kept.append(TokenSpec(token.name, token.sha256, rights.role, rights.allow))
        view.tokens.declare(kept)

    async def reconcile(self, view: ClusterView, items: list[Item], held: Collection[str]) -> None:
        """Reconcile `items`. In the namespaces `held`, a new user does not get its Secret yet."""
        self._view, self._pods, self._nodes_lag = view, {}, False
        self._users = {item.uid: self._users.get(item.uid) or _User() for item in items}
        self._entries, self._loaded = {}, set()
        for token in view.tokens.declared:
            self._entries.setdefault(owner_of(token), []).append(token)
        for item in items:
            if not item.is_deleting:
                async with item.reporting():
                    await self._reconcile_user(item, is_held=item.namespace in held)
        # All changes go into one list, because each new list is sent to every node.
        view.tokens.declare([token for entries in self._entries.values() for token in entries])

    async def _reconcile_user(self, item: Item, *, is_held: bool) -> None:
        spec = item.parse(DSSUserSpec)
        try:
            rights = _rights_of(self._view, item, spec)
        except NotReady:
            # The previous rights stay in effect, so their tokens must still rotate and expire.
            for previous in self._entries.get(_id_of(item), [])[:1]:
                with suppress(NotReady):
                    rights = msgspec.structs.replace(previous, name=_id_of(item))
                    await self._advance(item, spec, rights, is_held=is_held)
            raise
        await self._advance(item, spec, rights, is_held=is_held)

    async def _advance(
        self, item: Item, spec: DSSUserSpec, rights: TokenSpec, *, is_held: bool
    ) -> None:
        """Move a user's tokens to their next stages, and update its Secret and its pods."""
        view, user = self._view, self._users[item.uid]
        if (overlap_s := spec.rotation.overlap_seconds) is None:
            overlap_s = view.auth.overlap_seconds
        secret = UserSecret(self._deps.kube, view, item)
        await secret.read()
        retired = self._retired(rights, secret.token) if overlap_s else {}
        is_due = not secret.token or (secret.is_rotation_due and len(retired) < RETIRED_MAX)
        user.next_token = (user.next_token or self._deps.new_secret()) if is_due else ""
        # Without an overlap, the token may have leaked, so its revocation waits for nothing.
        token = "" if is_due and not overlap_s else secret.token
        self._declare(rights, token, user.next_token, retired)
        is_first = not (secret.live or retired)
        if is_first and is_held:
            raise NotReady("Waiting", "waiting for the new DSSQueues of this namespace")
        if is_due and await self._is_accepted(rights, user.next_token):
            token = user.next_token
        elif not await self._is_accepted(rights, token, known=item.state.reason in READY_REASONS):
            raise NotReady(*self._obstacle(token or user.next_token))
        is_replaced, before = token != secret.token, secret.live
        await secret.write(token, self._deps.wall(), is_first=is_first)
        if is_replaced:
            user.next_token, retired = "", self._retired(rights, token)
            item.status["tokenIssuedAt"] = timestamp(self._deps.wall())
            self._declare(rights, token, "", retired)
        item.status["secretName"] = secret.name
        pods = await self._update_pods(item, spec, secret.live, is_final=secret.live is before)
        if not (pods and overlap_s):
            retired = {h: at for h, at in retired.items() if self._deps.wall() < at + overlap_s}
        self._declare(rights, token, user.next_token, retired)
        item.state = self._state(secret, user, pods, [at + overlap_s for at in retired.values()])

    def _retired(self, rights: TokenSpec, current: str) -> dict[str, int]:
        """Return the time of replacement of each of a user's previous tokens, by hash."""
        retired = []
        for token in self._entries.get(rights.name, ()):
            stage = token.name.rpartition(".")[2]
            if stage != "next" and token.sha256 != sha256_of(current):
                # The overlap starts only once the Secret has another token.
                since = int(stage if stage.isdecimal() and current else self._deps.wall())
                retired.append((since, token.sha256))
        return {digest: since for since, digest in sorted(retired)[-RETIRED_MAX:]}

    def _declare(self, rights: TokenSpec, live: str, new: str, retired: dict[str, int]) -> None:
        """Replace a user's entries in the token list. All of them get the current rights."""
        stages = {digest: str(since) if live else "live" for digest, since in retired.items()}
        stages |= {sha256_of(t): stage for t, stage in ((new, "next"), (live, "live")) if t}
        self._entries[rights.name] = [
            TokenSpec(f"{rights.name}.{digest[:8]}.{stage}", digest, rights.role, rights.allow)
            for digest, stage in stages.items()
        ]

    async def _is_accepted(self, rights: TokenSpec, token: str, *, known: bool = False) -> bool:
        """Return True if the nodes' list has a token with these rights, and they have loaded it."""
        view = self._view
        listed = view.tokens.listed.get(sha256_of(token))
        if listed is None or (listed.role, listed.allow) != (rights.role, rights.allow):
            return False
        since = view.tokens.listed_since[listed.sha256]
        if known or since in self._loaded:  # one probe covers all tokens that were added together
            return True
        if self._nodes_lag or not await all_accept(view.nodes, view.addresses.values(), token):
            self._nodes_lag = True
            return False
        self._loaded.add(since)
        return True

    def _obstacle(self, token: str) -> State:
        if problem := self._view.tokens.omitted.get(sha256_of(token)):
            return State("Refused", problem)
        return State("Waiting", "waiting for the nodes to load the token")

    async def _update_pods(
        self, item: Item, spec: DSSUserSpec, secret: Object, *, is_final: bool
    ) -> list[str]:
        """Restart the workloads that have previous values of the Secret, and return their pods.

        Args:
            is_final: False if the Secret has just changed, so that the list of pods may be older.
        """
        kube, user, stamp = self._deps.kube, self._users[item.uid], workloads.stamp_of(secret)
        if user.settled == stamp:
            return []
        if item.namespace not in self._pods:
            self._pods[item.namespace] = await workloads.list_consumers(kube, item.namespace)
        pods = [pod for pod in self._pods[item.namespace] if workloads.is_outdated(pod, secret)]
        if is_final and not pods:
            user.settled, user.restarted = stamp, {}
        for workload in filter(None, (pod["workload"] for pod in pods)):
            if spec.rotation.restart_workloads and user.restarted.get(workload) != stamp:
                kind, name = workload
                event = Event("Normal", "Restarted", f"restarted {kind} {name} for the new Secret")
                try:
                    await workloads.restart(kube, kind, name, secret)
                except ApiError as error:
                    if error.transient:
                        raise
                    event = Event("Warning", "RestartFailed", f"restart {kind} {name}: {error}")
                user.restarted[workload] = stamp
                await item.emit(event)
        return [pod["name"] for pod in pods]

    def _state(self, secret: UserSecret, user: _User, pods: list[str], ends: list[int]) -> State:
        """Describe a user whose token works. `ends` has the end of each overlap."""
        if user.next_token:
            return State("Rotating", self._obstacle(user.next_token).message)
        then = ". The next rotation waits for that" if secret.is_rotation_due else ""
        if ends and self._deps.wall() < max(ends):
            end = timestamp(max(ends))
            return State("Rotating", f"the previous token is revoked after {end}{then}")
        if pods:
            names = ", ".join(pods[:5]) + (f" and {len(pods) - 5} more" if pods[5:] else "")
            message = f"pods that predate the Secret's values must be replaced: {names}"
            note = ". The previous token stays valid until then" if ends else ""
            return State("PodsOutdated", message + note + then)
        return State("AsDeclared", f"the nodes accept the token in the Secret {secret.name}")


def _label(namespace: str, name: str = "") -> str:
    return f"{USER_PREFIX}{namespace}.{name}"[:_LABEL_CHARS]


def _id_of(item: Item) -> str:
    """Return the start of the names of a user's tokens. A recreated user gets another one."""
    return f"{_label(item.namespace, item.name)}.{sha256_of(item.uid)[:12]}"


def _rights_of(view: ClusterView, item: Item, spec: DSSUserSpec) -> TokenSpec:
    """Return a user's id, role and scope, as an entry without a hash. May raise NotReady."""
    allow = None
    if spec.allow is not None:
        allow = tuple(Rule(tuple(rule.actions), tuple(rule.prefixes)) for rule in spec.allow)
    elif limit := limit_of(view, item.namespace):
        allow = (Rule(("*",), tuple(limit.prefixes)),)
    rights = TokenSpec(_id_of(item), "", spec.role, allow)
    if denial := _rights_problem(view, item.namespace, rights):
        raise NotReady("Forbidden", denial)
    if allow is not None and (problem := rules_problem(allow)):
        source = "the cluster's spec.auth.namespaces" if spec.allow is None else "spec.allow"
        raise NotReady("Refused", f"{source}: {problem}")
    if not view.auth.enabled:
        raise NotReady("Refused", "the DSSCluster checks no tokens: set its spec.auth.enabled")
    return rights


def _rights_problem(view: ClusterView, namespace: str, token: TokenSpec) -> str:
    prefixes = (prefix for rule in token.allow or () for prefix in rule.prefixes)
    return admission_problem(view, namespace, token.role, prefixes)
