"""The Argo CD health checks, run by Lua 5.1 on the statuses that the operator computes."""

from pathlib import Path

import pytest
import yaml
from lupa.lua51 import LuaRuntime

from helpers.in_process.operator.backups import BackupLab
from helpers.in_process.operator.changes import NEW, ChangesLab, scenario, serving
from helpers.in_process.operator.reconciler import Lab

SAMPLE = Path(__file__).parents[4] / "manifests/samples/argocd-health.yaml"
SCRIPTS = yaml.safe_load(SAMPLE.read_text())["data"]
SANDBOX = (
    "function(code, obj) return setfenv(assert(loadstring(code)), {obj=obj, ipairs=ipairs})() end"
)
JOB = "b-backup-1"


def health(obj):
    """Return the health status and message, computed without Lua's libraries, as in Argo CD."""
    lua = LuaRuntime()
    lua.execute('debug.setmetatable("", nil)')
    script = SCRIPTS[f"resource.customizations.health.dss.io_{obj['kind']}"]
    result = lua.eval(SANDBOX)(script, lua.table_from(obj, recursive=True))
    return f"{result.status}/{result.message}"


async def states_until_settled(lab):
    """Return the distinct health statuses that a cluster passes through, in order."""
    states, run_rounds = [health(lab.resource)], lab.run_rounds

    async def recording(count):
        await run_rounds(count)
        states.append(health(lab.resource))

    lab.run_rounds = recording
    await lab.converge()
    names = [state.partition("/")[0] for state in states]
    return [name for at, name in enumerate(names) if names[at - 1 : at] != [name]]


@pytest.mark.parametrize("file", ["crd", "backup-crd", "queue-crd", "user-crd"])
def test_resource_that_the_operator_has_not_seen__is_progressing_for_flux_and_argo_cd(file):
    crd = yaml.safe_load((SAMPLE.parents[1] / f"{file}.yaml").read_text())["spec"]
    status = crd["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]
    # Flux waits only if the field exists, and differs from the generation.
    assert status["default"] == {"observedGeneration": -1}
    # The operator of 0.3.0 copies the default into the Ready condition.
    for fields in (status["properties"], status["properties"]["conditions"]["items"]["properties"]):
        assert "minimum" not in fields["observedGeneration"]
    new = {"kind": crd["names"]["kind"], "metadata": {"generation": 1}, "status": status["default"]}
    assert health(new).startswith("Progressing/Waiting for the operator")


@scenario
async def test_new_cluster__progressing_then_healthy():
    assert await states_until_settled(ChangesLab()) == ["Progressing", "Healthy"]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("change", [{"image": NEW}, {"lock": {"replicas": 5}}])
@scenario
async def test_spec_change__progressing_until_it_is_rolled_out(change):
    lab = await serving()
    lab.want(**change)
    assert await states_until_settled(lab) == ["Progressing", "Healthy"]


@scenario
async def test_only_lock_node_restarts_as_planned__progressing():
    lab = await serving(lock={"replicas": 1})
    lab.want(lock={"replicas": 1, "heartbeatMs": 60})
    assert await states_until_settled(lab) == ["Progressing", "Healthy"]


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(
    ("change", "silent", "expected"),
    [
        ({"paused": True, "image": NEW}, set(), "Suspended/Paused"),
        ({"paused": True}, {"lock-2"}, "Degraded/MembersNotReady"),
        ({"lock": {"replicas": 2}}, set(), "Degraded/InvalidSpec"),
        ({"image": "dss-node:0.3.0"}, set(), "Degraded/NotSupported"),
        ({}, {"lock-2"}, "Degraded/MembersNotReady: not ready: lock-2"),
        ({}, {"redis-1"}, "Degraded/RedisUnavailable"),
    ],
)
@scenario
async def test_cluster_state__has_its_health(change, silent, expected):
    lab = await serving()
    lab.want(**change)
    lab.nodes.silent = silent
    await lab.run_rounds(4)
    assert health(lab.resource).startswith(expected)


@scenario
async def test_operator_cannot_reach_the_nodes__unknown():
    lab = Lab()
    await lab.formed()
    lab.nodes.silent = {"lock-1", "lock-2", "lock-3"}
    await lab.sample()
    assert health(lab.resource).startswith("Unknown/NodesUnreachable")


def backup_health(backup):
    return health(backup.api.get("dssbackups", backup.name))


@scenario
async def test_single_backup__follows_its_cluster_and_jobs():
    lab = Lab()
    backup = BackupLab(lab)
    assert backup_health(backup).startswith("Progressing/Waiting for the operator")
    await lab.reconcile()
    await backup.reconcile()
    assert backup_health(backup).startswith("Progressing/Waiting: ")
    await lab.formed()
    await backup.reconcile()
    assert backup_health(backup).startswith("Progressing/Running")
    backup.fail(JOB, "no room")
    await backup.reconcile()
    assert backup_health(backup).startswith("Degraded/Failed")
    backup.api.edit("dssbackups", "b", lambda obj: obj["spec"].update(keep=1))
    assert backup_health(backup).startswith("Progressing/Waiting for the operator")
    await backup.reconcile()
    backup.succeed("b-backup-2", retention_error="denied")
    await backup.reconcile()
    assert backup_health(backup).startswith("Healthy/Succeeded")


@pytest.mark.parametrize(
    ("spec", "after_s", "expected"),
    [
        ({}, 1, "Healthy/Scheduled"),
        ({}, 10**7, "Degraded/Overdue"),
        ({"suspend": True}, 1, "Healthy/Suspended"),
        ({"suspend": True, "cluster": "other"}, 1, "Healthy/Suspended"),
        ({"to": {"claimName": "typo"}}, 1, "Degraded/MissingDependency"),
        ({"cluster": "other"}, 1, "Degraded/NoCluster"),
        ({"keep": "many"}, 1, "Degraded/Refused"),
    ],
)
@scenario
async def test_scheduled_backup__has_its_health(spec, after_s, expected):
    lab = Lab()
    await lab.formed()
    backup = BackupLab(lab, schedule="0 3 * * *", **spec)
    await backup.reconcile(after_s)
    assert backup_health(backup).startswith(expected)
