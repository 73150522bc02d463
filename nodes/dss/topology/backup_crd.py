"""The DSSBackup resource: its definition, and from its `spec` to the model."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.topology.backup_spec import BackupSpec
from dss.topology.crd import definition, with_defaults
from dss.topology.crd_rules import BACKUP_ROOT_RULES, BACKUP_RULES
from dss.topology.crd_schema import Schema, schema_of
from dss.topology.crd_status import status_schema

KIND: Final = "DSSBackup"
PLURAL: Final = "dssbackups"


def render_backup_crd() -> dict[str, Any]:
    """The CustomResourceDefinition."""
    spec = schema_of(BackupSpec(), BACKUP_RULES, {}, leave_out=frozenset())
    spec["required"] = ["cluster", "to"]
    for name in spec["required"]:
        del spec["properties"][name]["default"]
    spec["properties"]["cluster"]["minLength"] = 1
    head = {
        "description": "Backups of a DSSCluster: one, or by a schedule.",
        "required": ["spec"],
        "x-kubernetes-validations": BACKUP_ROOT_RULES,
    }
    return definition(KIND, head, spec, _status(), _columns())


def backup_of_resource(obj: dict[str, Any]) -> BackupSpec:
    """What a DSSBackup object asks for. Empty fields of a newer CRD are passed over.

    Raises:
        ConfigProblem: naming the field that is not understood.
    """
    try:
        return msgspec.convert(
            with_defaults(msgspec.to_builtins(BackupSpec()), obj["spec"]), BackupSpec
        )
    except msgspec.ValidationError as error:
        raise ConfigProblem(f"spec: {str(error).replace('$.', 'spec.')}.") from None


def _status() -> Schema:
    def text(description: str) -> Schema:
        return {"type": "string", "description": description}

    def count(description: str) -> Schema:
        return {"type": "integer", "format": "int64", "description": description}

    conditions = status_schema()["properties"]["conditions"]
    looked_at = count("The generation of the spec that was looked at.")
    conditions["items"]["properties"] |= {"type": text("Ready."), "observedGeneration": looked_at}
    ended = {"at": text("When it ended.") | {"format": "date-time"}, "job": text("Its Job.")}
    success = ended | {
        "path": text("Its folder: what spec.restoreFrom.path of a DSSCluster takes."),
        "bytes": count("Its size."),
    }
    previous = {"path": success["path"], "messages": count("The number of messages in it.")}
    return {
        "type": "object",
        "description": "What the operator sees; written by it alone.",
        "properties": {
            "observedGeneration": looked_at,
            "conditions": conditions,
            "lastSuccessfulBackup": {"type": "object", "properties": success},
            "lastFailure": {"type": "object", "properties": ended | {"message": text("Why.")}},
            "previousClusters": {
                "type": "array",
                "description": "The last backup of each previous cluster with this name, newest "
                "first. Retention never deletes the backups of these clusters.",
                "x-kubernetes-list-type": "atomic",
                "items": {"type": "object", "properties": previous},
            },
        },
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
