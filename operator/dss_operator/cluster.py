"""The reconcile loop: one asyncio task per DSSCluster.

The task alternates between two activities:

* A *reconcile* reads the resource and the observed state, renders the desired state, plans and
  applies the difference, restarts outdated pods, and writes the status. It runs after a watch
  event, and at least once per resync interval.
* A *sample* polls the nodes' Raft status, runs election remediation, and updates the status.

The task survives every error, because each reconcile starts again from the observed state. It ends
when the resource is deleted. This module only connects the stages: the rules are in plan.py,
status.py and `dss.remediation`.
"""

from __future__ import annotations

import asyncio
import logging
import random
import zlib
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.remediation import Record
from dss.topology.kube import ClusterRef, render_secrets, secret_names
from dss.topology.nodes import TokenSpec
from dss.topology.variables import TEST_MODES
from dss_operator.apply import Applier, Outcome
from dss_operator.changes.healing import Healer
from dss_operator.changes.look import Found, Look
from dss_operator.changes.restore import check_restore
from dss_operator.changes.steps import hurry_files, next_stages, render_stages
from dss_operator.changes.tokens import OwnTokens
from dss_operator.claims import growing, plan_growth
from dss_operator.events import Event, Recorder
from dss_operator.foreign import Ownership
from dss_operator.founding import Stage, members_now
from dss_operator.kube import ApiError, Kube, NotHolder
from dss_operator.lease import Leadership
from dss_operator.members import pods_by_member, slim, volatile_members
from dss_operator.metrics import Metrics
from dss_operator.observe import Observer, read_resource
from dss_operator.plan import decoded_secret, mounted_secrets, plan, settle
from dss_operator.readmitter import Readmitter
from dss_operator.reasons import Reasons
from dss_operator.remedy import Remedy, Target, policy_of, sample_every_s
from dss_operator.reporter import Reporter
from dss_operator.roller import Roller, unavailable
from dss_operator.rollout import unseen
from dss_operator.rounds import Rounds
from dss_operator.sampling import Answered, Nodes
from dss_operator.settings import Settings
from dss_operator.state import (
    RESTARTED_AT,
    TEST_MODE,
    Object,
    Observed,
    Resource,
    owner_uid,
)
from dss_operator.status import Facts, compute, ever_ready, transitions
from dss_operator.told import events_of

log = logging.getLogger(__name__)

DEBOUNCE_S: Final = 0.3
"""How long to collect watch events before reconciling. A StatefulSet emits one per pod change."""
SPACING_S: Final = 2.0
"""The minimum time between two reconciles of a cluster, each of which makes about 17 API reads."""
UNFINISHED_S: Final = 2.0
"""The delay before the next reconcile, if the last one changed something or left work pending."""
UNFINISHED_MAX_S: Final = 120.0
"""After the same work has been pending for this long, fall back to the resync interval."""
FAILED_FIRST_S: Final = 1.0
FAILED_MAX_S: Final = 30.0


class Deps(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies that all reconcilers in the process share."""

    kube: Kube
    observer: Observer
    nodes: Nodes
    leadership: Leadership
    metrics: Metrics
    settings: Settings
    gate: asyncio.Semaphore
    clock: Callable[[], float]
    """Returns monotonic time in seconds."""
    wall: Callable[[], float]
    """Returns Unix time in seconds."""
    new_secret: Callable[[], str]


class Cluster:
    """The reconcile loop of one DSSCluster, and the in-memory state that it keeps."""

    def __init__(self, deps: Deps, namespace: str, name: str) -> None:
        self._deps = deps
        self.namespace = namespace
        self.name = name
        self._key = (namespace, name)
        self._wake = asyncio.Event()
        self._uid = ""
        self.meaning: object = None
        """The metadata of the latest watch event, used to ignore events that change only the
        status.
        """
        self.failures = 0
        self.next_tick = 0.0
        self._ticked_at = float("-inf")
        self._next_sample = 0.0
        self._forget()

    def _forget(self) -> None:
        """Reset all per-resource state. Called whenever the resource's UID changes."""
        deps = self._deps
        self._applier = Applier(deps.kube, deps.clock)
        self._recorder = Recorder(deps.kube, deps.settings.pod_id, deps.clock)
        self._remedy = Remedy(
            deps.kube,
            deps.nodes,
            f"{self.namespace}/{self.name}",
            store=self._store,
            tell=self._tell,
            count=self._count,
        )
        self._secrets: dict[str, dict[str, str]] = {}
        self._made: dict[str, dict[str, str]] = {}
        """The Secret values rendered by the last reconcile, which may not have been stored yet."""
        self._resource: Resource | None = None
        self._observed: Observed | None = None
        self._outcome = Outcome()
        self._todo: tuple[str, ...] = ()
        self._todo_since = float("-inf")
        self._rounds = Rounds(deps.nodes, deps.clock)
        self._roller = Roller(deps.kube, deps.clock)
        self._readmitter = Readmitter(deps.nodes, self._tell)
        self._healer = Healer(deps.kube)
        self._own_tokens = OwnTokens(deps.kube, deps.nodes)
        self._changes = Found()
        self._reasons = Reasons(deps.kube, deps.nodes, deps.clock)
        self._reporter = Reporter(deps.kube, deps.clock)
        self._ownership = Ownership(deps.kube, deps.settings, deps.clock)
        self._claimed = False
        self._followed: tuple[Any, ...] = ()
        self._met = False
        self._observed_at = float("-inf")

    def wake(self) -> None:
        self._wake.set()

    # --- the loop ---

    async def run(self) -> None:
        """Reconcile and sample until the resource is deleted."""
        try:
            # A wake-up that arrives as the resource is found deleted may be for a recreated one.
            while await self._turn() or self._wake.is_set():
                pass
        finally:
            self._deps.metrics.forget(self.namespace, self.name)

    async def _turn(self) -> bool:
        await self._deps.leadership.wait()
        clock = self._deps.clock
        if await self._woken(min(self.next_tick, self._next_sample) - clock()):
            await asyncio.sleep(DEBOUNCE_S)
            self._wake.clear()
            if not self.failures:  # events must not shorten a backoff
                self.next_tick = min(self.next_tick, self._ticked_at + SPACING_S)
        if clock() >= self.next_tick:
            async with self._deps.gate:
                if not await self.tick():
                    return False
        if clock() >= self._next_sample:
            self._next_sample = clock() + self._sample_every_s()
            await self.sample()
        return True

    async def _woken(self, timeout_s: float) -> bool:
        if timeout_s <= 0:
            return self._wake.is_set()
        try:
            # Python 3.11's wait_for loses a cancellation that coincides with the wake.
            async with asyncio.timeout(timeout_s):
                await self._wake.wait()
        except TimeoutError:
            return False
        return True

    async def tick(self) -> bool:
        """Run one reconcile and schedule the next. Return False if the resource is deleted.

        Errors are logged and counted, not raised.
        """
        deps, began = self._deps, self._deps.clock()
        self._ticked_at = began
        result = "ok"
        try:
            alive = await self._reconcile()
        except NotHolder:
            alive, result = True, "not-holder"
        except ApiError as error:
            changed = error.status == HTTPStatus.CONFLICT
            alive, result = True, "changed" if changed else "api-error"
            log.log(logging.INFO if changed else logging.WARNING, "%s/%s: %s", *self._key, error)
        except Exception:
            alive, result = True, "defect"
            log.exception("%s/%s: a tick failed", self.namespace, self.name)
        self.failures = 0 if result == "ok" else self.failures + 1
        deps.metrics.ticks.labels(result).inc()
        deps.metrics.tick_seconds.observe(deps.clock() - began)
        self.next_tick = self._tick_after()
        return alive

    def _tick_after(self) -> float:
        """Return the time of the next reconcile, early enough for a rate-limited status write."""
        return min(self._look_after(), self._reporter.due)

    def _look_after(self) -> float:
        """Return the time of the next retry, follow-up reconcile or periodic resync."""
        now = self._deps.clock()
        if self.failures:
            wait_s = min(FAILED_FIRST_S * 2.0 ** (self.failures - 1), FAILED_MAX_S)
            return now + wait_s * random.uniform(0.75, 1.25)  # noqa: S311
        under_way = (text for _, text in self._changes.under_way)
        todo = (*self._outcome.todo, *self._readmitter.found, *under_way)
        if todo != self._todo:
            self._todo, self._todo_since = todo, now
        if (todo and now < self._todo_since + UNFINISHED_MAX_S) or self._roller.busy:
            return now + UNFINISHED_S
        # Clusters in one namespace resync together, so that they share LIST calls. Different
        # namespaces are staggered.
        every = self._deps.settings.tick_s
        phase = every * (zlib.crc32(self.namespace.encode()) % 997) / 997
        at = ((now - phase) // every + 1) * every + phase
        return max(min(at, self._reasons.due), now + SPACING_S)

    # --- reconciling ---

    async def _reconcile(self) -> bool:
        deps = self._deps
        resource = await read_resource(deps.kube, self.namespace, self.name)
        if resource is None:
            return False
        if resource.uid != self._uid:
            self._uid = resource.uid
            self._forget()
            self._remedy.load(resource.status)
        elif self._reporter.overwritten(resource):
            self._remedy.load(resource.status, keep=True)
        if await self._ownership.keeper(resource):
            self._resource, self._claimed = None, False
            self._secrets.clear()  # the other operator may replace the Secrets
            self._made.clear()
            return True
        self._resource = resource
        if resource.deleting:
            return True
        self._outcome.broken_off = True  # cleared when this reconcile completes
        self._resource = resource = await self._claim(resource)
        self._observed = observed = await deps.observer.observe(self.namespace, self.name)
        self._observed_at = deps.clock()
        self._remember_secrets(observed)
        if resource.spec is None:
            self._outcome = Outcome()
        else:
            await self._make_true(resource, observed)
        await self._reasons.look(self.namespace, observed)
        if not self._rounds.answers:  # after a restart, poll the members before reporting on them
            await self._ask(observed)
        await self._write_status()
        self._observed = slim(observed)
        return True

    @property
    def _me(self) -> str:
        return f"{self._deps.settings.pod_namespace}/{self._deps.leadership.name}"

    async def _claim(self, resource: Resource) -> Resource:
        """Record this operator as the cluster's owner in the status, before creating any object.

        Another operator may be reconciling the same resource right now. The status write is a
        compare-and-swap, so only one of them succeeds.
        """
        mine = self._me
        if not self._claimed and resource.status.get("operator") != mine:
            status = resource.status | {"operator": mine}
            resource = await self._reporter.write(resource, status, at_once=True) or resource
        self._claimed = True
        return resource

    async def _make_true(self, resource: Resource, observed: Observed) -> None:
        """Advance multi-step changes, apply the desired state, and restart outdated pods."""
        kube, look = self._deps.kube, self._look(resource, observed)
        found = look.found
        tokens = await self._own_tokens.look(look)
        stages = await next_stages(look, kube, self._deps.nodes)
        if look.served and not resource.paused and not found.members_changed:
            await self._healer.heal(look)
        await check_restore(look, self._deps.nodes, resource.created)
        self._changes = found
        await self._tell(found.events)
        try:
            rendered = self._render(look, stages, tokens)
        except ConfigProblem as problem:
            # The current member counts may be incompatible with the rest of a changed spec.
            self._resource = msgspec.structs.replace(resource, fault=str(problem))
            self._outcome = Outcome()
            return
        wanted = settle(rendered, observed, forming=not look.served)
        found.refused += wanted.unsupported
        found.under_way += [("Growing", each) for each in growing(rendered, observed)]
        actions = plan(wanted.objects, observed, resource.uid) + plan_growth(rendered, observed)
        if resource.paused:
            self._outcome = Outcome(left=len(actions))
            return
        self._outcome = outcome = Outcome(broken_off=True)
        await self._applier.carry_out(actions, self.namespace, resource.uid, outcome)
        outcome.broken_off = False
        done = outcome.done
        for action in done:
            self._deps.metrics.actions.labels(action.verb, action.kind).inc()
        # Secrets that pods mount but whose values are unknown were lost, and get new values.
        fresh = {("Secret", name) for name in mounted_secrets(observed) - self._secrets.keys()}
        created = {(a.kind, a.name) for a in done if a.verb == "create"}
        asked = (
            resource.generation,
            resource.annotations.get(RESTARTED_AT),
            resource.annotations.get(TEST_MODE),
        )
        changed, self._followed = asked != self._followed, asked
        new_tokens = any((a.verb, a.name) == ("apply", f"{self.name}-auth") for a in done)
        changed = changed or bool(found.under_way) or (new_tokens and bool(tokens))
        # this ConfigMap changes when a restore completes
        changed = changed or outcome.concerns("ConfigMap", f"{self.name}-restore")
        await self._tell(events_of(done, fresh & created, changed=changed))
        peers = ("ConfigMap", f"{self.name}-peers")
        lists = observed.owned.get(peers, {}).get("data")
        new_peers = any((a.kind, a.name) == peers and a.obj.get("data") != lists for a in done)
        if new_tokens or (changed and new_peers):
            await hurry_files(look, kube)
        elif not found.members_changed:
            await self._roll(look)

    def _look(self, resource: Resource, observed: Observed) -> Look:
        assert resource.spec is not None
        asked, wall = False, self._deps.wall()

        async def ask() -> Mapping[str, Answered]:
            nonlocal asked
            if not asked:
                await self._ask(observed, everybody=True)
            asked = True
            return self._rounds.answers

        ref = ClusterRef(
            name=self.name,
            namespace=self.namespace,
            uid=resource.uid,
            operator_namespace=self._deps.settings.pod_namespace,
            served=ever_ready(resource),
            test_mode=self._test_mode(resource)[0],
            restarted_at=resource.annotations.get(RESTARTED_AT, ""),
            unavailable=unavailable(
                self.name, members_now(resource.spec, observed), observed, wall
            ),
        )
        return Look(
            spec=resource.spec,
            ref=ref,
            observed=observed,
            status=resource.status,
            served=ever_ready(resource),
            ask=ask,
            token=self._token,
            now=wall,
            found=Found(),
        )

    async def _roll(self, look: Look) -> None:
        """Restart outdated pods, then replace members that lost their disks.

        A template changed by this reconcile is skipped, because the StatefulSet controller has not
        observed it yet.
        """
        observed, ask, now = look.observed, look.ask, look.now
        spec = members_now(look.spec, observed)
        owned = {
            key: obj for key, obj in observed.owned.items() if key[1] not in look.found.withdrawn
        }
        rolled = msgspec.structs.replace(observed, owned=owned)
        await self._tell(await self._roller.roll(self.name, self.namespace, spec, rolled, ask, now))
        # a pod evicted just now still looks ready in `observed`
        if not self._roller.found.restarts:
            in_transit = look.found.in_transit
            await self._readmitter.look(self.name, spec, observed, ask, look.token, now, in_transit)

    def _render(
        self, look: Look, stages: Mapping[str, Stage], tokens: list[TokenSpec]
    ) -> list[Object]:
        known = {
            name: self._made.get(name, {}) | self._secrets.get(name, {})
            for name in secret_names(self.name)
        }
        secrets = render_secrets(look.spec, look.ref, known, self._deps.new_secret, tokens)
        self._made = {obj["metadata"]["name"]: decoded_secret(obj) for obj in secrets}
        return [*secrets, *render_stages(look, stages)]

    def _test_mode(self, resource: Resource) -> tuple[str, str]:
        """Return the active test mode, and the reason if a requested mode was refused."""
        asked = resource.annotations.get(TEST_MODE, "")
        if not asked:
            return "", ""
        if not self._deps.settings.allow_test_mode:
            return "", "the operator runs without ALLOW_TEST_MODE=1"
        if asked not in TEST_MODES:
            return "", f"expected {' or '.join(TEST_MODES)}, found {asked[:40]!r}"
        return asked, ""

    def _remember_secrets(self, observed: Observed) -> None:
        """Cache the values of the cluster's Secrets for the lifetime of this process.

        A deleted or corrupted Secret is then restored with the same values, so the nodes can still
        authenticate to each other.
        """
        for name in secret_names(self.name):
            live = observed.owned.get(("Secret", name))
            if live is not None and owner_uid(live) in ("", self._uid):
                values = decoded_secret(live)
                self._secrets[name] = values | self._secrets.get(name, {})

    # --- sampling the nodes ---

    async def sample(self) -> None:
        """Poll the members, run election remediation, and write the status if it changed."""
        resource, observed = self._resource, self._observed
        if resource is None or observed is None or resource.deleting:
            return
        try:
            await self._ask(observed)
            if resource.spec is not None:
                busy = self._busy(resource, observed)
                policy = policy_of(resource.spec)
                await self._remedy.act(policy, busy, self._deps.wall(), self._target)
            await self._write_status()
        except NotHolder:
            return
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT:
                log.warning("%s/%s: %s", self.namespace, self.name, error)
            self.next_tick = self._deps.clock()  # the cached resource may be stale: reconcile now
        except Exception:
            log.exception("%s/%s: sampling failed", self.namespace, self.name)

    def _sample_every_s(self) -> float:
        spec = self._resource.spec if self._resource else None
        return sample_every_s(policy_of(spec), self._deps.settings.sample_s)

    async def _ask(self, observed: Observed, *, everybody: bool = False) -> None:
        locks = await self._rounds.ask(self.name, observed, self._token, everybody=everybody)
        self._met = self._met or any(answer.body is not None for answer in locks.values())
        if self._resource is not None and (self._met or ever_ready(self._resource)):
            now_ms = round(self._deps.clock() * 1_000)
            policy = policy_of(self._resource.spec)
            self._remedy.observe(locks, policy, now_ms, volatile_members(observed))
        stuck = any(found.state == "ElectionStuck" for found in self._remedy.diagnoses)
        self._deps.metrics.stuck.labels(self.namespace, self.name).set(stuck)

    @property
    def _token(self) -> str:
        return self._secrets.get(f"{self.name}-tokens", {}).get("operator", "")

    def _busy(self, resource: Resource, observed: Observed) -> str:
        """Return why remediation must not disrupt any member now, or "" if it may."""
        if resource.paused:
            return "spec.paused is true"
        age_s = self._deps.clock() - self._observed_at
        if age_s > 2 * self._deps.settings.tick_s:
            return "the API server has not told of the pods for a while"
        locks = f"{self.name}-lock"
        live = observed.owned.get(("StatefulSet", locks))
        restarted = any(pod.startswith(f"{locks}-") for pod in self._roller.coming(observed))
        changed = self._outcome.concerns("StatefulSet", locks) or live is None or unseen(live)
        if changed or restarted:
            return "the lock nodes are being rolled out"
        if any(member.startswith("lock-") for member in self._changes.in_transit):
            return "lock nodes come or go"
        ending = [
            member
            for member, pod in pods_by_member(observed).items()
            if member.startswith("lock-") and pod["metadata"].get("deletionTimestamp")
        ]
        return f"{', '.join(ending)} is ending" if ending else ""

    def _target(self, member: str) -> Target | None:
        answer = self._rounds.answers.get(member)
        pod = pods_by_member(self._observed).get(member) if self._observed else None
        address = ((pod or {}).get("status") or {}).get("podIP")
        if answer is None or not answer.pod_uid or not address:
            return None
        return Target(
            namespace=self.namespace,
            pod=answer.pod,
            pod_uid=answer.pod_uid,
            address=address,
            token=self._token,
        )

    # --- status and events ---

    async def _store(self, record: Record) -> None:
        """Persist the remediation record in the status immediately. A failure aborts the action."""
        await self._write_status(at_once=True)

    async def _write_status(self, *, at_once: bool = False) -> None:
        """Write the status if it changed, and emit an Event for each condition transition.

        Writes are rate-limited unless `immediate` is True.
        """
        resource = self._resource
        assert resource is not None
        status = self._compute(resource)
        metrics = self._deps.metrics
        metrics.ready.labels(self.namespace, self.name).set(_is_ready(status))
        if ever_ready(resource):
            lock_nodes = status["lock"]["replicas"]
            metrics.lock_nodes.labels(self.namespace, self.name).set(lock_nodes)
        kept = await self._reporter.write(resource, status, at_once=at_once)
        if kept is None:
            return
        self._resource = kept
        await self._recorder.tell(resource, transitions(resource.status, status))

    def _compute(self, resource: Resource) -> dict[str, Any]:
        assert self._observed is not None
        mode, refused = self._test_mode(resource)
        facts = Facts(
            resource=resource,
            observed=self._observed,
            answers=self._rounds.answers,
            diagnoses=self._remedy.diagnoses,
            record=self._remedy.record,
            policy=policy_of(resource.spec),
            outcome=self._outcome,
            failed_looks=self.failures,
            rollout=self._roller.found,
            lost_disks=self._readmitter.found,
            coming=self._roller.coming(self._observed),
            reasons=self._reasons.found,
            failing=self._reasons.failing,
            oom_killed=self._reasons.oom_killed,
            changes=self._changes,
            test_mode=mode,
            test_mode_refused=refused,
            record_fault=self._remedy.fault,
        )
        now = datetime.fromtimestamp(self._deps.wall(), UTC)
        status = compute(facts, now.strftime("%Y-%m-%dT%H:%M:%SZ"))
        return status | {"operator": self._me}

    async def _tell(self, events: list[Event]) -> None:
        if self._resource is not None and events:
            await self._recorder.tell(self._resource, events)

    def _count(self, action: str, reason: str) -> None:
        labels = (self.namespace, self.name, action, reason)
        self._deps.metrics.decisions.labels(*labels).inc()


def _is_ready(status: Mapping[str, Any]) -> bool:
    return any(c["type"] == "Ready" and c["status"] == "True" for c in status["conditions"])
