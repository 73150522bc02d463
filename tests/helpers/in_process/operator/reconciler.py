"""A test fixture that runs one operator against the fake API, a fake clock and fake nodes."""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from itertools import count
from typing import Any

import msgspec

import dss
from dss.base.levels import FEATURE_LEVEL
from dss.server.core.metadata.commands import Origin, Partition, Replica, State
from dss_operator.clients.kube import Kube
from dss_operator.clients.lease import Leadership
from dss_operator.clients.node_client import NodeError, Trust
from dss_operator.cluster import ClusterReconciler, Deps
from dss_operator.metrics import Metrics
from dss_operator.observe.observe import Observer
from dss_operator.resources.users import admit_existing_users
from dss_operator.settings import Settings
from helpers.fakes.kube_api import FakeApi

NS = "ns"
HOSTNAME = "kubernetes.io/hostname"
SCHEDULER = "1 node(s) had untolerated taint(s), 2 didn't match PersistentVolume's node affinity."


class Clock:
    """A manually advanced clock that provides both monotonic and wall time."""

    def __init__(self) -> None:
        self.now = 1_000.0

    def __call__(self) -> float:
        return self.now

    def wall(self) -> float:
        return 1_700_000_000.0 + self.now

    async def sleep(self, seconds: float) -> None:
        self.now += seconds
        await asyncio.sleep(0)


class FakeNodes:
    """A fake `NodeClient` for a healthy cluster. Members in `silent` do not respond."""

    def __init__(self) -> None:
        self.leader: str | None = "lock-1"
        self.term = 3
        self.candidates: tuple[str, ...] = ()
        self.silent: set[str] = set()
        self.members = {"lock": 3, "queue": 3, "cache": 2}
        self.unlinked: set[str] = set()
        """A pair of members whose connection is down."""
        self.unready: dict[str, str] = {}
        self.boots: dict[str, int] = {}
        self.posts: list[tuple[str, dict[str, Any]]] = []
        self.post_fault = ""
        self.tokens: set[str] = set()
        self.on_post: Callable[[], None] = lambda: None
        self.reports: list[tuple[str, str, dict[str, Any]]] = []
        """The recorded restarts, each with the peer's host and the operator's token."""
        self.on_report: Callable[[str], None] = lambda host: None
        self.empty: set[str] = set()
        """Members with a new, empty disk."""
        self.removed: set[str] = set()
        """The lock nodes that were removed from the Raft groups after losing their disks."""
        self.changes: list[str] = []
        self.on_change: Callable[[str], None] = lambda change: None
        """Called before and after each membership change."""
        self.origin: tuple[str, int] | None = None
        """The backup that the data was restored from, and when."""
        self.has_partition_table = True
        """False while a restore is storing the backup's cache values."""

    def for_cluster(self) -> FakeNodes:
        return self

    def use_trust(self, trust: Trust) -> None:
        self.trust = trust

    async def read(self, host: str, path: str, token: str) -> bytes:
        origin = Origin(*self.origin) if self.origin else None
        table = (Partition((Replica("queue-1", "0" * 32),)),) if self.has_partition_table else ()
        return msgspec.msgpack.encode(State(version=1, table=table, origin=origin))

    async def get(self, host: str, path: str, token: str) -> dict[str, Any]:
        self.tokens.add(token)
        role, ordinal = host.rsplit("-", 2)[-2:]
        member = f"{role}-{ordinal}"
        if member in self.silent:
            raise NodeError("does not answer (TimeoutError)")
        if path == "/readyz":
            raise NodeError("answered 503 unavailable", self.unready.get(member, "not yet"))
        voters = [f"{role}-{each}" for each in range(1, self.members[role] + 1)]
        if path in ("/v1/raft/members", "/v1/queue-nodes") and self.leader is None:
            raise NodeError("answered 503 no_quorum")
        if path == "/v1/raft/members":
            return {"groups": [{"members": self._rows("lock", self.removed)} for _ in (0, 1)]}
        if path == "/v1/queue-nodes":
            return {"nodes": self._rows("queue", set())}
        # Of the 32 partitions, only the first and the last are listed.
        ids = {"lock": (0, 1), "queue": (16, 47), "cache": ()}[role]
        groups = ids if member not in self.empty else ()
        return {
            "node_id": member,
            "boot_id": f"{member}/{self.boots.get(member, 1)}",
            "role": role,
            "version": dss.__version__,
            "feature_level": FEATURE_LEVEL,
            "links": {
                peer: {"up": {member, peer} != self.unlinked, "since_ms": 1}
                for peer in voters
                if peer != member
            },
            "groups": [self._group(g, member, voters) for g in groups],
        }

    def _rows(self, role: str, left_out: set[str]) -> list[dict[str, Any]]:
        """Return the fake member list for the nodes of `role`, without the nodes in `left_out`."""
        members = [f"{role}-{each}" for each in range(1, self.members[role] + 1)]
        return [
            {"node_id": member, "lost_disk": member in self.empty, "partitions": 2}
            for member in members
            if member not in left_out
        ]

    def _group(self, group_id: int, member: str, voters: list[str]) -> dict[str, Any]:
        leader = self.leader if member.startswith("lock-") else "queue-1"
        role = "leader" if member == leader else "follower"
        if leader is None and member in self.candidates:
            role = "candidate"
        return {
            "group_id": group_id, "role": role, "leader": leader, "term": self.term,
            "voted_for": member if role == "candidate" else leader, "last_log_term": 2,
            "last_log_index": 10, "commit_index": 10, "applied_index": 10, "voters": voters,
            "feature_level": FEATURE_LEVEL,
        }  # fmt: skip

    async def post(self, host: str, path: str, token: str, body: dict[str, Any]) -> None:
        if path == "/v1/raft/events":
            self.on_report(host)
            self.reports.append((host, token, body))
            return
        self.posts.append((host, body))
        self.on_post()
        if self.post_fault:
            raise NodeError(self.post_fault)

    async def change(
        self, method: str, host: str, path: str, token: str, body: dict[str, Any] | None = None
    ) -> None:
        change = " ".join([method, path, *(body or {}).values()])
        self.on_change(change)
        self.changes.append(change)
        if method == "DELETE":
            self.removed.add(path.rpartition("/")[2])
        elif body:
            assert body["node_id"] in self.removed, "its lost disk is a member still"
            self.removed.remove(body["node_id"])
            self.empty.remove(body["node_id"])
        else:
            self.empty.remove(path.split("/")[3])
        self.on_change(change)


class Lab:
    """An operator with a fake API server, clock and nodes. `process()` restarts the operator."""

    redis_replicas: int | None = 1
    """The default of `spec.redis.replicas`. Only the fake nodes of redis_pair.py support a pair."""

    def __init__(self, **spec: Any) -> None:
        self.api = FakeApi()
        self.clock = Clock()
        self.api.now = lambda: datetime.fromtimestamp(self.clock.wall(), UTC)
        self.nodes = FakeNodes()
        self.settings = Settings(pod_id="op-1", pod_namespace="dss-system")
        self.secrets = count(1)
        self.make(**spec)
        self.process()

    def make(self, **spec: Any) -> None:
        """Create the DSSCluster `demo`. By default, it has `redis_replicas`, and no Grafana.

        It also has no TLS unless `tls` is given, because only the nodes of tls.py support that.
        """
        spec.setdefault("tls", {"enabled": False})
        if spec.get("redis", {}).get("enabled", True):
            spec["redis"] = {"replicas": self.redis_replicas} | spec.get("redis", {})
        spec.setdefault("monitoring", {"grafana": {"enabled": False}})
        meta = {"name": "demo", "namespace": NS}
        self.api.add(
            "dssclusters", {"apiVersion": "dss.io/v1alpha1", "metadata": meta, "spec": spec}
        )

    def process(self, settings: Settings | None = None) -> ClusterReconciler:
        self.settings = settings or self.settings
        self.kube = Kube(self.api, sleep=self.clock.sleep)
        self.metrics = Metrics()
        self.leadership = Leadership(
            self.kube, namespace="dss-system", name="dss-operator",
            identity=self.settings.pod_id, lease_s=15, clock=self.clock,
        )  # fmt: skip
        self.cluster = ClusterReconciler(self.deps(), NS, "demo")
        return self.cluster

    def deps(self) -> Deps:
        return Deps(
            kube=self.kube,
            observer=Observer(self.kube, self.clock),
            nodes=self.nodes,
            leadership=self.leadership,
            metrics=self.metrics,
            settings=self.settings,
            reconcile_slots=asyncio.Semaphore(8),
            clock=self.clock,
            wall=self.clock.wall,
            new_secret=lambda: f"secret-{next(self.secrets)}-with-enough-characters",
            admit_users=admit_existing_users,
        )

    # --- steps ---

    async def reconcile(self, after_s: float = 10.0) -> bool:
        self.clock.now += after_s
        return await self.cluster.reconcile()

    async def sample(self, after_s: float = 5.0) -> None:
        self.clock.now += after_s
        await self.cluster.sample()

    async def settle(self, ticks: int = 12) -> int:
        """Reconcile until a round makes no API writes, and return the number of rounds.

        Each round first runs the fake StatefulSet controller. Fail after `ticks` rounds.
        """
        for number in range(1, ticks + 1):
            self.api.run_sets()
            before = len(self.api.writes)
            await self.reconcile()
            await self.sample()
            if len(self.api.writes) == before and not self.cluster.failures:
                return number
        raise AssertionError(f"still writing: {self.api.writes[-5:]}")

    async def formed(self) -> None:
        """Bring the cluster up, and clear the recorded API calls."""
        await self.settle()
        self.api.forget_calls()

    def add_machine(self, name: str, *, ready: bool = True, taint: str = "") -> None:
        meta = {"name": name, "namespace": "", "labels": {HOSTNAME: name, "zone": "a"}}
        status = {"conditions": [{"type": "Ready", "status": "True" if ready else "Unknown"}]}
        taints = [{"key": f"node.kubernetes.io/{taint}"}] if taint else []
        self.api.add("nodes", {"metadata": meta, "spec": {"taints": taints}, "status": status})

    def pin_volume(self, member: str, label: str = HOSTNAME, value: str = "m1") -> None:
        """Bind the member's PVC to a volume that was provisioned on the Kubernetes node `m1`.

        The volume's node affinity is `label`=`value`. If `label` is empty, it has no node affinity.
        """
        rule = {"key": label, "operator": "In", "values": [value]}
        affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}}
        meta = {"name": f"pv-{member}", "namespace": ""}
        spec = {"nodeAffinity": affinity} if label else {}
        self.api.add("persistentvolumes", {"metadata": meta, "spec": spec})
        claim = self.api.get("persistentvolumeclaims", f"data-demo-{member}")
        claim["spec"]["volumeName"] = meta["name"]
        claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"] = "m1"

    def unschedulable_status(self) -> dict[str, Any]:
        """Return the `status` of a Pending pod that has just become unschedulable."""
        refusal = {
            "type": "PodScheduled", "status": "False", "reason": "Unschedulable",
            "message": f"{SCHEDULER} no new claims to deallocate, preemption: not helpful",
            "lastTransitionTime": self.api.now().strftime("%Y-%m-%dT%H:%M:%SZ"),
        }  # fmt: skip
        return {"phase": "Pending", "conditions": [refusal]}

    # --- inspecting the result ---

    @property
    def resource(self) -> dict[str, Any]:
        return self.api.get("dssclusters", "demo")

    @property
    def status(self) -> dict[str, Any]:
        found: dict[str, Any] = self.resource.get("status") or {}
        return found

    def condition(self, kind: str) -> tuple[str, str]:
        """Return the status and reason of a condition."""
        for each in self.status["conditions"]:
            if each["type"] == kind:
                return each["status"], each["reason"]
        raise KeyError(kind)

    def message(self, kind: str) -> str:
        return next(c["message"] for c in self.status["conditions"] if c["type"] == kind)

    def state(self) -> dict[str, Any]:
        """Return the objects that the operator manages, without fields that vary between runs."""
        found = {}
        others = (
            "events", "leases", "dssclusters", "pods", "persistentvolumeclaims",
            "controllerrevisions",
        )  # fmt: skip
        for (plural, _, name), obj in self.api.objects.items():
            if plural in others:
                continue
            kept = {k: v for k, v in obj.items() if k not in ("status", "metadata", "data")}
            kept["keys"] = sorted(obj.get("data") or {})
            kept["labels"] = obj["metadata"].get("labels")
            found[plural, name] = kept
        return found
