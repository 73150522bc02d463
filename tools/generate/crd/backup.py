"""The CustomResourceDefinition of DSSBackup."""

from typing import Any

from dss.deploy.backup_crd import KIND, VOLUME_RETAINED
from dss.deploy.backup_spec import BackupSpec
from tools.generate.crd.cluster import definition
from tools.generate.crd.rules import BACKUP_ROOT_RULES, BACKUP_RULES
from tools.generate.crd.schema import Schema, schema_of
from tools.generate.crd.status import generation, status_schema


def render_backup_crd() -> dict[str, Any]:
    """Return the CustomResourceDefinition of DSSBackup."""
    spec = schema_of(BackupSpec(), BACKUP_RULES, {}, exclude=frozenset())
    spec["required"] = ["cluster", "to"]
    for name in spec["required"]:
        del spec["properties"][name]["default"]
    spec["properties"]["cluster"]["minLength"] = 1
    head = {
        "description": "A one-off or scheduled backup of a DSSCluster.",
        "required": ["spec"],
        "x-kubernetes-validations": BACKUP_ROOT_RULES,
    }
    return definition(KIND, head, spec, _status(), _columns())


def _status() -> Schema:
    def text(description: str) -> Schema:
        return {"type": "string", "description": description}

    def count(description: str) -> Schema:
        return {"type": "integer", "format": "int64", "description": description}

    ended = {
        "at": text("When the backup ended.") | {"format": "date-time"},
        "job": text("The Job that ran the backup."),
    }
    success = ended | {
        "path": text("The backup's folder, for use as spec.restoreFrom.path of a DSSCluster."),
        "bytes": count("The backup's size in bytes."),
        "cacheError": text("Why the backup lacks cache values. Absent if it has them all."),
        "retentionError": text("Why older backups were not deleted. Absent if retention worked."),
    }
    previous = {
        "path": success["path"],
        "messages": count("The number of queue messages in the backup."),
    }
    failure = ended | {
        "message": text("The cause of the failure."),
        "cacheError": text("Why the backup lacks cache values, if that is the cause."),
    }
    status = ready_status(
        {
            "lastSuccessfulBackup": {"type": "object", "properties": success},
            "lastFailure": {"type": "object", "properties": failure},
            "previousClusters": {
                "type": "array",
                "description": "The last backup of each previous cluster with this name, newest "
                "first. Retention never deletes the backups of these clusters.",
                "x-kubernetes-list-type": "atomic",
                "items": {"type": "object", "properties": previous},
            },
        }
    )
    condition = status["properties"]["conditions"]["items"]["properties"]
    condition["type"] = text(f"The condition type: Ready, or {VOLUME_RETAINED} for a PVC.")
    return status


def ready_status(properties: Schema) -> Schema:
    """Return the schema of a status with `properties`, whose only condition is Ready."""
    conditions = status_schema()["properties"]["conditions"]
    observed = generation("The spec generation that the operator last observed, or -1.")
    conditions["items"]["properties"] |= {
        "type": {"type": "string", "description": "The condition type: Ready."},
        "observedGeneration": observed,
    }
    return {
        "type": "object",
        "description": "The observed state. Only the operator writes it.",
        "properties": {"observedGeneration": observed, "conditions": conditions, **properties},
    }


def _columns() -> list[Schema]:
    ready, last = '.status.conditions[?(@.type=="Ready")]', ".status.lastSuccessfulBackup"
    return [
        {"name": "Cluster", "type": "string", "jsonPath": ".spec.cluster"},
        {"name": "Schedule", "type": "string", "jsonPath": ".spec.schedule"},
        {"name": "State", "type": "string", "jsonPath": f"{ready}.reason"},
        {"name": "Last success", "type": "date", "jsonPath": f"{last}.at"},
        {"name": "Message", "type": "string", "jsonPath": f"{ready}.message", "priority": 1},
        {"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"},
    ]
