"""Moves the managed Redis between one server and a pair, without losing its data.

Each stage is recorded on the Redis StatefulSet (last_applied.py), and ends on observed state:

| Stage     | Servers | Their settings | Cache nodes' URL | Ends when                             |
|-----------|---------|----------------|------------------|---------------------------------------|
| single    | 1       | single         | single           | nodes and certificates support a pair |
| preparing | 1       | single         | pair             | every cache pod has the pair's URL    |
| pairing   | 2       | pair           | pair             | the standby is admitted               |
| paired    | 2       | pair           | pair             | redis-1 is the primary (to go back)   |
| shrinking | 1       | pair           | pair             | redis-2 and its PVC are gone          |
| reverting | 1       | single         | single           | every pod has restarted               |

A cache node with the single URL does not wait for the standby, so no such node may run while there
are two servers. rollout.py restarts the pods within each stage.
"""

from dss.deploy.kube.names import REDIS_SERVERS, RedisStage, service_host
from dss.deploy.kube.nodes import uses_pair_url
from dss.deploy.kube.redis import has_pair_settings
from dss.server.pki.validator import Purpose, name_problem
from dss_operator.changes.certificates import mounted_certificates
from dss_operator.changes.context import ReconcileContext
from dss_operator.clients.events import Event
from dss_operator.clients.kube import PVCS, Kube
from dss_operator.clients.node_client import NodeClient, NodeError, member_of
from dss_operator.observe.redis_pair import (
    FIRST,
    SECOND,
    newest_report,
    recorded_primary,
    redis_pods,
    serving_primary,
)
from dss_operator.observe.store_health import PROMOTE
from dss_operator.plan.last_applied import last_applied_of
from dss_operator.plan.pvcs import is_bound
from dss_operator.state import Object, Observed, Resource, ever_ready, unix


def current_stage(resource: Resource, observed: Observed) -> RedisStage:
    """Return the recorded stage, or else the stage in which the cluster starts."""
    spec = resource.spec
    if spec is None or not spec.redis.enabled:
        return "single"
    if recorded := last_applied_of(observed, f"{spec.name}-redis"):
        return recorded.redis_stage
    # Retained volumes override the spec: only the second one may have the newest writes.
    if _pvc(observed, spec.name, SECOND):
        return "paired"
    is_new = not ever_ready(resource) and not _pvc(observed, spec.name, FIRST)
    return "paired" if is_new and spec.redis.replicas != 1 else "single"


async def switch_over(context: ReconcileContext, nodes: NodeClient, server: str) -> str:
    """Ask a cache node to make the standby `server` the primary. Return the failure, or ""."""
    problem = "no cache node is ready"
    body = {"server": service_host(context.ref, server), "force": False}
    for member, address in context.addresses().items():
        if member.startswith("cache-") and await context.responds(member):
            try:
                await nodes.change("POST", address, "/v1/store/promote", context.token, body)
            except NodeError as error:
                problem = error.detail or f"{member} {error}"
                break
            return ""
    return f"{server} cannot become the primary: {problem}"


def _pvc(observed: Observed, cluster: str, server: str) -> Object | None:
    pvc = observed.pvcs.get(f"data-{cluster}-{server}")
    return None if pvc is None or pvc["metadata"].get("deletionTimestamp") else pvc


class RedisStep:
    """The work that one reconcile does towards `spec.redis.replicas`.

    Args:
        created: the Unix time at which the DSSCluster was created.
        has_loaded_certificate: False while Redis does not present its newest certificate.
    """

    def __init__(
        self,
        context: ReconcileContext,
        kube: Kube,
        nodes: NodeClient,
        created: float,
        *,
        has_loaded_certificate: bool,
    ) -> None:
        self._context, self._kube, self._nodes = context, kube, nodes
        self._created, self._has_loaded_certificate = created, has_loaded_certificate
        self._stage = context.ref.redis_stage
        self._pods = redis_pods(context.observed, context.ref.name)
        self._second_pvc = _pvc(context.observed, context.ref.name, SECOND)

    async def next_stage(self) -> RedisStage:
        """Take one step, and return the stage to render. May raise ApiError or LeaseNotHeld."""
        context, stage = self._context, self._stage
        goal = context.spec.redis.replicas or (
            2 if stage in ("preparing", "pairing", "paired") else 1
        )
        if context.spec.paused or not context.spec.redis.enabled or (stage, goal) == ("single", 1):
            return stage
        await context.poll()  # the status must not combine new pods with old roles
        # A new cluster starts as a pair before its image and certificates are known.
        unusable = "" if context.ever_ready or stage == "single" else self._obstacle()
        if unusable and self._has_retained_second_volume():
            context.findings.refused.append(f"the volumes hold a Redis pair, but {unusable}")
            return stage
        if unusable or goal == 1 or stage == "reverting":
            goal, (stage, progress) = 1, await self._towards_single(never_paired=bool(unusable))
        else:
            stage, progress = await self._towards_pair()
        target = "a Redis pair" if goal == 2 else "one Redis"
        if progress:
            context.findings.in_progress.append(("ChangingRedis", f"to {target}: {progress}"))
        if stage != self._stage and stage in ("single", "paired"):
            event = Event("Normal", "RedisChanged", f"the backing store is now {target}")
            context.findings.events_if_applied.append(event)
        if stage != self._stage and stage == "shrinking" and unusable:
            event = Event("Warning", "RedisChanged", f"using one Redis, because {unusable}")
            context.findings.events_if_applied.append(event)
        return stage

    async def _towards_pair(self) -> tuple[RedisStage, str]:
        if self._stage == "single":
            return await self._prepare()
        if self._stage == "paired":
            return "paired", ""
        if self._stage != "pairing" and self._pair_url_in_use() != {True}:
            return self._stage, "the cache nodes are restarting"
        pair = newest_report(await self._context.poll())
        if self._stage == "pairing" and pair and pair.state == "replicated":
            return "paired", "finishing"
        return "pairing", f"waiting for {SECOND} to start and copy the data"

    async def _prepare(self) -> tuple[RedisStage, str]:
        context = self._context
        if any(reason == "Upgrading" for reason, _ in context.findings.in_progress):
            return "single", "waiting for the upgrade to finish"
        if obstacle := self._obstacle():
            context.findings.refused.append(f"spec.redis.replicas: {obstacle}, or set it to 1")
            return "single", ""
        if not context.ever_ready:
            return "single", "the cluster must be ready first"
        if unresponsive := await context.describe_unresponsive():
            return "single", unresponsive
        if not self._has_loaded_certificate:
            return "single", "waiting for Redis to load its certificate"
        return "preparing", "the cache nodes are restarting"

    async def _towards_single(self, *, never_paired: bool) -> tuple[RedisStage, str]:
        if self._stage in ("preparing", "reverting"):
            in_use = self._pair_url_in_use() | set(map(has_pair_settings, self._pods.values()))
            if self._stage == "reverting" and True not in in_use:
                return "single", "finishing"
            return "reverting", "the cache nodes and Redis are restarting"
        context, pvc = self._context, self._second_pvc
        pair = newest_report(await context.poll())
        never_paired = never_paired or not (recorded_primary(pair) or (pvc and is_bound(pvc)))
        is_replicated = pair is not None and pair.state == "replicated"
        if not never_paired and serving_primary(pair) != FIRST:
            waiting = f"waiting for {FIRST} to become the primary"
            if self._stage == "shrinking":
                # If a failover overtook the scale-down, only the second volume is complete.
                return "pairing" if recorded_primary(pair) != FIRST else "shrinking", waiting
            problem = await switch_over(context, self._nodes, FIRST) if is_replicated else ""
            return self._stage, problem or waiting
        if pair and pair.state == "alone" and self._stage != "shrinking" and PROMOTE in pair.advice:
            return self._stage, f"{SECOND} has data that {FIRST} lacks: choose one copy first"
        if self._stage != "shrinking" or SECOND in self._pods or is_replicated:
            return "shrinking", f"{SECOND} is stopping"
        if pvc:  # a later pair, or a recreated cluster, must not find outdated values on it
            meta = pvc["metadata"]
            await self._kube.delete(PVCS, context.ref.namespace, meta["name"], uid=meta["uid"])
        return "reverting", "the cache nodes and Redis are restarting"

    def _obstacle(self) -> str:
        """Return why this cluster cannot use a pair, with the remedy, or "" if nothing is known."""
        context, ref = self._context, self._context.ref
        identities = mounted_certificates(context.observed, ref.name, ("redis",)).identities
        if identities and (secret := context.spec.tls.secret_of("redis")):
            hosts = tuple(service_host(ref, server) for server in REDIS_SERVERS)
            if name_problem(identities["redis"], Purpose(hosts)):
                return f"a pair needs the names {' and '.join(hosts)}: add them to Secret {secret}"
        return ""

    def _has_retained_second_volume(self) -> bool:
        if self._second_pvc is None:
            return False
        return unix(self._second_pvc["metadata"]["creationTimestamp"]) < self._created

    def _pair_url_in_use(self) -> set[bool]:
        """Return, for the cache nodes' pods and their template, whether they name the pair."""
        observed = self._context.observed
        pods = [pod for pod in observed.pods.values() if member_of(pod)[0] == "cache"]
        live = observed.owned.get(("StatefulSet", f"{self._context.ref.name}-cache"))
        return set(map(uses_pair_url, [*pods, live["spec"]["template"]] if live else pods))
