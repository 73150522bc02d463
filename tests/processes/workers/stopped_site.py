"""Tasks that run a command, for a `Worker` and for Celery. The environment has the settings."""

import asyncio
import multiprocessing
import os
import shlex
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

QUEUE, KIND = os.environ["QUEUE"], os.environ["KIND"]
TIMEOUT_S = float(os.environ["LIMIT"]) or None
threads = ThreadPoolExecutor(1)
processes = (
    ProcessPoolExecutor(1, multiprocessing.context.ForkContext()) if KIND == "async" else None
)


def convert(command):
    subprocess.run(command, capture_output=True)
    Path("went-on").touch()


def start_daemon():
    daemon = subprocess.Popen(["sleep", "600"], cwd="daemon", start_new_session=True)
    Path("daemon/pid").write_text(str(daemon.pid))


def hold_memory():
    memory = SharedMemory(create=True, size=1)
    Path("memory.tmp").write_text(memory.name)
    Path("memory.tmp").rename("memory")
    time.sleep(600)


@cache
def shared_executor():
    multiprocessing.current_process()._config["daemon"] = False  # as Celery's users do
    return ProcessPoolExecutor(1, multiprocessing.context.ForkContext())


def use_executor(sleep_s):
    pid = shared_executor().submit(os.getpid).result()
    with open("workers", "a") as workers:
        workers.write(f"{pid}\n")
    time.sleep(sleep_s)


if KIND.startswith("celery"):
    from celery import Celery

    import dss.celery  # noqa: F401 - registers dss://

    app = Celery("stopped", broker=f"dss:///{QUEUE}", backend="dss://")
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    app.task(name="convert")(convert)
    app.task(name="daemon")(start_daemon)
    app.task(name="memory")(hold_memory)
    app.task(name="executor")(use_executor)

    @app.task(name="export", autoretry_for=(Exception,), default_retry_delay=0)
    def export():
        with open("starts", "a") as starts:
            starts.write("x")
        try:
            time.sleep(600)
        finally:
            os.remove("missing")

elif KIND == "async":
    from dss.client import Worker

    worker = Worker(queue=QUEUE, grace=0.1)
    processes = ProcessPoolExecutor(1, multiprocessing.context.ForkContext())

    @worker.task("convert", retries=0, timeout=TIMEOUT_S)
    async def convert_async(command):
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.DEVNULL)
        await process.wait()

    @worker.task("pooled", retries=0, timeout=TIMEOUT_S)
    async def pooled(command):
        await asyncio.get_running_loop().run_in_executor(processes, convert, command)

    @worker.task("daemon")
    async def daemon():
        start_daemon()

else:
    from dss.client import sync

    client = sync.connect()
    worker = sync.Worker(
        client, queue=QUEUE, grace=0.1, lease=9, processes=1 if KIND == "child" else None
    )
    worker.task("daemon")(start_daemon)
    worker.task("memory")(hold_memory)
    worker.task("pooled", retries=0)(lambda command: threads.submit(convert, command).result())
    worker.task("system", retries=0)(lambda command: os.system(shlex.join(command)))

    @worker.task("convert", retries=0, timeout=TIMEOUT_S)
    def convert_locked(command):
        with suppress(sync.Closed), client.lock(QUEUE, ttl=600):
            convert(command)
