"""The reconcile loop: one asyncio task per DSSCluster.

The task alternates between two activities:

* A *reconcile* reads the DSSCluster and its live objects, renders the desired state, plans and
  applies the difference, restarts outdated pods, and writes the status. It runs after a watch
  event, and at least once per resync interval.
* A *sample* polls the nodes' Raft status, acts on stuck Raft elections, and updates the status.

The task survives every error, because each reconcile starts again from the observed state. It ends
when the DSSCluster is deleted. This module only connects the steps: the rules are in plan/,
changes/, status/ and `dss.remediation`.
"""

import asyncio
import logging
import random
import zlib
from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final

import msgspec

from dss.base.backoff import Backoff
from dss.base.errors import ConfigProblem
from dss.base.tasks import supervised
from dss.deploy.kube import ClusterRef
from dss.deploy.kube.pods import omitted_defaults
from dss.deploy.kube.restore import predates_session_token, restore_containers
from dss.deploy.kube.secrets import with_reclaim_policy
from dss.deploy.kube.spec_warnings import spec_warnings
from dss.remediation import Record
from dss.server.config.variables import TEST_MODES
from dss_operator.changes.context import Findings, ReconcileContext
from dss_operator.changes.healing import Healer
from dss_operator.changes.monitoring import prometheus_predates_token
from dss_operator.changes.mover import Mover
from dss_operator.changes.redis import RedisStep, current_stage, switch_over
from dss_operator.changes.remediator import Remediator, policy_of, sample_interval_s
from dss_operator.changes.replacer import MemberReplacer
from dss_operator.changes.restore import check_restore
from dss_operator.changes.roller import PodRoller, max_unavailable
from dss_operator.changes.sampler import Sampler, lock_disruption
from dss_operator.changes.secret_cache import SecretCache
from dss_operator.changes.stages import next_stages, refresh_mounted_files, render_stages
from dss_operator.changes.support import unsupported_reason
from dss_operator.changes.tls import reconcile_tls, trust_of
from dss_operator.changes.tls_default import plaintext_warnings, plan_tls_records, with_tls_setting
from dss_operator.changes.token_rotation import TokenRotation
from dss_operator.changes.tokens import UserTokens
from dss_operator.changes.view import ClusterView, current_view, view_of
from dss_operator.clients.events import Event, EventRecorder
from dss_operator.clients.kube import CLUSTERS, ApiError, Kube, LeaseNotHeld
from dss_operator.clients.lease import Leadership
from dss_operator.clients.node_client import MemberStatus, NodeClient
from dss_operator.metrics import Metrics
from dss_operator.observe.machine_tracker import MachineTracker
from dss_operator.observe.members import trimmed
from dss_operator.observe.observe import Observer, read_resource
from dss_operator.observe.ownership import Ownership
from dss_operator.observe.pod_problems import PodProblems
from dss_operator.observe.redis_pair import SECOND
from dss_operator.plan.apply import Applier, Outcome
from dss_operator.plan.last_applied import with_current_members
from dss_operator.plan.node_image import node_image, plan_image_records
from dss_operator.plan.plan import desired_state, plan
from dss_operator.plan.pvcs import describe_expansions, plan_expansions
from dss_operator.settings import Settings
from dss_operator.state import (
    RESTARTED_AT,
    ROTATE_CA,
    ROTATE_CLUSTER_SECRET,
    TEST_MODE,
    Observed,
    Resource,
    ever_ready,
    timestamp,
)
from dss_operator.status import StatusInputs, compute, transitions
from dss_operator.status.action_events import ActionReporter
from dss_operator.status.gauges import set_gauges
from dss_operator.status.writer import StatusWriter

log = logging.getLogger(__name__)

DEBOUNCE_S: Final = 0.3
"""How long to collect watch events before reconciling. A StatefulSet emits one per pod change."""
RECONCILE_INTERVAL_MIN_S: Final = 2.0
"""The minimum time between two reconciles of a cluster, each of which makes about 17 API reads."""
FOLLOW_UP_S: Final = 2.0
"""The delay before the next reconcile, if the last one changed something or left work pending."""
FOLLOW_UP_MAX_S: Final = 120.0
"""How long the operator keeps reconciling every `FOLLOW_UP_S` while the same work is pending.

After that, it reconciles only at the slower periodic resync interval.
"""
BACKOFF: Final = Backoff(2.0, 30.0)
"""The delay after each consecutive failed reconcile."""


class Deps(msgspec.Struct, frozen=True, kw_only=True):
    """The dependencies that all reconcilers in the process share."""

    kube: Kube
    observer: Observer
    nodes: NodeClient
    leadership: Leadership
    metrics: Metrics
    settings: Settings
    reconcile_slots: asyncio.Semaphore
    clock: Callable[[], float]
    """Returns monotonic time in seconds."""
    wall: Callable[[], float]
    """Returns Unix time in seconds."""
    new_secret: Callable[[], str]
    admit_users: Callable[[Deps, ClusterView], Awaitable[None]]
    """Declares the tokens that DSSUsers already have, for a cluster that has never been ready."""


class ClusterReconciler:
    """The reconcile loop of one DSSCluster, and the in-memory state that it keeps."""

    def __init__(self, deps: Deps, namespace: str, name: str) -> None:
        self._deps = deps
        self.namespace = namespace
        self.name = name
        self._key = (namespace, name)
        self._wake = asyncio.Event()
        self._uid = ""
        self.fingerprint: object = None
        """The DSSCluster's metadata in the latest watch event.

        An event with the same metadata changed only the status, and is ignored.
        """
        self.failures = 0
        self.deleted = False
        """True if the latest watch event reported the DSSCluster's deletion."""
        self._requested_at = 0.0
        self._not_before = float("-inf")
        """The end of the minimum interval, or of the backoff after a failure."""
        self._next_sample = 0.0
        self._reset()

    def _reset(self) -> None:
        """Reset all per-resource state. Called whenever the resource's UID changes."""
        deps = self._deps
        self._nodes = deps.nodes.for_cluster()
        self._applier = Applier(deps.kube, deps.clock)
        self._recorder = EventRecorder(deps.kube, deps.settings.pod_id, deps.clock)
        self._remediator = Remediator(
            deps.kube,
            self._nodes,
            f"{self.namespace}/{self.name}",
            store=self._store,
            emit=self._emit,
            count=self._count,
        )
        self._secrets = SecretCache(self.name, deps.new_secret)
        self._reporter = ActionReporter(self._secrets)
        self._resource: Resource | None = None
        self._observed: Observed | None = None
        self._outcome = Outcome()
        self._pending_work: tuple[str, ...] = ()
        self._pending_since = float("-inf")
        self._sampler = Sampler(
            self._nodes, self._remediator, self._secrets, deps.metrics, deps.clock
        )
        self._roller = PodRoller(deps.kube, deps.clock)
        self._replacer = MemberReplacer(self._nodes, self._emit)
        self._healer = Healer(deps.kube)
        self._mover = Mover(deps.kube, self._nodes)
        self._machines = MachineTracker(self.name)
        self._user_tokens = UserTokens(deps.kube, self._nodes, self.wake)
        self._rotation = TokenRotation(self._nodes, deps.new_secret)
        self.view: ClusterView | None = None
        """None while the cluster's queues and users cannot be changed."""
        self._unsupported = ""
        """Why the cluster is too old for this operator, or ""."""
        self._changes = Findings()
        self._pod_problems = PodProblems(deps.kube, self._nodes, deps.clock)
        self._status_writer = StatusWriter(deps.kube, deps.clock)
        self._ownership = Ownership(deps.kube, deps.settings, deps.clock)
        self._ownership_recorded = False
        self._observed_at = float("-inf")

    def wake(self) -> None:
        self._wake.set()

    @property
    def next_reconcile(self) -> float:
        """The `clock` time of the next reconcile.

        Watch events, samples and timers can only request a time. None of them can shorten the
        minimum interval or a backoff.
        """
        return max(self._requested_at, self._not_before)

    def _request_reconcile(self, at: float) -> None:
        self._requested_at = min(self._requested_at, at)

    # --- the loop ---

    @supervised
    async def run(self) -> None:
        """Reconcile the cluster and poll its nodes, until the DSSCluster is deleted."""
        try:
            # A wake-up that arrives as the resource is found deleted may be for a recreated one.
            while await self._run_once() or self._wake.is_set():
                pass
        finally:
            self._deps.metrics.forget(self.namespace, self.name)

    async def _run_once(self) -> bool:
        await self._deps.leadership.wait()
        clock = self._deps.clock
        if await self._wait_for_wake(min(self.next_reconcile, self._next_sample) - clock()):
            await asyncio.sleep(DEBOUNCE_S)
            self._wake.clear()
            self._request_reconcile(clock())
        if clock() >= self.next_reconcile:
            async with self._deps.reconcile_slots:
                if not await self.reconcile():
                    return False
        if clock() >= self._next_sample:
            self._next_sample = clock() + self._sample_interval_s()
            await self.sample()
        return True

    async def _wait_for_wake(self, timeout_s: float) -> bool:
        if timeout_s <= 0:
            return self._wake.is_set()
        try:
            async with asyncio.timeout(timeout_s):
                await self._wake.wait()
        except TimeoutError:
            return False
        return True

    async def reconcile(self) -> bool:
        """Run one reconcile and schedule the next. Return False if the resource is deleted.

        Errors are logged and counted, not raised.
        """
        deps, started = self._deps, self._deps.clock()
        self._not_before = started + RECONCILE_INTERVAL_MIN_S
        result = "ok"
        try:
            alive = await self._reconcile_resource()
        except LeaseNotHeld:
            alive, result = True, "not-holder"
        except ApiError as error:
            changed = error.status == HTTPStatus.CONFLICT
            alive, result = True, "changed" if changed else "api-error"
            log.log(logging.INFO if changed else logging.WARNING, "%s/%s: %s", *self._key, error)
        except Exception:
            alive, result = True, "defect"
            log.exception("%s/%s: reconcile failed", self.namespace, self.name)
        self.failures = 0 if result == "ok" else self.failures + 1
        deps.metrics.reconciles.labels(result).inc()
        deps.metrics.reconcile_seconds.observe(deps.clock() - started)
        if self.failures:
            backoff_s = BACKOFF.delay_s(self.failures - 1)
            self._requested_at = deps.clock() + backoff_s * random.uniform(0.75, 1.25)  # noqa: S311
            self._not_before = max(self._not_before, self._requested_at)
        else:
            self._requested_at = self._next_scheduled_at()
        return alive

    def _next_scheduled_at(self) -> float:
        """Return the time of the next follow-up, postponed status write or periodic resync."""
        now = self._deps.clock()
        # Clusters in one namespace resync together, so that they share LIST calls. Different
        # namespaces are staggered.
        every = self._deps.settings.resync_s
        phase = every * (zlib.crc32(self.namespace.encode()) % 997) / 997
        at = ((now - phase) // every + 1) * every + phase
        if self._resource is None:
            return at
        in_progress = (text for _, text in self._changes.in_progress)
        pending_work = (*self._outcome.pending_work, *self._replacer.messages, *in_progress)
        if pending_work != self._pending_work:
            self._pending_work, self._pending_since = pending_work, now
        if (pending_work and now < self._pending_since + FOLLOW_UP_MAX_S) or self._roller.busy:
            at = now + FOLLOW_UP_S
        return min(at, self._pod_problems.due, self._machines.due, self._status_writer.due)

    # --- reconciling ---

    async def _reconcile_resource(self) -> bool:
        deps = self._deps
        overrides = deps.settings.allow_pod_overrides
        resource = await read_resource(deps.kube, *self._key, allow_overrides=overrides)
        if resource is None:
            # A proxy, or an API server that does not serve the CRD yet, also responds with 404. A
            # LIST then fails too, whereas it succeeds after a real deletion.
            exists = not self.deleted and await deps.kube.list(
                CLUSTERS, self.namespace, name=self.name
            )
            self._release()
            return bool(exists)
        if resource.uid != self._uid:
            self._uid = resource.uid
            self._reset()
            self._remediator.load(resource.status)
        elif self._status_writer.overwritten(resource):
            self._remediator.load(resource.status, merge=True)
        if resource.deleting or await self._ownership.other_owner(resource):
            self._release()
            return True
        self._resource = resource
        self._outcome.interrupted = True  # cleared when this reconcile completes
        self._resource = resource = await self._record_ownership(resource)
        tls = resource.spec is not None and resource.spec.tls.enabled is not False
        self._observed = observed = await deps.observer.observe(self.namespace, self.name, tls=tls)
        self._observed_at = deps.clock()
        ref = ClusterRef(name=self.name, namespace=self.namespace, uid=resource.uid)
        self._nodes.use_trust(trust_of(observed, ref))
        self._secrets.remember(observed, resource.uid)
        if resource.spec_error:
            self._outcome, self.view = Outcome(), None
        else:
            await self._converge(resource, observed)
        await self._pod_problems.update(self.namespace, observed)
        if not self._sampler.statuses:  # after a restart, poll the members before reporting them
            await self._sampler.poll(self._resource, observed)
        await self._write_status()
        self._observed = trimmed(observed)
        return True

    def _release(self) -> None:
        """Stop polling and reporting on a cluster that is deleted, or is another operator's."""
        self._resource, self._observed, self._ownership_recorded = None, None, False
        self._secrets.clear()  # the other operator may replace the Secrets
        self.forget_users()
        self._deps.metrics.forget(self.namespace, self.name)

    def forget_users(self) -> None:
        """Discard the DSSUsers' tokens, because another operator may change them."""
        self.view = self._user_tokens.users = None

    @property
    def _operator_id(self) -> str:
        return f"{self._deps.settings.pod_namespace}/{self._deps.leadership.name}"

    async def _record_ownership(self, resource: Resource) -> Resource:
        """Record this operator as the cluster's owner in the status, before creating any object.

        Another operator may be reconciling the same resource right now. The status write is a
        compare-and-swap, so only one of them succeeds.
        """
        operator_id = self._operator_id
        if not self._ownership_recorded and resource.status.get("operator") != operator_id:
            status = resource.status | {"operator": operator_id}
            resource = await self._status_writer.write(resource, status, immediate=True) or resource
        self._ownership_recorded = True
        return resource

    async def _converge(self, resource: Resource, observed: Observed) -> None:
        """Advance upgrades and scaling, apply the desired state, and restart outdated pods."""
        kube, written = self._deps.kube, resource.spec
        assert written is not None
        try:
            spec = await with_tls_setting(kube, resource, observed)
        except ConfigProblem as problem:
            self._refuse_spec(resource, problem)
            return
        resource = msgspec.structs.replace(resource, spec=spec)
        context = self._new_context(resource, observed)
        self._unsupported = await unsupported_reason(context)
        if self._unsupported:
            self._refuse_spec(resource, ConfigProblem(self._unsupported))
            self.view = None
            return
        findings = context.findings
        findings.plaintext = plaintext_warnings(written, spec)
        if not context.ever_ready and spec.auth.enabled:
            # Running applications retry at once, so the nodes' first token list must admit them.
            users = self._user_tokens.load(context)
            await self._deps.admit_users(self._deps, current_view(context, self._nodes, users))
        await self._rotation.advance(context, resource.annotations, self._secrets.tokens)
        tokens = await self._user_tokens.reconcile(context, self._rotation)
        stages = await next_stages(context, kube, self._nodes)
        ca_request = resource.annotations.get(ROTATE_CA, "")
        tls = await reconcile_tls(context, kube, self._nodes, ca_request)
        redis = RedisStep(
            context, kube, self._nodes, resource.created,
            has_loaded_certificate=tls.redis_is_current,
        )  # fmt: skip
        ref = msgspec.structs.replace(tls.ref, redis_stage=await redis.next_stage())
        if ref.redis_stage != tls.ref.redis_stage:  # the observed Redis template is obsolete
            findings.withdrawn.add(f"{self.name}-redis")
        if {ref.redis_stage, tls.ref.redis_stage} & {"pairing", "shrinking"}:
            findings.in_transit.add(SECOND)
        context = msgspec.structs.replace(context, ref=ref)
        if context.ever_ready and not resource.paused and not findings.members_changed:
            await self._healer.heal(context)
            if not findings.members_changed:
                await self._mover.reconcile(context, lambda: self._new_context(resource, observed))
        await check_restore(context, self._nodes, resource.created)
        self._changes = findings
        self.view = view_of(context, self._nodes, self._user_tokens.users)
        await self._emit(findings.events)
        try:
            secrets = self._secrets.render(context, tokens, self._rotation.values)
            rendered = [*tls.objects, *secrets, *render_stages(context, stages)]
        except ConfigProblem as problem:
            # The current member counts may be incompatible with the rest of a changed spec.
            self._refuse_spec(resource, problem)
            return
        rendered = [with_reclaim_policy(context.spec, ref, obj) for obj in rendered]
        desired = desired_state(rendered, observed, forming=not context.ever_ready)
        findings.refused += desired.unsupported
        findings.in_progress += [
            ("Growing", each) for each in describe_expansions(rendered, observed)
        ]
        actions = plan(desired.objects, observed, resource.uid)
        actions += plan_expansions(rendered, observed) + plan_image_records(self.name, observed)
        actions += plan_tls_records(spec, observed)
        if resource.paused:
            self._outcome = Outcome(skipped=len(actions))
            return
        self._outcome = outcome = Outcome(interrupted=True)
        await self._applier.execute(actions, self.namespace, resource.uid, outcome)
        outcome.interrupted = False
        for action in outcome.done:
            self._deps.metrics.actions.labels(action.verb, action.kind).inc()
        has_tokens = bool(tokens) or self._user_tokens.had_any
        events, has_new_files = self._reporter.report(resource, context, outcome, has_tokens)
        await self._emit(events)
        if has_new_files:
            await refresh_mounted_files(context, kube)
        elif not findings.members_changed:
            await self._roll(context)

    def _refuse_spec(self, resource: Resource, problem: ConfigProblem) -> None:
        self._resource = msgspec.structs.replace(resource, spec_error=str(problem))
        self._outcome = Outcome()

    def _new_context(self, resource: Resource, observed: Observed) -> ReconcileContext:
        assert resource.spec is not None
        polled, wall = False, self._deps.wall()

        async def poll() -> Mapping[str, MemberStatus]:
            nonlocal polled
            if not polled:
                await self._sampler.poll(resource, observed, all_roles=True)
            polled = True
            return self._sampler.statuses

        live = (*observed.owned.values(), *observed.pods.values())
        restoring = restore_containers(live)
        image = node_image(resource, observed, self._deps.settings.node_image)
        ref = ClusterRef(
            name=self.name,
            namespace=self.namespace,
            uid=resource.uid,
            operator_namespace=self._deps.settings.pod_namespace,
            served=ever_ready(resource),
            test_mode=self._test_mode(resource)[0],
            restarted_at=resource.annotations.get(RESTARTED_AT, ""),
            secret_rotation=resource.annotations.get(ROTATE_CLUSTER_SECRET, ""),
            redis_stage=current_stage(resource, observed),
            restore_predates_token=predates_session_token(restoring),
            restore_in_use=bool(restoring),
            prometheus_predates_token=prometheus_predates_token(resource, observed, image),
            omitted_defaults=omitted_defaults(resource.spec, live),
            unavailable=max_unavailable(
                self.name, with_current_members(resource.spec, observed), observed, wall
            ),
        )
        return ReconcileContext(
            spec=msgspec.structs.replace(resource.spec, image=image),
            ref=ref,
            observed=observed,
            status=resource.status,
            ever_ready=ever_ready(resource),
            poll=poll,
            token=self._secrets.operator_token,
            now=wall,
            findings=Findings(warnings=spec_warnings(resource.spec, ref)),
        )

    async def _roll(self, context: ReconcileContext) -> None:
        """Restart outdated pods, then replace members that lost their disks.

        If this reconcile has just changed a pod template, those pods restart in a later reconcile.
        The StatefulSet controller must observe the new template first.
        """
        observed, poll, now = context.observed, context.poll, context.now
        spec = with_current_members(context.spec, observed)
        owned = {
            key: obj
            for key, obj in observed.owned.items()
            if key[1] not in context.findings.withdrawn
        }
        rolled = msgspec.structs.replace(observed, owned=owned)
        await self._emit(
            await self._roller.roll(self.name, self.namespace, spec, rolled, poll, now)
        )
        # On the way to one Redis, the first server must stay the primary.
        if (server := self._roller.rollout.promote) and context.spec.redis.replicas != 1:
            if problem := await switch_over(context, self._nodes, server):
                self._roller.add_wait(problem)
            else:
                await self._emit([Event("Normal", "SwitchedOver", f"{server} is now the primary")])
        # A pod that was evicted just now still appears ready in `observed`.
        if not self._roller.rollout.restarts:
            in_transit = context.findings.in_transit
            await self._replacer.reconcile(
                self.name, spec, observed, poll, context.token, now, in_transit
            )

    def _test_mode(self, resource: Resource) -> tuple[str, str]:
        """Read the `dss.io/test-mode` annotation, with which tests inject a fault into elections.

        Return (fault name, "") if the annotation is accepted, ("", reason) if it is refused, and
        ("", "") if it is not set.
        """
        requested = resource.annotations.get(TEST_MODE, "")
        if not requested:
            return "", ""
        if not self._deps.settings.allow_test_mode:
            return "", "the operator runs without ALLOW_TEST_MODE=1"
        if requested not in TEST_MODES:
            return "", f"expected {' or '.join(TEST_MODES)}, found {requested[:40]!r}"
        return requested, ""

    # --- sampling the nodes ---

    async def sample(self) -> None:
        """Poll the members, act on any stuck Raft election, and write the status if it changed."""
        resource, observed = self._resource, self._observed
        if resource is None or observed is None:
            return
        try:
            await self._sampler.poll(resource, observed)
            if resource.spec is not None:
                busy = self._busy_reason(resource, observed)
                await self._sampler.remediate(resource, observed, busy, self._deps.wall())
            await self._write_status()
            self._request_reconcile(self._machines.due)
        except LeaseNotHeld:
            return
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT:
                log.warning("%s/%s: %s", self.namespace, self.name, error)
            self._request_reconcile(self._deps.clock())  # the cached resource may be stale
        except Exception:
            log.exception("%s/%s: sampling failed", self.namespace, self.name)

    def _sample_interval_s(self) -> float:
        spec = self._resource.spec if self._resource else None
        return sample_interval_s(policy_of(spec), self._deps.settings.sample_s)

    def _busy_reason(self, resource: Resource, observed: Observed) -> str:
        """Return why the operator must not act on a stuck election now, or "" if it may."""
        if resource.paused:
            return "spec.paused is true"
        if self._unsupported:
            return self._unsupported
        age_s = self._deps.clock() - self._observed_at
        if age_s > 2 * self._deps.settings.resync_s:
            return "the observed state of the pods is stale"
        restarting = self._roller.restarting(observed)
        return lock_disruption(self.name, observed, restarting, self._outcome, self._changes)

    # --- status and events ---

    async def _store(self, record: Record) -> None:
        """Write the status now, to persist the operator's attempts to end stuck Raft elections.

        `Remediator` calls this before each attempt, and skips the attempt if the write fails.
        """
        await self._write_status(immediate=True)

    async def _write_status(self, *, immediate: bool = False) -> None:
        """Write the status if it changed, and emit an Event for each condition transition.

        Writes are rate-limited unless `immediate` is True.
        """
        resource = self._resource
        assert resource is not None
        inputs = self._status_inputs(resource)
        now = timestamp(self._deps.wall())
        status = compute(inputs, now) | {"operator": self._operator_id}
        set_gauges(self._deps.metrics, inputs, status)
        updated = await self._status_writer.write(resource, status, immediate=immediate)
        if updated is None:
            return
        self._resource = updated
        await self._recorder.emit(resource, transitions(resource.status, status))

    def _status_inputs(self, resource: Resource) -> StatusInputs:
        assert self._observed is not None
        self._machines.update(self._observed, self._observed_at, self._sampler.statuses)
        mode, refused = self._test_mode(resource)
        # A pod on an unresponsive machine never terminates, so its restart is not under way.
        stranded = {
            f"{resource.name}-{member}"
            for members in self._machines.unresponsive.values()
            for member in members
        }
        return StatusInputs(
            resource=resource,
            observed=self._observed,
            statuses=self._sampler.statuses,
            diagnoses=self._remediator.diagnoses,
            record=self._remediator.record,
            policy=policy_of(resource.spec),
            outcome=self._outcome,
            failed_reconciles=self.failures,
            rollout=self._roller.rollout,
            lost_disks=self._replacer.messages,
            restarting=self._roller.restarting(self._observed) - stranded,
            pod_problems=self._pod_problems.problems,
            failing=self._pod_problems.failing,
            starting=self._pod_problems.starting,
            broken=self._pod_problems.broken,
            changes=self._changes,
            placement=self._machines.placement,
            unresponsive=self._machines.unresponsive,
            test_mode=mode,
            test_mode_refused=refused,
            record_error=self._remediator.record_error,
        )

    async def _emit(self, events: list[Event]) -> None:
        if self._resource is not None and events:
            await self._recorder.emit(self._resource, events)

    def _count(self, action: str, reason: str) -> None:
        labels = (self.namespace, self.name, action, reason)
        self._deps.metrics.decisions.labels(*labels).inc()
