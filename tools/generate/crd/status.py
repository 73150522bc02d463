"""The schema of a DSSCluster's `status`, and the columns of `kubectl get dss`."""

from typing import Final

from tools.generate.crd.schema import Schema

CONDITIONS: Final = ("Ready", "Progressing", "Degraded", "ElectionStuck", "MonitoringReady")


def _text(description: str) -> Schema:
    return {"type": "string", "description": description}


def _time(description: str) -> Schema:
    return {"type": "string", "format": "date-time", "description": description}


def _count(description: str) -> Schema:
    return {"type": "integer", "format": "int64", "minimum": 0, "description": description}


def generation(description: str) -> Schema:
    """Return the schema of an `observedGeneration`. It has no minimum, because it starts at -1."""
    return {"type": "integer", "format": "int64", "description": description}


def _condition() -> Schema:
    return {
        "type": "object",
        "required": ["type", "status", "reason", "message", "lastTransitionTime"],
        "properties": {
            "type": _text(
                f"The condition type: {', '.join(CONDITIONS)}, Spread, "
                "SpecWarning, or Restored with "
                "spec.restoreFrom."
            ),
            "status": _text("Whether the condition is true.")
            | {"enum": ["True", "False", "Unknown"]},
            "reason": _text("A machine-readable reason."),
            "message": _text("A human-readable explanation."),
            "lastTransitionTime": _time("When the status changed."),
            "observedGeneration": generation(
                "The spec generation last observed. For Ready, the one last fully applied."
            ),
        },
    }


def _member() -> Schema:
    return {
        "type": "object",
        "required": ["id"],
        "properties": {
            "id": _text("The node's id, like lock-1."),
            "pod": _text("The node's pod."),
            "role": _text("The Raft role, such as leader. Empty if the node does not respond."),
            "healthy": {"type": "boolean", "description": "The node's pod is ready."},
            "caughtUp": {
                "type": "boolean",
                "description": "The node has applied its leader's committed entries.",
            },
            "message": _text("Why the node is unhealthy."),
            "image": _text("The pod's image."),
            "version": _text("The DSS version. Absent if the node does not respond."),
            "featureLevel": _count(
                "The node's highest feature level, capped by spec.featureLevelMax."
            ),
        },
    }


def _role(name: str) -> Schema:
    schema: Schema = {
        "type": "object",
        "description": f"The {name} nodes.",
        "properties": {
            "ready": _text("Ready and desired nodes, like 3/3."),
            "replicas": _count("The desired number of nodes."),
            "readyReplicas": _count("The number of ready nodes."),
            "members": {
                "type": "array",
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["id"],
                "items": _member(),
            },
        },
    }
    if name == "queue":
        missing = "Partitions with fewer live replicas than the replication factor."
        schema["properties"] |= {
            "underReplicated": _count(missing),
            "partitions": _count("The partition count of the data on the volumes."),
            "replicationFactor": _count("The replication factor of the data on the volumes."),
            "selector": _text("The label selector of the queue pods, for the scale subresource."),
        }
    return schema


def _redis() -> Schema:
    return {
        "type": "object",
        "description": "The managed Redis. Absent with an external one.",
        "properties": {
            "replicas": _count("The current number of servers."),
            "state": _text("A pair's state: replicated, alone, single or no_primary."),
            "primary": _text("A pair's primary: redis-1 or redis-2."),
        },
    }


def _remediation() -> Schema:
    row = {
        "at": _time("When the action was chosen."),
        "groupId": _count("The Raft group."),
        "action": _text("backoff, restart or alert."),
        "member": _text("The target node."),
        "term": _count("The Raft term at that time."),
        "outcome": _text("done, dry-run, or why the action failed."),
        "recoveredAt": _time("When the group had a leader again."),
    }
    counters = ("attempts", "backoffs", "restarts", "alerts", "recoveries")
    return {
        "type": "object",
        "description": "The actions taken on stuck elections. The operator resumes from them "
        "after a restart.",
        # Preserve counters that a newer operator writes while an older CRD is installed.
        "x-kubernetes-preserve-unknown-fields": True,
        "properties": {
            **{name: _count("The total since the cluster was created.") for name in counters},
            "lastActionAt": _time("When the operator last acted."),
            "cooldownUntil": _time("The earliest time of the next action."),
            "history": {
                "type": "array",
                "maxItems": 10,
                "x-kubernetes-list-type": "atomic",
                "items": {
                    "type": "object",
                    "x-kubernetes-preserve-unknown-fields": True,
                    "properties": row,
                },
            },
        },
    }


def _tls() -> Schema:
    def names(description: str) -> Schema:
        schema = {"type": "array", "x-kubernetes-list-type": "atomic", "items": {"type": "string"}}
        return schema | {"description": description}

    return {
        "type": "object",
        "description": "The state of TLS. Absent if the cluster does not use it.",
        "properties": {
            "mode": _text("The weakest mode of any node: off, allow or require."),
            "caConfigMap": _text("The ConfigMap whose ca.crt clients must trust."),
            "certificateExpiresAt": _time("When the first of the certificates expires."),
            "caExpiresAt": _time("When the first of their CAs expires."),
            "caRotation": _text("What the change of CA is waiting for. Absent if there is none."),
            "plaintextNodes": names("The nodes that have a link without TLS."),
            "plaintextClients": names("Up to 20 clients that used plaintext in the last minute."),
        },
    }


def status_schema() -> Schema:
    return {
        "type": "object",
        "description": "The observed state. Only the operator writes it.",
        "properties": {
            "observedGeneration": generation(
                "The latest spec generation that is applied to all objects and pods, or -1."
            ),
            "conditions": {
                "type": "array",
                "maxItems": 16,  # bounds the cost of CEL rules that scan the conditions
                "x-kubernetes-list-type": "map",
                "x-kubernetes-list-map-keys": ["type"],
                "items": _condition(),
            },
            "leader": _text("The Raft leader of the lock nodes."),
            "term": _count("The leader's Raft term."),
            "featureLevel": _count(
                "The data's feature level. Images that support less cannot run."
            ),
            "lock": _role("lock"),
            "queue": _role("queue"),
            "cache": _role("cache"),
            "redis": _redis(),
            "operator": _text(
                "The Lease of the managing operator. Other operators ignore the cluster."
            ),
            "endpoints": {
                "type": "object",
                "description": "The client URL of each service.",
                "additionalProperties": {"type": "string"},
            },
            "remediation": _remediation(),
            "tls": _tls(),
        },
    }


def printer_columns() -> list[Schema]:
    ready = '.status.conditions[?(@.type=="Ready")]'
    return [
        {"name": "Ready", "type": "string", "jsonPath": f"{ready}.status"},
        {"name": "Leader", "type": "string", "jsonPath": ".status.leader"},
        {"name": "Term", "type": "integer", "jsonPath": ".status.term"},
        {"name": "Locks", "type": "string", "jsonPath": ".status.lock.ready"},
        {"name": "Queues", "type": "string", "jsonPath": ".status.queue.ready"},
        {"name": "Caches", "type": "string", "jsonPath": ".status.cache.ready"},
        {"name": "TLS", "type": "string", "jsonPath": ".status.tls.mode", "priority": 1},
        {"name": "Reason", "type": "string", "jsonPath": f"{ready}.reason", "priority": 1},
        {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
    ]
