"""The `DSSCluster` model, from which local, Compose and Kubernetes deployments are rendered.

The encoded field names are those of the custom resource (`dss.io/v1alpha1`). crd.py derives the
CRD's schema from these structs, including their ranges and descriptions.
"""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from dss import __version__
from dss.base.errors import ConfigProblem
from dss.base.limits import NODES_PER_ROLE_MAX, PARTITIONS_MAX
from dss.deploy.backup_spec import RestoreSource
from dss.deploy.spec import (
    AuthSpec,
    CacheSpec,
    ElectionTimeout,
    GrafanaSpec,
    HealingSpec,
    Image,
    IngressSpec,
    LockSpec,
    MonitoringSpec,
    NetworkSpec,
    PodSpec,
    PodTemplate,
    PoliciesSpec,
    PrometheusSpec,
    QueueSpec,
    RedisSpec,
    RemediationSpec,
    ServiceSpec,
    SpecSection,
    TlsSpec,
)

__all__ = [
    "CacheSpec",
    "DSSCluster",
    "ElectionTimeout",
    "LockSpec",
    "Member",
    "QueueSpec",
    "cluster_environment",
    "cluster_of",
    "ensure_valid",
    "validate",
]

ROLES: Final = ("lock", "queue", "cache")
HTTP_PORT: Final = 8_000
"""The HTTP port of a node that runs in a container."""
PEER_PORT: Final = 9_000
BASE_PORT: Final = 8_000
"""The base for node ports on the host: node i uses BASE_PORT + `ROLE_PORT_OFFSET[role]` + i."""
ROLE_PORT_OFFSET: Final = {"lock": 0, "queue": 10, "cache": 20}
PEER_PORT_OFFSET: Final = 1_000
"""A local node's peer port is its HTTP port plus this offset."""
PROMETHEUS_PORT: Final = 9_090
GRAFANA_PORT: Final = 3_000
REDIS_PORT: Final = 6_379
SUPPORT_SERVICES: Final = ("redis", "prometheus", "grafana")
ComponentSpec = LockSpec | QueueSpec | CacheSpec | RedisSpec | PrometheusSpec | GrafanaSpec


class DSSCluster(SpecSection, frozen=True, kw_only=True):
    """The description of a cluster. Check it with `validate` before rendering it."""

    name: str = "dss"
    image: Annotated[
        Image,
        Meta(
            min_length=1,
            description="The image of all nodes. Changing it starts a rolling upgrade. If it is "
            "unset, a cluster keeps its image, and a new cluster gets the operator's NODE_IMAGE.",
        ),
    ] = f"dss-node:{__version__}"
    feature_level_max: Annotated[
        int,
        Meta(
            ge=0,
            le=1_000,
            description="Caps the data's feature level, so that you can roll back to the previous "
            "image. It must be at least 7, or 0 for no cap.",
        ),
    ] = 0
    lock: LockSpec = LockSpec()
    queue: QueueSpec = QueueSpec()
    cache: CacheSpec = CacheSpec()
    redis: RedisSpec = RedisSpec()
    monitoring: MonitoringSpec = MonitoringSpec()
    ingress: IngressSpec = IngressSpec()
    auth: AuthSpec = AuthSpec()
    tls: TlsSpec = TlsSpec()
    remediation: RemediationSpec = RemediationSpec()
    healing: HealingSpec = HealingSpec()
    network: NetworkSpec = NetworkSpec()
    pod: PodSpec = PodSpec()
    paused: Annotated[bool, Meta(description="Stop reconciling, and only update the status.")] = (
        False
    )
    reclaim: Annotated[
        Literal["Retain", "Delete"],
        Meta(
            description="Whether the PVCs and generated Secrets are deleted with the cluster. "
            "Delete also applies when a single StatefulSet is deleted or disabled."
        ),
    ] = "Retain"
    restore_from: Annotated[
        RestoreSource,
        Meta(
            description="The backup to initialize a new cluster from. It can be removed "
            "once the cluster is ready."
        ),
    ] = msgspec.field(default=RestoreSource(), name="restoreFrom")
    pod_template: PodTemplate = msgspec.field(default_factory=dict)
    policies: PoliciesSpec = PoliciesSpec()

    def components(self) -> dict[str, ComponentSpec]:
        """Return the spec section of each component that has pods, by component name."""
        return {
            "lock": self.lock,
            "queue": self.queue,
            "cache": self.cache,
            "redis": self.redis,
            "prometheus": self.monitoring.prometheus,
            "grafana": self.monitoring.grafana,
        }

    def service(self, component: str) -> ServiceSpec:
        """Return the settings of a component's Service. Some components have only the defaults."""
        return getattr(self.components().get(component), "service", ServiceSpec())

    def replicas(self, role: str) -> int:
        return {
            "lock": self.lock.replicas,
            "queue": self.queue.replicas,
            "cache": self.cache.replicas,
        }[role]

    def members(self) -> tuple[Member, ...]:
        """Return all nodes in the order lock, queue, cache. Ordinals start at 1."""
        return tuple(
            Member(role, ordinal) for role in ROLES for ordinal in range(1, self.replicas(role) + 1)
        )

    def names(self) -> tuple[str, ...]:
        """Return the names of all Compose services: the nodes, Redis, Prometheus and Grafana."""
        return tuple(member.id for member in self.members()) + SUPPORT_SERVICES


class Member(msgspec.Struct, frozen=True):
    """One node of the cluster."""

    role: str
    ordinal: int

    @property
    def id(self) -> str:
        return f"{self.role}-{self.ordinal}"

    def http_port(self, base_port: int = BASE_PORT) -> int:
        """Return the node's HTTP port on the host, under `dss up` or Compose."""
        return base_port + ROLE_PORT_OFFSET[self.role] + self.ordinal

    def peer_port(self, base_port: int = BASE_PORT) -> int:
        return self.http_port(base_port) + PEER_PORT_OFFSET


KUBE_DEFAULTS: Final = DSSCluster(
    lock=LockSpec(heartbeat_ms=100, election_timeout_ms=ElectionTimeout(1_000, 2_000)),
    cache=CacheSpec(capacity_mib=256),
)
"""The defaults on Kubernetes, with longer Raft timeouts for slower networks and disks."""


def cluster_of(lock: int = 3, queue: int = 3, cache: int = 2) -> DSSCluster:
    """Return the default cluster with the given node counts.

    With fewer than three queue nodes, the replication factor is 1.
    """
    return ensure_valid(
        DSSCluster(
            lock=LockSpec(replicas=lock),
            queue=QueueSpec(replicas=queue, replication_factor=3 if queue >= 3 else 1),
            cache=CacheSpec(replicas=cache),
        )
    )


def validate(cluster: DSSCluster) -> list[str]:
    """Return one message per invalid field, with the expected and the actual value."""
    faults = []

    def expect(good: bool, field: str, expected: str, found: object) -> None:
        if not good:
            faults.append(f"{field}: expected {expected}, found {found}")

    top, lock, queue, cache = NODES_PER_ROLE_MAX, cluster.lock, cluster.queue, cluster.cache
    expect(
        1 <= lock.replicas <= top and lock.replicas % 2 == 1,
        "lock.replicas", f"an odd number from 1 to {top}", lock.replicas,
    )  # fmt: skip
    expect(1 <= queue.replicas <= top, "queue.replicas", f"1 to {top}", queue.replicas)
    expect(1 <= cache.replicas <= top, "cache.replicas", f"1 to {top}", cache.replicas)
    factor = queue.replication_factor
    expect(
        factor in (1, 3, 5) and factor <= queue.replicas,
        "queue.replicationFactor", f"1, 3 or 5, at most queue.replicas, {queue.replicas}", factor,
    )  # fmt: skip
    expect(
        1 <= queue.partitions <= PARTITIONS_MAX,
        "queue.partitions", f"1 to {PARTITIONS_MAX}", queue.partitions,
    )  # fmt: skip
    low, high = lock.election_timeout_ms.min, lock.election_timeout_ms.max
    expect(
        low > 2 * lock.heartbeat_ms > 0,
        "lock.electionTimeoutMs.min", f"more than twice heartbeatMs, {lock.heartbeat_ms}", low,
    )  # fmt: skip
    expect(
        2 * high >= 3 * low, "lock.electionTimeoutMs.max", f"at least 1.5 times min, {low}", high
    )
    expect(cache.capacity_mib >= 1, "cache.capacityMiB", "at least 1", cache.capacity_mib)
    expect(cache.lease_ms >= 100, "cache.leaseMs", "at least 100", cache.lease_ms)
    return faults + _validate_services(cluster)


def _validate_services(cluster: DSSCluster) -> list[str]:
    """Validate the fields that apply only on Kubernetes. The CRD has the same validation rules."""
    faults = []
    redis, monitoring, ingress = cluster.redis, cluster.monitoring, cluster.ingress
    sources = [redis.enabled, bool(redis.external_url), bool(redis.secret_ref.name)]
    if sources.count(True) != 1:
        faults.append(
            "redis: expected one of enabled: true, externalUrl and secretRef.name, found "
            f"{sources.count(True)} of them"
        )
    if redis.replicas and not redis.enabled:
        faults.append("redis.replicas: expected no value with an external Redis")
    if "@" in redis.external_url:
        faults.append("redis.externalUrl: expected no password: put the whole URL into a Secret")
    if redis.ca_secret_name and not (
        redis.secret_ref.name or redis.external_url.startswith("rediss")
    ):
        faults.append("redis.caSecretName: expected an external Redis with a rediss:// URL")
    if monitoring.grafana.enabled and not monitoring.prometheus.enabled:
        faults.append("monitoring.grafana.enabled: expected false without prometheus.enabled")
    if ingress.enabled and not ingress.host:
        faults.append("ingress.host: expected a host name with ingress.enabled, found none")
    named = [cluster.tls.secret_of(each) for each in (*ROLES, "redis")]
    if any(named) and not all(named if redis.enabled else named[:-1]):
        faults.append(
            "tls.secretNames: expected a Secret for each of lock, queue, cache and the managed "
            "Redis, or tls.secretName for the rest"
        )
    window, longest = cluster.remediation.window_seconds, cluster.lock.election_timeout_ms.max
    if window * 1_000 < 10 * longest:
        faults.append(
            "remediation.windowSeconds: expected at least ten times lock.electionTimeoutMs.max, "
            f"{-(-longest // 100)}, found {window}"
        )
    return faults


def ensure_valid(cluster: DSSCluster) -> DSSCluster:
    """Return `cluster` if it is valid. Otherwise raise ConfigProblem, one line per error."""
    faults = validate(cluster)
    if faults:
        raise ConfigProblem("\n".join(f"{fault}." for fault in faults))
    return cluster


def cluster_environment(cluster: DSSCluster) -> dict[str, str]:
    """Return the environment variables that all nodes share, except peer lists and secrets."""
    return {
        "CLUSTER_ID": cluster.name,
        "HEARTBEAT_MS": str(cluster.lock.heartbeat_ms),
        "ELECTION_MIN_MS": str(cluster.lock.election_timeout_ms.min),
        "ELECTION_MAX_MS": str(cluster.lock.election_timeout_ms.max),
        "PARTITIONS": str(cluster.queue.partitions),
        "REPLICATION_FACTOR": str(cluster.queue.replication_factor),
        "CACHE_CAPACITY_MIB": str(cluster.cache.capacity_mib),
        "CACHE_LEASE_MS": str(cluster.cache.lease_ms),
    }
