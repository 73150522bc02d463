"""The `schedule` of a DSSBackup."""

import pytest

from dss.base.errors import ConfigProblem
from dss.deploy.backup_crd import backup_of_resource


@pytest.mark.parametrize("schedule", ["*/90 * * * *", "0 */36 * * *", "0 3 ?/45 * ?"])
def test_step_beyond_its_range__is_refused(schedule):
    with pytest.raises(ConfigProblem, match=r"spec\.schedule: the step"):
        backup_of_resource({"spec": {"cluster": "dss", "schedule": schedule}})


@pytest.mark.parametrize("schedule", ["", "@daily", "0 */6 * * *", "0 */24 ? * MON-FRI/2"])
def test_usual_schedule__is_accepted(schedule):
    spec = backup_of_resource({"spec": {"cluster": "dss", "schedule": schedule}})
    assert spec.schedule == schedule
