"""CEL validation rules for the CRDs: constraints between fields, and immutable fields.

The API server enforces these rules. Each message states what was expected and why, or what to do
instead.
"""

from typing import Final

from tools.generate.crd.schema import Rules, Schema

VOLUME_BYTES_MIN: Final = "128Mi"
"""The smallest volume. A node preallocates 16 MiB log segments and also keeps two snapshots."""
NAME_PATTERN: Final = "^[a-z]([-a-z0-9]{0,38}[a-z0-9])?$"
"""A valid cluster name: a DNS label of at most 40 characters.

The cluster name is part of each StatefulSet's name. Kubernetes appends 11 characters to that name
to form the pods' revision label, which may not exceed 63 characters.
"""
_KEY: Final = "^([a-z0-9]([-a-z0-9.]*[a-z0-9])?/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$"
_RESOURCE: Final = (
    "k in ['cpu', 'memory', 'ephemeral-storage'] || k.startsWith('hugepages-') || k.contains('/')"
)
_WITH_VOLUMES: Final = ("lock", "queue", "cache", "redis", "monitoring.prometheus")


def _rule(rule: str, message: str, field: str = "") -> Schema:
    found = {"rule": rule, "message": message}
    return found | ({"fieldPath": f".{field}"} if field else {})


def _immutable(path: str, reason: str, field: str = "") -> Schema:
    """Return a CEL rule that forbids changing `field`, or the whole value if `field` is empty."""
    new, old = (f"self.{field}", f"oldSelf.{field}") if field else ("self", "oldSelf")
    message = f"spec.{path} cannot change: {reason}; put the old value back"
    found: Schema = {"rule": f"{new} == {old}", "message": message}
    found["reason"] = "FieldValueForbidden"
    return found | ({"fieldPath": f".{field}"} if field else {})


_SERVED: Final = (
    "has(oldSelf.status) && has(oldSelf.status.conditions) && "
    "oldSelf.status.conditions.exists(c, c.type == 'Ready' && c.reason != 'Forming')"
)


def _immutable_once_ready(path: str, reason: str) -> Schema:
    """Return a CEL rule that forbids changing `spec.<path>` after the cluster is first ready.

    Until then the user must be able to fix a value that prevents startup, such as a StorageClass
    that does not exist.
    """
    return {
        "rule": f"self.spec.{path} == oldSelf.spec.{path} || !({_SERVED})",
        "message": f"spec.{path} cannot change: {reason}; put the old value back",
        "reason": "FieldValueForbidden",
        "fieldPath": f".spec.{path}",
    }


def _grow_only(path: str) -> Schema:
    """Return a CEL rule that forbids lowering the volume size at `spec.<path>`.

    The rule applies only after the cluster has become ready for the first time. As an exception,
    the user may lower the size to revert a volume expansion that was refused or is unfinished.
    """
    refused = "oldSelf.status.conditions.exists(c, c.reason in ['ApplyRefused', 'Growing'])"
    smaller = f"quantity(self.spec.{path}).isLessThan(quantity(oldSelf.spec.{path}))"
    return _immutable_once_ready(path, "") | {
        "rule": f"!{smaller} || !({_SERVED}) || {refused}",
        "message": f"spec.{path} cannot shrink: volumes only grow; put the old value back",
    }


def _size(path: str) -> list[Schema]:
    return [
        _rule(
            f"!self.matches('^[1-9][0-9]*(Mi|Gi|Ti)$') || "
            f"!quantity(self).isLessThan(quantity('{VOLUME_BYTES_MIN}'))",
            f"spec.{path}: expected at least {VOLUME_BYTES_MIN}",
        ),
    ]


def _resources(path: str) -> list[Schema]:
    amount = "quantity(string(self.{}[k]))"
    return [
        _rule(
            "self.requests.all(k, !(k in self.limits) || "
            f"{amount.format('requests')}.compareTo({amount.format('limits')}) <= 0)",
            f"spec.{path}: expected every request to be at most its limit",
        ),
        _rule(
            f"self.requests.all(k, {_RESOURCE}) && self.limits.all(k, {_RESOURCE})",
            f"spec.{path}: expected cpu, memory, ephemeral-storage, hugepages-… or a name with a "
            "domain like example.com/gpu",
        ),
    ]


def _storage_class(part: str) -> Schema:
    """Return a CEL rule that fixes the StorageClass of a component that has volumes already."""
    path = f"{part}.storage.storageClassName"
    found = _immutable_once_ready(path, "volumes are bound to their class")
    if part == "monitoring.prometheus":
        found["rule"] += f" || !oldSelf.spec.{part}.enabled"
    return found


def _service(path: str) -> list[Schema]:
    return [
        _rule(
            f"self.annotations.all(k, k.matches('{_KEY}') && !k.startsWith('dss.io/'))",
            f"spec.{path}: expected annotations like example.com/name, and none under dss.io/",
        ),
        _rule(
            "size(self.loadBalancerSourceRanges) == 0 || (self.type == 'LoadBalancer' && "
            "self.loadBalancerSourceRanges.all(r, isCIDR(r)))",
            f"spec.{path}: expected loadBalancerSourceRanges like 10.0.0.0/8, and only with type: "
            "LoadBalancer",
        ),
    ]


def _bucket(path: str) -> Schema:
    return _rule(
        "self.bucket != '' || self.secretName == ''",
        f"spec.{path}: expected a bucket with secretName",
    )


def _redis_limit(root: str) -> str:
    return f"quantity(string({root}.spec.redis.resources.limits['memory'])).asApproximateFloat()"


def _redis_fits(root: str) -> str:
    """Return a CEL test that Redis's memory limit is twice its maxmemory, which the volume caps."""
    redis = f"{root}.spec.redis"
    limit = _redis_limit(root)
    return (
        f"(!('memory' in {redis}.resources.limits) || "
        f"{limit} >= double({redis}.maxmemoryMiB) * 2097152.0 || "
        f"{limit} * 2.0 >= quantity({redis}.storage.size).asApproximateFloat())"
    )


ROOT_RULES: Final = [
    _rule(
        f"self.metadata.name.matches('{NAME_PATTERN}')",
        "metadata.name: expected at most 40 characters, a-z, 0-9 and '-', beginning with a letter: "
        "Services and pods are named after it",
    ),
    _immutable_once_ready("pod.storageClassName", "volumes are bound to their class"),
    _immutable_once_ready("redis.maxmemoryMiB", "")
    | {
        "rule": f"self.spec.redis.maxmemoryMiB >= oldSelf.spec.redis.maxmemoryMiB || !({_SERVED})",
        "message": "spec.redis.maxmemoryMiB cannot shrink: Redis loads its whole data set at "
        "startup; put the old value back",
    },
    # Only a change is refused, so that the manifest of an existing cluster can still be applied.
    _rule(
        f"{_redis_fits('self')} || !self.spec.redis.enabled || "
        f"(!{_redis_fits('oldSelf')} && {_redis_limit('self')} >= {_redis_limit('oldSelf')})",
        "spec.redis.resources.limits: expected at least twice maxmemoryMiB of memory: Redis would "
        "be OOM-killed; raise the limit, or put the old value back",
        "spec.redis.resources.limits",
    ),
    _immutable_once_ready(
        "restoreFrom", "only a new cluster can be restored, and only a ready one can drop the field"
    )
    | {
        "rule": "self.spec.restoreFrom == oldSelf.spec.restoreFrom || "
        f"(self.spec.restoreFrom.path == '' && {_SERVED})"
    },
    *(_grow_only(f"{part}.storage.size") for part in _WITH_VOLUMES),
    *(_storage_class(part) for part in _WITH_VOLUMES),
]

RULES: Final[Rules] = {
    "": [
        _rule(
            "self.remediation.windowSeconds * 1000 >= 10 * self.lock.electionTimeoutMs.max",
            "spec.remediation.windowSeconds: expected ten times lock.electionTimeoutMs.max or "
            "more, so that a slow election is not mistaken for a stuck one",
            "remediation.windowSeconds",
        ),
        _rule(
            "self.tls.secretName != '' || [self.tls.secretNames].all(n, "
            "(n.lock == '' && n.queue == '' && n.cache == '' && n.redis == '') || "
            "(n.lock != '' && n.queue != '' && n.cache != '' && "
            "(n.redis != '' || !self.redis.enabled)))",
            "spec.tls.secretNames: expected a Secret for each of lock, queue, cache and the "
            "managed Redis, or tls.secretName for the rest",
            "tls.secretNames",
        ),
    ],
    "lock": [
        _rule(
            "self.replicas % 2 == 1",
            "spec.lock.replicas: expected an odd number: an even number adds no fault tolerance",
            "replicas",
        ),
        _rule(
            "self.electionTimeoutMs.min > 2 * self.heartbeatMs",
            "spec.lock.electionTimeoutMs.min: expected more than twice heartbeatMs: one late "
            "heartbeat must not start an election",
            "electionTimeoutMs.min",
        ),
        _rule(
            "2 * self.electionTimeoutMs.max >= 3 * self.electionTimeoutMs.min",
            "spec.lock.electionTimeoutMs.max: expected at least 1.5 times min: a narrow range "
            "causes split votes",
            "electionTimeoutMs.max",
        ),
    ],
    "queue": [
        _rule(
            "self.replicationFactor <= self.replicas",
            "spec.queue.replicationFactor: expected at most queue.replicas: each replica of a "
            "partition needs its own node",
            "replicationFactor",
        ),
        _immutable(
            "queue.replicationFactor", "changing the number of replicas of a partition is not "
            "supported", "replicationFactor"
        ),
        _immutable("queue.partitions", "messages would land in other partitions", "partitions"),
    ],
    "cache": [
        _rule(
            "!('memory' in self.resources.limits) || "
            "quantity(string(self.resources.limits['memory']))"
            ".asApproximateFloat() > double(self.capacityMiB) * 1048576.0",
            "spec.cache.resources.limits: expected more memory than capacityMiB: a full cache "
            "would be OOM-killed",
        )
    ],
    "redis": [
        _rule(
            "(self.enabled ? 1 : 0) + (self.externalUrl != '' ? 1 : 0) + "
            "(self.secretRef.name != '' ? 1 : 0) == 1",
            "spec.redis: expected exactly one of enabled: true, externalUrl and secretRef.name: a "
            "cache has one backing store (set enabled: false to use your own Redis)",
        ),
        _rule(
            "self.caSecretName == '' || self.secretRef.name != '' || "
            "self.externalUrl.startsWith('rediss')",
            "spec.redis.caSecretName: expected an external Redis with a rediss:// URL",
            "caSecretName",
        ),
        _rule(
            "self.enabled || !has(self.replicas)",
            "spec.redis.replicas: expected no value with an external Redis",
            "replicas",
        ),
        _immutable("redis.enabled", "the cached data would be left behind", "enabled"),
    ],
    "redis.externalUrl": [
        _rule(
            "self == '' || self.matches("
            "'^rediss?(://[^@/?#]+|[+]sentinel://[^@/?#]+/[^@/?#]+)(/[0-9]{1,5})?$')",
            "spec.redis.externalUrl: expected redis://host[:port][/db], the same with rediss:// "
            "(TLS), or redis+sentinel://host,host2/NAME[/db], without a password: put a URL that "
            "has a password into a Secret and set secretRef",
        )
    ],
    "monitoring": [
        _rule(
            "!self.grafana.enabled || self.prometheus.enabled",
            "spec.monitoring.grafana.enabled: expected false without prometheus.enabled: "
            "Prometheus is Grafana's data source",
            "grafana.enabled",
        )
    ],
    "monitoring.prometheus.alertmanagers[]": [
        _rule(
            "(self.username == '' || self.secretName != '') && "
            "(self.caSecretName == '' || self.url.startsWith('https'))",
            "spec.monitoring.prometheus.alertmanagers: expected secretName with username, and an "
            "https:// URL with caSecretName",
        )
    ],
    "ingress": [
        _rule(
            "!self.enabled || self.host != ''",
            "spec.ingress.host: expected a host name when ingress.enabled is true",
            "host",
        ),
        # An ingress that an earlier CRD admitted stays valid, so that its manifest still applies.
        _rule(
            "!self.enabled || self.tls.secretName != '' || (has(self.plaintext) ? self.plaintext : "
            "oldSelf.hasValue() && oldSelf.value().enabled && "
            "oldSelf.value().tls.secretName == '' && !has(oldSelf.value().plaintext))",
            "spec.ingress.tls.secretName: expected a certificate, or bearer tokens travel in "
            "plaintext; if TLS ends in front of the ingress, set spec.ingress.plaintext: true",
            "tls.secretName",
        )
        | {"optionalOldSelf": True},
    ],
    "ingress.annotations": [
        _rule(
            f"self.all(k, k.matches('{_KEY}'))",
            "spec.ingress.annotations: expected names like example.com/name",
        )
    ],
    "restoreFrom": [
        _rule(
            "(self.claimName != '' ? 1 : 0) + (self.s3.bucket != '' ? 1 : 0) == "
            "(self.path != '' ? 1 : 0)",
            "spec.restoreFrom: expected the path of one backup, with either claimName or s3.bucket",
        ),
    ],
    "restoreFrom.s3": [_bucket("restoreFrom.s3")],
    "pod.nodeSelector": [
        _rule(
            f"self.all(k, k.matches('{_KEY}'))",
            "spec.pod.nodeSelector: expected names of labels like kubernetes.io/arch",
        )
    ],
    "pod.tolerations[]": [
        _rule(
            "self.key != '' || self.operator == 'Exists'",
            "spec.pod.tolerations: expected operator: Exists where there is no key",
        ),
        _rule(
            "self.operator == 'Equal' || self.value == ''",
            "spec.pod.tolerations: expected no value with operator: Exists",
        ),
        _rule(
            "!has(self.tolerationSeconds) || self.effect == 'NoExecute'",
            "spec.pod.tolerations: expected effect: NoExecute with tolerationSeconds",
        ),
    ],
    "pod.labels": [
        _rule(
            f"self.all(k, k.matches('{_KEY}'))",
            "spec.pod.labels: expected names like team or example.com/team",
        ),
        _rule(
            "self.all(k, !k.startsWith('app.kubernetes.io/') && !k.startsWith('dss.io/'))",
            "spec.pod.labels: the prefixes app.kubernetes.io/ and dss.io/ are reserved for the "
            "operator: choose another name",
        ),
    ],
    "pod.annotations": [
        _rule(
            f"self.all(k, k.matches('{_KEY}'))",
            "spec.pod.annotations: expected names like example.com/name",
        ),
        _rule(
            "self.all(k, !k.startsWith('dss.io/'))",
            "spec.pod.annotations: the prefix dss.io/ is reserved for the operator: choose "
            "another name",
        ),
    ],
    **{f"{part}.storage.size": _size(f"{part}.storage.size") for part in _WITH_VOLUMES},
    **{
        f"{part}.service": _service(f"{part}.service")
        for part in ("lock", "queue", "cache", "monitoring.prometheus", "monitoring.grafana")
    },
    **{
        f"{part}.resources": _resources(f"{part}.resources")
        for part in (
            "lock", "queue", "cache", "redis", "monitoring.prometheus", "monitoring.grafana"
        )
    },
}  # fmt: skip

BACKUP_ROOT_RULES: Final = [
    _rule(
        "self.metadata.name.matches('^[-a-z0-9]{1,45}$')",
        "metadata.name: expected at most 45 characters, a-z, 0-9 and '-': Jobs are named after it",
    )
]

BACKUP_RULES: Final[Rules] = {
    "cluster": [_immutable("cluster", "backups of one cluster would replace those of another")],
    "to": [
        _rule(
            "(self.claimName != '') != (self.s3.bucket != '')",
            "spec.to: expected either claimName or s3.bucket",
        )
    ],
    "to.s3": [_bucket("to.s3")],
    "schedule": [
        _rule(
            "(self == '') == (oldSelf == '')",
            "spec.schedule cannot be added or removed: create another DSSBackup, or set suspend",
        )
    ],
    "resources": _resources("resources"),
}
