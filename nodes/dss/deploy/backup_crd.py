"""The names of the DSSBackup resource, and the parser for its `spec`."""

from typing import Any, Final

import msgspec

from dss.base.cron_steps import step_problem
from dss.base.errors import ConfigProblem
from dss.deploy.backup_spec import BackupSpec
from dss.deploy.crd import with_defaults

KIND: Final = "DSSBackup"
PLURAL: Final = "dssbackups"
VOLUME_RETAINED: Final = "VolumeRetained"
"""The condition that says whether the backups on a PVC would outlive their namespace."""


def backup_of_resource(obj: dict[str, Any]) -> BackupSpec:
    """Parse the `spec` of a DSSBackup object.

    Unknown fields are ignored if they are empty, because a newer CRD may have added them.

    Raises:
        ConfigProblem: a field is unknown or invalid; the message names the field.
    """
    try:
        spec = msgspec.convert(
            with_defaults(msgspec.to_builtins(BackupSpec()), obj["spec"]), BackupSpec
        )
    except msgspec.ValidationError as error:
        raise ConfigProblem(f"spec: {str(error).replace('$.', 'spec.')}.") from None
    if problem := step_problem(spec.schedule):  # Kubernetes would accept it.
        raise ConfigProblem(f"spec.schedule: {problem}.")
    if both := set(spec.include) & set(spec.exclude):
        raise ConfigProblem(f"spec.include and spec.exclude both have {min(both)}: remove one.")
    return spec
