"""A backup of a large history, and its restore as a new cluster and into a running one."""

import json
import shutil

from benchmarks.scale.meter import Meter, expect
from benchmarks.task_history import fill_history


async def backups(meter: Meter, count: int) -> None:
    cluster = meter.cluster

    async def check_history() -> None:
        async with meter.client() as client:
            expect("the history", (await client.queue("tasks").stats())["history"], count)

    with meter.step("history: fill"):
        await fill_history(cluster, count)
    with meter.step("history: dss backup"):
        output = await meter.dss("backup", "--json", "--to", f"{cluster.data_dir}-backups")
    backup = json.loads(output)["location"]
    async with meter.client() as client:
        await client.queue("tasks").delete()
    with meter.step("history: dss queue restore"):
        await meter.dss("queue", "restore", "tasks", "--from", backup)
    await check_history()
    cluster.stop()
    shutil.rmtree(cluster.data_dir)
    with meter.step("history: dss restore"):
        await meter.dss("restore", "--from", backup, "--data-dir", str(cluster.data_dir))
    with meter.step("history: start the restored cluster"):
        cluster.start()
        await check_history()
