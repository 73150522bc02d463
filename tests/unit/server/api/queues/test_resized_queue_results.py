"""The records of ended tasks stay readable when a DSSQueue changes their queue's partitions."""

import pytest

from helpers.in_process.task_jobs import task_headers, with_jobs

KEYS = "abcdefghijkl"
"""These keys reach each of four partitions."""


async def resize(jobs, partitions):
    managed = {"by": "DSSQueue ns/jobs", "settings": ["partitions"], "enforced": True}
    await jobs.configure(partitions=partitions, managed=managed)


async def results_of(jobs, task_id):
    """Return the results that the three nodes report, over HTTP and on the streams."""
    found = {(await jobs.result(task_id, node)).get("result") for node in (1, 2, 3)}
    for stream in jobs.streams:
        for wait_ms in (0, 100):
            _, body = await stream.one("task.result", queue="jobs", id=task_id, wait_ms=wait_ms)
            found.add(int(body["result_json"]) if "result_json" in body else None)
    return found


@pytest.mark.parametrize("sizes", [(1, 4), (4, 1), (4, 2, 1), (4, 1, 3)], ids=str)
def test_partitions_change__each_result_stays_readable_by_either_id(sizes):
    async def scenario(jobs):
        for node in (1, 2, 3):
            await jobs.stream(node)
        sent = []
        for partitions in sizes:
            await resize(jobs, partitions)
            for key in KEYS:
                sent.append(await jobs.send_task(key=key))
                await jobs.succeed(len(sent))
        for number, task_id in enumerate(sent, 1):
            assert await results_of(jobs, task_id) == {number}
            assert (await jobs.result((await jobs.status(task_id))["id"]))["result"] == number

    with_jobs(scenario, {"partitions": sizes[0]})


@pytest.mark.parametrize("sizes", [(1,), (2,), (2, 1), (1, 2)], ids=str)
def test_last_run_is_in_a_removed_partition__it_still_outdates_the_earlier_runs(sizes):
    async def run(jobs, task_id, key, result):
        await jobs.send(headers=task_headers(task_id), key=key)
        await jobs.succeed(result)

    async def scenario(jobs):
        for node in (1, 2, 3):
            await jobs.stream(node)
        for last_key in KEYS:
            for key in KEYS[:6]:
                await run(jobs, f"report-{last_key}", key, 1)
        for last_key in KEYS:
            await run(jobs, f"report-{last_key}", last_key, 2)
        for partitions in sizes:
            await resize(jobs, partitions)
        for last_key in KEYS:
            assert await results_of(jobs, f"report-{last_key}") == {2}
        await run(jobs, "report-a", "a", 3)
        assert await results_of(jobs, "report-a") == {3}

    with_jobs(scenario, {"partitions": 4})
