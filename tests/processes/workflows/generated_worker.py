"""A worker process that interprets a generated program, and appends what it does to a side log.

A *job* is one run of the program with all its descendants. Its name is the position at which it is
held until the test opens that trap. Usage: generated_worker.py SEED FOLDER [QUEUE...]
"""

import asyncio
import json
import logging
import os
import secrets
import sys
import time
from pathlib import Path

from generated_programs import QUEUES, ROOT_QUEUE, STEPS, Op, generate, mixed

from dss.client import Reject, Run, TaskFailed, Worker, connect

HOUR = 3_600
PADDING = "x" * 2_000  # The journals become large enough for payload files.
OPTIONS = {"retries": 10, "pause": 0.01, "pause_max": 0.1}

seed, folder_name, *more_queues = sys.argv[1:]
folder = Path(folder_name)
ops = {op.name: op for op in generate(int(seed)).walk()}
log = os.open(folder / "log", os.O_WRONLY | os.O_APPEND)
worker = Worker(queue=ROOT_QUEUE, queues=[*QUEUES, *more_queues], concurrency=500, lease=3)


def note(event: str, job: str, name: str, *details: str) -> None:
    os.write(
        log, json.dumps([event, job, name, os.getpid(), details, time.time()]).encode() + b"\n"
    )


def message_id() -> str:
    return worker.message.receipt.rpartition("-")[0]


def is_marked(*words: str) -> bool:
    return (folder / " ".join(words)).exists()


async def trap(job: str, position: str) -> None:
    if job == position and not is_marked("open", job):
        note("trapped", job, position)
        while not is_marked("open", job):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def work(job: str, name: str, value: int) -> tuple[int, str, str]:
    """Return the operation's value, and a text that identifies this call."""
    note("started", job, name)
    await trap(job, f"before {name}")
    kind = ops[name].kind
    if kind == "flaky" and not is_marked("failed once", job, name):
        (folder / f"failed once {job} {name}").touch()
        raise ConnectionError
    if kind in ("handled", "rejected task"):
        raise Reject(kind)
    if kind.startswith("broken") and not is_marked("fixed", job, name):
        raise Reject(f"<{job}|{name}> is broken")
    return mixed(name, value), secrets.token_hex(8), PADDING


@worker.task("task", **OPTIONS)
async def task(job: str, name: str, value: int) -> int:
    note("delivered", job, name, message_id())
    return (await work(job, name, value))[0]


@worker.workflow("flow", result_ttl=HOUR, **OPTIONS)
async def flow(run: Run, job: str, name: str, value: int) -> int:
    note("delivered", job, name, message_id())
    return await in_sequence(run, job, ops[name], value)


async def in_sequence(run: Run, job: str, sequence: Op, value: int) -> int:
    for op in sequence.parts:
        call = ""
        if op.kind in STEPS:
            value, call = await step(run, job, op, value)
        else:
            await trap(job, f"before {op.name}")
            value = await wait(run, job, op, value)
        note("recorded", job, op.name, call)
        await trap(job, f"after {op.name}")
    return value


async def step(run: Run, job: str, op: Op, value: int) -> tuple[int, str]:
    try:
        return (await run.step(op.name, work, job, op.name, value))[:2]
    except TaskFailed:
        if op.kind != "handled":
            raise
        return mixed(op.name, value), ""


async def wait(run: Run, job: str, op: Op, value: int) -> int:
    match op.kind:
        case "sleep":
            await run.sleep(op.name, 0.2)
        case "signal":
            note("awaits", job, op.name, run.id)
            return mixed(await run.signal(op.name, type=str, timeout=HOUR), value)
        case "timeout":
            try:
                return await run.signal(op.name, type=int, timeout=0.2)
            except TimeoutError:
                pass
        case "concurrent":
            branches = (in_sequence(run, job, branch, value) for branch in op.parts)
            return mixed(*await asyncio.gather(*branches))
        case "gather" | "collect":
            calls = [prepared(job, child, value) for child in op.parts]
            results = await run.gather(op.name, calls, return_exceptions=op.kind == "collect")
            return mixed(*(0 if isinstance(result, TaskFailed) else result for result in results))
    return mixed(op.name, value)


def prepared(job: str, child: Op, value: int):
    function = flow if child.kind == "run" else task
    return function.with_options(queue=child.queue).prepare(job, child.name, value)


async def main() -> None:
    async with connect() as worker.client:
        await worker.run()


logging.basicConfig(level=logging.ERROR)
asyncio.run(main())
