"""The sections of a DSSCluster's `spec`: fields, defaults, ranges and descriptions.

crd.py turns these structs into the CRD's schema, so users read the descriptions and the first
paragraph of each docstring in `kubectl explain`. Fields may only be added, always with a default.

A field with a regex pattern can describe the expected format in `Meta(extra={"message": ...})`. The
API server shows that message when it rejects a value.
"""

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from dss.base.limits import (
    AUTH_TOKENS_MAX,
    NAME_BYTES_MAX,
    NODES_PER_ROLE_MAX,
    PARTITIONS_MAX,
    QUEUE_BYTES_MAX,
    QUEUES_MAX,
    SCOPE_PREFIXES_MAX,
)
from dss.server.common.internal_limits import MEMORY_MIB_MAX
from dss.server.config.scopes import ACTION_PATTERNS
from dss.server.config.variables import ALERTMANAGER_URL, REDIS_MIB, REDIS_MIB_MIN, RedisPolicy

REDIS_IMAGE: Final = "redis:7.2.15-bookworm"
PROMETHEUS_IMAGE: Final = "prom/prometheus:v2.53.3"
GRAFANA_IMAGE: Final = "grafana/grafana:12.4.15"


QUANTITY: Final = r"^[1-9][0-9]{0,5}(Mi|Gi|Ti)$"
"""The pattern of a volume size. Units below Mi are too small for a Raft log."""
_ANY_QUANTITY: Final = r"^[0-9]+(\.[0-9]+)?(m|k|M|G|T|P|Ki|Mi|Gi|Ti|Pi)?$"
_DNS_LABEL: Final = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?"
_DNS_NAME: Final = rf"^({_DNS_LABEL}(\.{_DNS_LABEL})*)?$"
_IMAGE: Final = (
    r"^([A-Za-z0-9][-.A-Za-z0-9]*(:[0-9]+)?/)?([a-z0-9][-._a-z0-9/]*)?"
    r"(:[A-Za-z0-9_][-.A-Za-z0-9_]*)?(@sha256:[a-f0-9]{64})?$"
)
_KEY: Final = r"^(([a-z0-9]([-a-z0-9.]*[a-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?)?$"
_LABEL: Final = r"^([A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?)?$"

Image = Annotated[
    str,
    Meta(
        max_length=512,
        pattern=_IMAGE,
        extra={"message": "an image reference like registry.example/name:tag"},
    ),
]
Name = Annotated[
    str,
    Meta(
        max_length=253,
        pattern=_DNS_NAME,
        extra={"message": "lower-case letters, digits, '-' and '.', beginning and ending with a "
               "letter or digit"},
    ),
]  # fmt: skip
HostName = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=253,
        pattern=rf"^(\*|{_DNS_LABEL}(\.{_DNS_LABEL})*)$",
        extra={"message": "host names like dss.example.com, without a port, or '*'"},
    ),
]
Size = Annotated[
    str,
    Meta(
        max_length=10,
        pattern=QUANTITY,
        description="The size of each pod's volume, at least 128Mi. It can only grow.",
        extra={"message": "a whole number with Mi, Gi or Ti, like 512Mi, 1Gi or 2Ti"},
    ),
]
Replicas = Annotated[int, Meta(ge=1, le=NODES_PER_ROLE_MAX)]
Text = Annotated[str, Meta(max_length=4_096)]
Amount = Annotated[str, Meta(max_length=32, pattern=_ANY_QUANTITY)]
Amounts = Annotated[dict[str, int | Amount], Meta(max_length=8)]
LabelValue = Annotated[
    str,
    Meta(
        max_length=63,
        pattern=_LABEL,
        extra={"message": "at most 63 letters, digits, '-', '_' and '.', beginning and ending "
               "with a letter or digit"},
    ),
]  # fmt: skip
Labels = Annotated[dict[str, LabelValue], Meta(max_length=32)]
TokenRole = Literal["client", "admin", "viewer"]
OverlapSeconds = Annotated[int, Meta(ge=0, le=604_800)]
PodTemplate = Annotated[
    dict[str, Any],
    Meta(
        description="A partial pod template, which is merged into the operator's. The container "
        "name main stands for the pod's own container.",
        extra_json_schema={"x-kubernetes-preserve-unknown-fields": True},
    ),
]


class SpecSection(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename="camel"
):
    """The base of all spec sections: immutable, camelCase when encoded, no unknown fields."""


class StorageSpec(SpecSection, frozen=True, kw_only=True):
    """The persistent volume of each pod."""

    size: Size = "1Gi"
    storage_class_name: Annotated[
        Name, Meta(description="The StorageClass. Empty means pod.storageClassName.")
    ] = ""


class ServiceSpec(SpecSection, frozen=True, kw_only=True):
    """The Service to which clients connect."""

    type: Annotated[
        Literal["", "ClusterIP", "NodePort", "LoadBalancer"],
        Meta(
            description="The Service's type. Empty means ClusterIP. Any other type opens the port "
            "to all addresses in the NetworkPolicy."
        ),
    ] = ""
    annotations: Annotated[
        dict[str, Text],
        Meta(max_length=64, description="The Service's annotations, such as a load balancer's."),
    ] = {}
    load_balancer_source_ranges: Annotated[
        list[Annotated[str, Meta(max_length=43)]],
        Meta(max_length=64, description="The CIDR ranges that a LoadBalancer accepts."),
    ] = []

    @property
    def is_external(self) -> bool:
        return self.type in ("NodePort", "LoadBalancer")


class ResourcesSpec(SpecSection, frozen=True, kw_only=True):
    """Container resources. A request or limit that is not named keeps its default."""

    requests: Annotated[Amounts, Meta(description="The container's resource requests.")] = {}
    limits: Annotated[
        Amounts,
        Meta(description="The container's resource limits. No request may exceed its limit."),
    ] = {}


class ElectionTimeout(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The range of the randomized Raft election timeout, in ms."""

    min: Annotated[
        int,
        Meta(
            ge=50,
            le=60_000,
            description="The shortest election timeout; more than twice heartbeatMs.",
        ),
    ] = 300
    max: Annotated[
        int,
        Meta(
            ge=75, le=120_000, description="The longest election timeout; at least 1.5 times min."
        ),
    ] = 900


class LockSpec(SpecSection, frozen=True, kw_only=True):
    """The lock nodes: one Raft group for locks and sessions, one for the cluster's metadata."""

    replicas: Annotated[Replicas, Meta(description="The number of lock nodes. Must be odd.")] = 3
    heartbeat_ms: Annotated[
        int, Meta(ge=10, le=10_000, description="The Raft heartbeat interval.")
    ] = 50
    election_timeout_ms: ElectionTimeout = ElectionTimeout()
    storage: StorageSpec = StorageSpec()
    resources: ResourcesSpec = ResourcesSpec()
    service: ServiceSpec = ServiceSpec()
    pod_template: PodTemplate = {}


class QueueSpec(SpecSection, frozen=True, kw_only=True):
    """The queue nodes. Each partition is a Raft group on replicationFactor nodes."""

    replicas: Annotated[Replicas, Meta(description="The number of queue nodes.")] = 3
    replication_factor: Annotated[
        Literal[1, 3, 5],
        Meta(
            description="The number of replicas of each partition, at most "
            "queue.replicas. Immutable."
        ),
    ] = 3
    partitions: Annotated[
        int,
        Meta(
            ge=1,
            le=PARTITIONS_MAX,
            description="The number of partitions, each a Raft group. Immutable.",
        ),
    ] = 32
    storage: StorageSpec = StorageSpec(size="2Gi")
    resources: ResourcesSpec = ResourcesSpec()
    service: ServiceSpec = ServiceSpec()
    pod_template: PodTemplate = {}


class CacheSpec(SpecSection, frozen=True, kw_only=True):
    """The cache nodes, which hold coherent copies of the values in the backing store (Redis)."""

    replicas: Annotated[Replicas, Meta(description="The number of cache nodes.")] = 2
    capacity_mib: Annotated[
        int,
        Meta(
            ge=1,
            le=65_536,
            description="The cache size of each node, in MiB. Must be below the memory limit.",
        ),
    ] = msgspec.field(default=64, name="capacityMiB")
    lease_ms: Annotated[
        int,
        Meta(
            ge=100,
            le=60_000,
            description="How long a node may serve a cached copy before renewing its lease.",
        ),
    ] = 1_000
    policy: Annotated[Literal["sieve"], Meta(description="The eviction policy.")] = "sieve"
    write: Annotated[
        Literal["through"],
        Meta(description="The write policy. A write is acknowledged once Redis has stored it."),
    ] = "through"
    storage: StorageSpec = StorageSpec(size="256Mi")
    resources: ResourcesSpec = ResourcesSpec()
    service: ServiceSpec = ServiceSpec()
    pod_template: PodTemplate = {}


class SecretKey(SpecSection, frozen=True, kw_only=True):
    """A key of a Secret in the same namespace. An empty name means no Secret."""

    name: Annotated[Name, Meta(description="The Secret's name.")] = ""
    key: Annotated[
        str,
        Meta(
            max_length=253,
            pattern=r"^[-._a-zA-Z0-9]+$",
            description="The key within the Secret.",
            extra={"message": "a Secret's key: letters, digits, '-', '_' and '.'"},
        ),
    ] = "url"


class RedisSpec(SpecSection, frozen=True, kw_only=True):
    """The cache's backing store: a Redis that the operator manages, or an external one."""

    enabled: Annotated[
        bool,
        Meta(
            description="Run a Redis for this cluster. If false, set either "
            "externalUrl or secretRef."
        ),
    ] = True
    image: Annotated[Image, Meta(description="The Redis image. Empty means the default.")] = (
        REDIS_IMAGE
    )
    storage: StorageSpec = StorageSpec()
    resources: ResourcesSpec = ResourcesSpec()
    external_url: Annotated[
        Annotated[str, Meta(max_length=1_024)],
        Meta(
            description="An external Redis: redis://host[:port][/db], rediss:// for TLS, or "
            "redis+sentinel://host,host2/NAME[/db]. Use secretRef for a URL with a password or "
            "options."
        ),
    ] = ""
    secret_ref: Annotated[
        SecretKey,
        Meta(
            description="The Secret key that holds an external Redis URL, including its password."
        ),
    ] = SecretKey()
    ca_secret_name: Annotated[
        Name,
        Meta(
            description="A Secret whose ca.crt verifies an external Redis with a rediss:// URL. "
            "Empty means public CAs."
        ),
    ] = ""
    maxmemory_mib: Annotated[
        int,
        Meta(
            ge=REDIS_MIB_MIN,
            le=MEMORY_MIB_MAX,
            description="The managed Redis's maxmemory, in MiB, capped at a quarter of "
            "storage.size and at half of the memory limit. It can only grow.",
        ),
    ] = msgspec.field(default=REDIS_MIB, name="maxmemoryMiB")
    maxmemory_policy: Annotated[
        RedisPolicy,
        Meta(
            description="What Redis evicts when full: nothing (noeviction), values with a TTL "
            "(volatile-lru) or any value."
        ),
    ] = "noeviction"
    # No default, because the API server would also add it to existing clusters.
    replicas: Annotated[
        Literal[1, 2] | None,
        Meta(
            description="The managed Redis servers: 1, or 2 for a pair with failover. If absent, "
            "a new cluster gets 2, and an existing one keeps its number."
        ),
    ] = None
    pod_template: PodTemplate = {}


class AlertmanagerSpec(SpecSection, frozen=True, kw_only=True):
    """One Alertmanager instance."""

    url: Annotated[
        str,
        Meta(
            max_length=512,
            pattern=f"^{ALERTMANAGER_URL}$",
            description="The base URL, such as http://alertmanager.monitoring.svc:9093.",
            extra={"message": "a URL like http://alertmanager:9093, without a password"},
        ),
    ]
    ca_secret_name: Annotated[
        Name,
        Meta(description="A Secret whose ca.crt verifies the server. Empty means public CAs."),
    ] = ""
    secret_name: Annotated[
        Name,
        Meta(description="A Secret with the key password if username is set, or else token."),
    ] = ""
    username: Annotated[
        str, Meta(max_length=256, description="The user for basic authentication.")
    ] = ""


class PrometheusSpec(SpecSection, frozen=True, kw_only=True):
    """A Prometheus server that scrapes this cluster's nodes and evaluates the alert rules."""

    enabled: Annotated[bool, Meta(description="Run Prometheus.")] = True
    image: Annotated[Image, Meta(description="The Prometheus image. Empty means the default.")] = (
        PROMETHEUS_IMAGE
    )
    storage: StorageSpec = StorageSpec(size="2Gi")
    resources: ResourcesSpec = ResourcesSpec()
    service: ServiceSpec = ServiceSpec()
    pod_template: PodTemplate = {}
    alertmanagers: Annotated[
        list[AlertmanagerSpec],
        Meta(max_length=8, description="The Alertmanagers, each of which receives every alert."),
    ] = []


class GrafanaSpec(SpecSection, frozen=True, kw_only=True):
    """A Grafana server with the DSS dashboards, which query this cluster's Prometheus."""

    enabled: Annotated[bool, Meta(description="Run Grafana. Requires prometheus.enabled.")] = True
    image: Annotated[Image, Meta(description="The Grafana image. Empty means the default.")] = (
        GRAFANA_IMAGE
    )
    resources: ResourcesSpec = ResourcesSpec()
    service: ServiceSpec = ServiceSpec()
    pod_template: PodTemplate = {}


class MonitoringSpec(SpecSection, frozen=True, kw_only=True):
    """Monitoring of the cluster with Prometheus and Grafana."""

    prometheus: PrometheusSpec = PrometheusSpec()
    grafana: GrafanaSpec = GrafanaSpec()
    service_monitor: Annotated[
        bool, Meta(description="Create a ServiceMonitor for your Prometheus Operator.")
    ] = False


class IngressTlsSpec(SpecSection, frozen=True, kw_only=True):
    """The TLS certificate that the ingress controller presents to clients."""

    secret_name: Annotated[
        Name, Meta(description="A Secret of type kubernetes.io/tls, for the ingress's host.")
    ] = ""


class IngressSpec(SpecSection, frozen=True, kw_only=True):
    """An Ingress that exposes the lock, queue and cache APIs under one host name."""

    enabled: Annotated[
        bool,
        Meta(description="Create an Ingress. Requires a host, and tls.secretName or plaintext."),
    ] = False
    host: Annotated[Name, Meta(description="The host name that clients use.")] = ""
    class_name: Annotated[
        Name, Meta(description="The IngressClass. Empty means the default class.")
    ] = ""
    controller: Annotated[
        Literal["contour", "nginx", "traefik", "none"],
        Meta(description="Selects the annotations that keep long polls and WebSockets open."),
    ] = "contour"
    annotations: Annotated[
        dict[str, Text],
        Meta(
            max_length=64,
            description="Additional annotations, which override the controller's preset.",
        ),
    ] = {}
    tls: IngressTlsSpec = IngressTlsSpec()
    # No default, because an older operator ignores only unknown fields that are empty.
    plaintext: Annotated[
        bool | None,
        Meta(
            description="Allow an Ingress without a certificate, as behind a load balancer that "
            "terminates TLS. Otherwise such an Ingress exposes bearer tokens and data."
        ),
    ] = None


class ScopeRule(SpecSection, frozen=True, kw_only=True):
    """Allows some actions on the lock names, queue names and cache keys with some prefixes."""

    actions: Annotated[
        list[Annotated[str, Meta(extra_json_schema={"enum": list(ACTION_PATTERNS)})]],
        Meta(max_length=len(ACTION_PATTERNS), description="The allowed actions."),
    ]
    prefixes: Annotated[
        list[Annotated[str, Meta(max_length=NAME_BYTES_MAX)]],
        Meta(
            max_length=SCOPE_PREFIXES_MAX,
            description="The prefixes of the allowed names. An empty prefix allows all names.",
        ),
    ]


class TokenSecret(SpecSection, frozen=True, kw_only=True):
    """A Secret in the same namespace. Each of its values is a bearer token."""

    name: Annotated[Name, Meta(min_length=1, description="A Secret whose values are tokens.")]
    role: Annotated[TokenRole, Meta(description="The role of these tokens.")] = "client"
    allow: Annotated[
        Annotated[list[ScopeRule], Meta(max_length=SCOPE_PREFIXES_MAX)] | None,
        Meta(description="The scope of these tokens. If absent, only their role limits them."),
    ] = None
    until: Annotated[
        str,
        Meta(
            max_length=40,
            description="When the tokens expire, such as 2030-01-31T00:00:00Z. Empty means never.",
        ),
    ] = ""


class AllowedNamespace(SpecSection, frozen=True, kw_only=True):
    """Another namespace whose DSSUsers and DSSQueues may use the cluster."""

    name: Annotated[Name, Meta(min_length=1, description="The namespace to admit.")]
    role: Annotated[
        TokenRole, Meta(description="The highest role of its users. A DSSQueue needs client.")
    ] = "client"
    prefixes: Annotated[
        list[Annotated[str, Meta(max_length=NAME_BYTES_MAX)]],
        Meta(
            max_length=SCOPE_PREFIXES_MAX,
            description="The prefixes of the names that its users and queues may use.",
            extra_json_schema={"minItems": 1},
        ),
    ]
    max_queues: Annotated[
        Annotated[int, Meta(ge=0, le=QUEUES_MAX)] | None,
        Meta(description="The most queues that its DSSQueues may declare. If absent, any number."),
    ] = None
    max_bytes: Annotated[
        Annotated[int, Meta(ge=0, le=QUEUE_BYTES_MAX, extra_json_schema={"format": "int64"})]
        | None,
        Meta(
            description="The limit on the sum of its DSSQueues' maxBytes and history sizes. Each "
            "of them must then set maxBytes. If absent, there is no limit."
        ),
    ] = None


class AuthSpec(SpecSection, frozen=True, kw_only=True):
    """Bearer token authentication for all /v1 routes."""

    enabled: Annotated[
        bool,
        Meta(description="Require bearer tokens. They are generated in the Secret <name>-tokens."),
    ] = True
    allowed_hosts: Annotated[
        list[HostName],
        Meta(
            max_length=32,
            description="Additional Host headers to accept when auth is disabled, or '*' for any. "
            "The ingress host, Service names, IP addresses and single-label names are always "
            "accepted. Others are rejected to prevent DNS rebinding.",
        ),
    ] = []
    token_secrets: Annotated[
        list[TokenSecret],
        Meta(max_length=AUTH_TOKENS_MAX // 2, description="Secrets with additional tokens."),
    ] = []
    overlap_seconds: Annotated[
        OverlapSeconds,
        Meta(
            description="How long a token stays valid after it is rotated, or removed from "
            "tokenSecrets."
        ),
    ] = 600
    namespaces: Annotated[
        list[AllowedNamespace],
        Meta(
            max_length=AUTH_TOKENS_MAX // 2,
            description="The other namespaces whose DSSUsers and DSSQueues may use the cluster.",
            extra_json_schema={
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["name"],
            },
        ),
    ] = []


class NetworkSpec(SpecSection, frozen=True, kw_only=True):
    """The network settings of the nodes."""

    ipv6: Annotated[
        bool, Meta(description="Also listen on IPv6, for IPv6 and dual-stack clusters.")
    ] = False


class PoliciesSpec(SpecSection, frozen=True, kw_only=True):
    """Switches for the policy objects that some platforms forbid, or provide themselves.

    The fields have no defaults, because an older operator ignores only empty unknown fields.
    """

    disruption_budgets: Annotated[
        bool | None,
        Meta(
            description="If false, create no PodDisruptionBudgets. Drains can then evict several "
            "members at once. Unset means true."
        ),
    ] = None
    network_policies: Annotated[
        bool | None, Meta(description="If false, create no NetworkPolicies. Unset means true.")
    ] = None


class HealingSpec(SpecSection, frozen=True, kw_only=True):
    """How the operator recovers from a lost machine, and spreads the members out again."""

    after_seconds: Annotated[
        int,
        Meta(
            ge=0,
            le=604_800,
            description="How long a machine must be deleted or out of service before the operator "
            "replaces its volumes, or free before it moves a member there. 0 means never.",
        ),
    ] = 1_800
    # The default is empty, because an older operator ignores only unknown fields that are empty.
    redis_volume: Annotated[
        Literal["", "Keep", "Replace"],
        Meta(
            description="With Replace, the volume of a single Redis is replaced too, which "
            "empties the cache."
        ),
    ] = ""


class TlsSecretNames(SpecSection, frozen=True, kw_only=True):
    """One Secret per component, each of which overrides secretName."""

    lock: Annotated[Name, Meta(description="The Secret for the lock nodes.")] = ""
    queue: Annotated[Name, Meta(description="The Secret for the queue nodes.")] = ""
    cache: Annotated[Name, Meta(description="The Secret for the cache nodes.")] = ""
    redis: Annotated[Name, Meta(description="The Secret for the managed Redis.")] = ""


class TlsSpec(SpecSection, frozen=True, kw_only=True):
    """TLS for clients, between the nodes, and to the managed Redis.

    The defaults are empty, because an older operator ignores only unknown fields that are empty.
    """

    # dss_operator/changes/tls_default.py explains why this has no default.
    enabled: Annotated[
        bool | None,
        Meta(
            description="Use TLS. A running cluster changes over by rolling restarts. If absent, a "
            "new cluster gets TLS, and an existing, recreated or restored one keeps its setting."
        ),
    ] = None
    mode: Annotated[
        Literal["", "Allow", "Require"],
        Meta(
            description="Allow keeps accepting plaintext, and Require refuses it. Empty means "
            "Require as soon as no client uses plaintext."
        ),
    ] = ""
    secret_name: Annotated[
        Name,
        Meta(
            description="Your own Secret with tls.crt, tls.key and ca.crt. Without any Secret, the "
            "operator runs a CA."
        ),
    ] = ""
    secret_names: TlsSecretNames = TlsSecretNames()
    ca_overlap: Annotated[
        str,
        Meta(
            max_length=5,
            pattern=r"^([0-9]{1,4}[smh])?$",
            description="How long clients get to load a new CA before the nodes use it. Empty "
            "means 24h.",
            extra={"message": "up to four digits and s, m or h, like 10m or 72h"},
        ),
    ] = ""

    def secret_of(self, component: str) -> str:
        """Return the name of the user's Secret for a component, or "" if there is none."""
        return getattr(self.secret_names, component) or self.secret_name

    @property
    def ca_overlap_s(self) -> int:
        text = self.ca_overlap or "24h"
        return int(text[:-1]) * {"s": 1, "m": 60, "h": 3_600}[text[-1]]


class RemediationSpec(SpecSection, frozen=True, kw_only=True):
    """How the operator resolves a stuck Raft election."""

    mode: Annotated[
        Literal["Enforce", "DryRun", "Off"],
        Meta(
            description="Enforce acts on stuck elections, DryRun only reports, and Off disables "
            "detection."
        ),
    ] = "Enforce"
    window_seconds: Annotated[
        int,
        Meta(
            ge=10,
            le=3_600,
            description="How long an election must be stuck before the "
            "operator acts; at least ten times lock.electionTimeoutMs.max.",
        ),
    ] = 30
    cooldown_seconds: Annotated[
        int,
        Meta(
            ge=10, le=86_400, description="The wait after an action. It doubles with each action."
        ),
    ] = 300
    max_per_hour: Annotated[
        int,
        Meta(
            ge=0,
            le=6,
            description="The maximum actions per hour. Beyond it, the operator only alerts.",
        ),
    ] = 3


class LocalReference(SpecSection, frozen=True, kw_only=True):
    """A reference to an object in the same namespace."""

    name: Annotated[Name, Meta(min_length=1, description="A Secret with registry credentials.")]


class Toleration(SpecSection, frozen=True, kw_only=True):
    """A standard Kubernetes toleration."""

    key: Annotated[
        str,
        Meta(
            max_length=316,
            pattern=_KEY,
            extra={"message": "a taint's key like example.com/name"},
        ),
    ] = ""
    operator: Literal["Exists", "Equal"] = "Equal"
    value: LabelValue = ""
    effect: Literal["", "NoSchedule", "PreferNoSchedule", "NoExecute"] = ""
    toleration_seconds: int | None = None


class PodSpec(SpecSection, frozen=True, kw_only=True):
    """Settings that apply to every pod of the cluster."""

    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] = "IfNotPresent"
    image_pull_secrets: Annotated[list[LocalReference], Meta(max_length=16)] = []
    node_selector: Labels = {}
    tolerations: Annotated[list[Toleration], Meta(max_length=32)] = []
    affinity: Annotated[dict[str, Any], Meta(description="The affinity of all pods.")] = {}
    priority_class_name: Name = ""
    cpu_limit: Annotated[
        str,
        Meta(
            max_length=12,
            pattern=r"^([1-9][0-9]*m?)?$",
            description="The CPU limit for containers that have none, for a ResourceQuota on "
            "limits.cpu.",
            extra={"message": "cores or millicores, like 2 or 1500m"},
        ),
    ] = ""
    storage_class_name: Annotated[
        Name,
        Meta(
            description="The default StorageClass of the volumes. Empty means the default "
            "class. Immutable once the cluster has been ready."
        ),
    ] = ""
    labels: Annotated[
        Labels,
        Meta(description="Additional pod labels, except under app.kubernetes.io/ and dss.io/."),
    ] = {}
    annotations: Annotated[
        dict[str, Text],
        Meta(max_length=64, description="Additional pod annotations, except under dss.io/."),
    ] = {}
    user_ids: Annotated[
        Literal["", "Fixed", "Platform"],
        Meta(
            description="With Platform, the pods set no user or group IDs, so that a policy such "
            "as OpenShift's can assign them. Without such a policy, Redis cannot start. Empty "
            "means Fixed."
        ),
    ] = ""
