"""Decides which tokens the DSSUsers of one cluster have. The cluster's task stores the list.

The list is rebuilt from the existing DSSUsers, so a deletion revokes without a finalizer.

The exception is a rename. A deleted user's successor is a user of the same cluster with the same
Secret and another name. It inherits the tokens, and replaces them as in a rotation. A user that is
recreated under the same name inherits nothing, because that is a way to revoke a leaked token.
"""

from collections.abc import Collection
from contextlib import suppress
from http import HTTPStatus

import msgspec

from dss.base.redaction import repr_without
from dss.deploy.kube.secrets import sha256_of
from dss.deploy.resource_specs import DSSUserSpec
from dss.server.config.nodes import TokenSpec
from dss.server.config.scopes import Rule, rules_problem
from dss_operator.changes.tokens import owner_of
from dss_operator.changes.view import ClusterView
from dss_operator.clients.events import Event
from dss_operator.clients.kube import ApiError
from dss_operator.clients.node_client import all_accept
from dss_operator.cluster import Deps
from dss_operator.resources import workloads
from dss_operator.resources.common import (
    READY_REASONS,
    SUCCESSOR_WAIT_S,
    USERS,
    Item,
    NotReady,
    admission_problem,
    limit_of,
)
from dss_operator.resources.quotas import has_quota
from dss_operator.resources.user_entries import (
    NEXT,
    RETIRED_MAX,
    entries_for,
    id_of,
    inherited_entries,
    label,
    recorded_tag,
    retired_tokens,
    secret_key,
    stage_of,
    tag_of,
)
from dss_operator.resources.user_secret import SecretConflict, UserSecret
from dss_operator.state import Object, timestamp
from dss_operator.status.ready import State

_Entries = dict[str, list[TokenSpec]]
"""The entries of the token list, by user id."""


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
        self._neighbors: dict[str, list[Item]] = {}
        """The DSSUsers of all clusters that this reconcile has listed, by namespace."""
        self._entries: _Entries = {}
        """Each user's entries in the next token list."""
        self._owners: dict[str, str] = {}
        """The id of the user that has each token, by hash."""
        self._claimants: dict[str, Item] = {}
        """The user that has precedence for each Secret, by `secret_key`."""
        self._present: set[str] = set()
        """The ids of the users that existed in the previous reconcile."""
        self._deadlines: dict[str, float] = {}
        """Until when each user that has just been deleted waits for a successor, by id."""
        self._loaded: set[float] = set()
        """The `listed_since` of the tokens that the nodes have accepted in this reconcile."""
        self._nodes_lag = False
        """True once a node has refused a token in this reconcile, so that no more are probed."""

    @property
    def is_revocation_pending(self) -> bool:
        return bool(self._deadlines)

    def revoke(self, view: ClusterView, items: list[Item], unreadable: Collection[str]) -> None:
        """Hand over or drop deleted users' tokens. Enforce the namespaces' limits on the rest."""
        by_id = {id_of(item): item for item in items if not item.is_deleting}
        self._track_deletions(set(by_id))
        entries = _entries_by_user(view)
        claimants = _claimants(view, items, entries)
        tags = {tag_of(item) for item in by_id.values()}
        for deleted in sorted(entries.keys() - by_id.keys()):
            tokens = entries.pop(deleted)
            tag = recorded_tag(tokens)
            if tag in tags:  # the user was recreated under the same name
                continue
            if successor := claimants.get(secret_key(tag)):
                self._hand_over(view, successor, tokens, entries)
            elif deleted in self._deadlines or deleted.startswith(tuple(map(label, unreadable))):
                entries[deleted] = tokens
        for user_id in entries.keys() & by_id.keys():
            entries[user_id] = _within_limits(view, by_id[user_id], entries[user_id])
        view.tokens.declare([token for tokens in entries.values() for token in tokens])

    def _track_deletions(self, present: set[str]) -> None:
        now = self._deps.clock()
        self._deadlines = {user_id: at for user_id, at in self._deadlines.items() if now < at}
        self._deadlines |= dict.fromkeys(self._present - present, now + SUCCESSOR_WAIT_S)
        self._present = present

    def _hand_over(
        self, view: ClusterView, successor: Item, tokens: list[TokenSpec], entries: _Entries
    ) -> None:
        """Add `tokens` to the successor's entries, unless it has no rights or no overlap."""
        with suppress(NotReady):
            spec = successor.parse(DSSUserSpec)
            rights = _rights_of(view, successor, spec)
            if _overlap_s(view, spec):
                tokens = [*tokens, *entries.get(rights.name, ())]
                now = self._deps.wall()
                entries[rights.name] = inherited_entries(successor, rights, tokens, now)

    async def reconcile(self, view: ClusterView, items: list[Item], held: Collection[str]) -> None:
        """Reconcile `items`. In the namespaces `held`, a new user does not get its Secret yet."""
        self._view, self._pods, self._nodes_lag = view, {}, False
        self._users = {item.uid: self._users.get(item.uid) or _User() for item in items}
        self._neighbors, self._loaded = {}, set()
        self._entries = _entries_by_user(view)
        self._owners = {token.sha256: owner_of(token) for token in view.tokens.declared}
        self._claimants = _claimants(view, items, self._entries)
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
            for previous in self._entries.get(id_of(item), [])[:1]:
                with suppress(NotReady):
                    rights = msgspec.structs.replace(previous, name=id_of(item))
                    await self._advance(item, spec, rights, is_held=is_held)
            raise
        await self._advance(item, spec, rights, is_held=is_held)

    async def _advance(
        self, item: Item, spec: DSSUserSpec, rights: TokenSpec, *, is_held: bool
    ) -> None:
        """Move a user's tokens to their next stages, and update its Secret and its pods."""
        view, user = self._view, self._users[item.uid]
        overlap_s = _overlap_s(view, spec)
        secret = await self._read_secret(item)
        retired = self._retired(item, secret.token) if overlap_s else {}
        is_due = not secret.token or (secret.is_rotation_due and len(retired) < RETIRED_MAX)
        user.next_token = (user.next_token or self._deps.new_secret()) if is_due else ""
        # Without an overlap, the token may have leaked, so its revocation waits for nothing.
        token = "" if is_due and not overlap_s else secret.token
        self._entries[rights.name] = entries_for(item, rights, retired, token, user.next_token)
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
            user.next_token, retired = "", self._retired(item, token)
            item.status["tokenIssuedAt"] = timestamp(self._deps.wall())
            self._entries[rights.name] = entries_for(item, rights, retired, token)
        item.status["secretName"] = secret.name
        pods = await self._update_pods(item, spec, secret.live, is_final=secret.live is before)
        if not (pods and overlap_s):
            retired = {h: at for h, at in retired.items() if self._deps.wall() < at + overlap_s}
        self._entries[rights.name] = entries_for(item, rights, retired, token, user.next_token)
        item.state = self._state(secret, user, pods, [at + overlap_s for at in retired.values()])

    async def _read_secret(self, item: Item) -> UserSecret:
        """Return a user's Secret. Raise SecretConflict if the user may not write it."""
        secret, user_id = UserSecret(self._deps.kube, self._view, item), id_of(item)
        try:
            await secret.read()
            if not secret.is_own:
                claimant = self._claimants[secret_key(tag_of(item))]
                secret.require_vacant(await self._list_neighbors(item.namespace), claimant)
        except SecretConflict:
            # Without a Secret to put their replacement in, inherited tokens would never expire.
            if not item.status.get("secretName"):
                self._entries.pop(user_id, None)
            raise
        # The nodes reject a list that has the same token twice.
        if secret.token and self._owners.setdefault(sha256_of(secret.token), user_id) != user_id:
            secret.token = ""
        return secret

    async def _list_neighbors(self, namespace: str) -> list[Item]:
        if namespace not in self._neighbors:
            found = await self._deps.kube.list(USERS, namespace)
            self._neighbors[namespace] = [Item(self._deps, USERS, obj) for obj in found]
        return self._neighbors[namespace]

    def _retired(self, item: Item, current: str) -> dict[str, int]:
        return retired_tokens(self._entries.get(id_of(item), ()), current, self._deps.wall())

    async def _is_accepted(self, rights: TokenSpec, token: str, *, known: bool = False) -> bool:
        """Return True if the nodes' list has a token with these rights, and they have loaded it."""
        view = self._view
        listed = view.tokens.listed.get(sha256_of(token))
        if listed is None or _permissions(listed) != _permissions(rights):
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


async def admit_existing_users(deps: Deps, view: ClusterView) -> None:
    """Declare the tokens in the DSSUsers' Secrets to a cluster that has never been ready.

    The DSSUsers outlive a cluster that is restored or recreated. May raise ApiError.
    """
    items, unreadable = await _list_admitted(deps, view)
    Users(deps).revoke(view, items, unreadable)
    entries = _entries_by_user(view)
    known = {token.sha256 for token in view.tokens.declared}
    for item in items:
        if item.is_deleting or entries.get(id_of(item)):
            continue
        with suppress(NotReady):  # the user's status reports the problem once the cluster is ready
            spec = item.parse(DSSUserSpec)
            rights = _rights_of(view, item, spec)
            secret = UserSecret(deps.kube, view, item)
            await secret.read()
            is_revoked = secret.is_rotation_due and not _overlap_s(view, spec)
            if secret.token and not is_revoked and sha256_of(secret.token) not in known:
                known.add(sha256_of(secret.token))
                entries[rights.name] = entries_for(item, rights, {}, secret.token)
    view.tokens.inherited = [token for tokens in entries.values() for token in tokens]
    view.tokens.declare(view.tokens.inherited)


async def _list_admitted(deps: Deps, view: ClusterView) -> tuple[list[Item], set[str]]:
    """Return the cluster's DSSUsers, and the admitted namespaces that could not be listed."""
    admitted = {view.ref.namespace, *(each.name for each in view.auth.namespaces)}
    watched = deps.settings.watch_namespaces
    items: list[Item] = []
    unreadable: set[str] = set()
    for namespace in sorted(admitted.intersection(watched) if watched else admitted):
        try:
            items += [Item(deps, USERS, obj) for obj in await deps.kube.list(USERS, namespace)]
        except ApiError as error:
            if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                raise
            unreadable.add(namespace)
    cluster = (view.ref.namespace, view.ref.name)
    return [item for item in items if item.cluster == cluster], unreadable


def _entries_by_user(view: ClusterView) -> _Entries:
    entries: _Entries = {}
    for token in view.tokens.declared:
        entries.setdefault(owner_of(token), []).append(token)
    return entries


def _claimants(view: ClusterView, items: list[Item], entries: _Entries) -> dict[str, Item]:
    """Return the user that gets each Secret if it is missing or has no owner, by `secret_key`.

    A Secret stays with its user. Otherwise, it goes to the oldest valid user, and then by name.
    """

    def rank(item: Item) -> tuple[bool, bool, bool, str, str]:
        has_tokens = any(stage_of(token) != NEXT for token in entries.get(id_of(item), ()))
        had_secret = bool(item.status.get("secretName"))
        created = item.meta["creationTimestamp"]
        return not has_tokens, not had_secret, not _is_valid(view, item), created, item.name

    claimants: dict[str, Item] = {}
    for item in items:
        if not item.is_deleting:
            key = secret_key(tag_of(item))
            claimants[key] = min(claimants[key], item, key=rank) if key in claimants else item
    return claimants


def _is_valid(view: ClusterView, item: Item) -> bool:
    try:
        _rights_of(view, item, item.parse(DSSUserSpec))
    except NotReady:
        return False
    return True


def _within_limits(view: ClusterView, item: Item, tokens: list[TokenSpec]) -> list[TokenSpec]:
    """Narrow or drop the tokens that exceed the limits of their user's namespace."""
    kept = []
    for token in tokens:
        if not _rights_problem(view, item.namespace, token):
            kept.append(token)
        else:
            with suppress(NotReady):
                rights = _rights_of(view, item, item.parse(DSSUserSpec))
                kept.append(msgspec.structs.replace(rights, name=token.name, sha256=token.sha256))
    return kept


def _overlap_s(view: ClusterView, spec: DSSUserSpec) -> int:
    overlap_s = spec.rotation.overlap_seconds
    return view.auth.overlap_seconds if overlap_s is None else overlap_s


def _rights_of(view: ClusterView, item: Item, spec: DSSUserSpec) -> TokenSpec:
    """Return a user's id, role and scope, as an entry without a hash. May raise NotReady."""
    allow = None
    if spec.allow is not None:
        allow = tuple(Rule(tuple(rule.actions), tuple(rule.prefixes)) for rule in spec.allow)
    elif limit := limit_of(view, item.namespace):
        allow = (Rule(("*",), tuple(limit.prefixes)),)
    is_limited = has_quota(view, item.namespace)
    rights = TokenSpec(id_of(item), "", spec.role, allow, declared_queues_only=is_limited)
    if denial := _rights_problem(view, item.namespace, rights):
        raise NotReady("Forbidden", denial)
    if allow is not None and (problem := rules_problem(allow)):
        source = "the cluster's spec.auth.namespaces" if spec.allow is None else "spec.allow"
        raise NotReady("Refused", f"{source}: {problem}")
    if not view.auth.enabled:
        raise NotReady("Refused", "the DSSCluster checks no tokens: set its spec.auth.enabled")
    return rights


def _permissions(token: TokenSpec) -> object:
    return token.role, token.allow, token.declared_queues_only


def _rights_problem(view: ClusterView, namespace: str, token: TokenSpec) -> str:
    prefixes = (prefix for rule in token.allow or () for prefix in rule.prefixes)
    return admission_problem(view, namespace, token.role, prefixes)
