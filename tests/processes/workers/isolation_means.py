"""The means by which a task can have its work done. Child processes import only this module.

The work of the task `name` writes its pid to `name.started`, and lasts until `name.finish` exists.
"""

import asyncio
import multiprocessing
import os
import shlex
import subprocess
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import cache, partial
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

METHODS = ("fork", "spawn", "forkserver")
_SCRIPT = (
    'echo $$ >"$0.pid"; mv "$0.pid" "$0.started"; until [ -e "$0.finish" ]; do sleep 0.2; done'
)


def has(name, suffix):
    return Path(f"{name}.{suffix}").exists()


def start_without_process(name):
    Path(f"{name}.started").write_text("0")


def work(name, results=None):
    Path(f"{name}.pid").write_text(str(os.getpid()))
    Path(f"{name}.pid").rename(f"{name}.started")
    while not has(name, "finish"):
        time.sleep(0.1)
    if results is not None:
        results.put(name)


def report_progress(value):
    from dss.client import report_progress

    report_progress(value)


def wait_for(is_done):
    """Wait in a way that every API can interrupt."""
    while not is_done():
        report_progress("waiting")
        time.sleep(0.1)


def command(name):
    subprocess.run(["sh", "-c", _SCRIPT, name], check=True)


def system(name):
    assert os.system(shlex.join(["sh", "-c", _SCRIPT, name])) == 0


def polled_command(name):
    process = subprocess.Popen(["sh", "-c", _SCRIPT, name])
    wait_for(lambda: process.poll() is not None)
    assert process.returncode == 0


# `start` may reap a child that another thread waits for, which loses its exit code.
def joined_process(method, name):
    process = multiprocessing.get_context(method).Process(target=work, args=[name])
    process.start()
    process.join()
    assert has(name, "finish")


def polled_process(method, name):
    process = multiprocessing.get_context(method).Process(target=work, args=[name])
    process.start()
    wait_for(lambda: not process.is_alive())
    assert has(name, "finish")


def process_with_queue(method, name):
    context = multiprocessing.get_context(method)
    results = context.Queue()
    process = context.Process(target=work, args=[name, results])
    process.start()
    assert results.get() == name
    process.join()


def own_executor(method, name):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as executor:
        executor.submit(work, name).result()


def own_pool(method, name):
    with multiprocessing.get_context(method).Pool(1) as pool:
        pool.apply(work, [name])


@cache
def _executor(method):
    return ProcessPoolExecutor(2, multiprocessing.get_context(method))


def shared_executor(method, name):
    future = _executor(method).submit(work, name)
    wait_for(future.done)
    future.result()


@cache
def _pool(method):
    return multiprocessing.get_context(method).Pool(2)


def shared_pool(method, name):
    result = _pool(method).apply_async(work, [name])
    wait_for(result.ready)
    result.get()


@cache
def _managed_list(method):
    return multiprocessing.get_context(method).Manager().list()


def shared_manager(method, name):
    _managed_list(method).append(name)
    polled_command(name)
    assert name in _managed_list(method)


def shared_memory(name):
    """Use the resource tracker, which is replaced if it is killed."""
    memory = SharedMemory(create=True, size=1)
    tracker = multiprocessing.resource_tracker._resource_tracker
    pid = tracker._pid
    try:
        polled_command(name)
        tracker.ensure_running()
        assert tracker._pid == pid
    finally:
        memory.unlink()


_threads = ThreadPoolExecutor(1)


def shared_threads(name):
    """Each job reports progress, and runs a command, in the thread that the first task starts."""

    def job():
        report_progress(name)
        subprocess.run(["sleep", "0.1"], check=True)

    _threads.submit(job).result()
    start_without_process(name)
    wait_for(lambda: _threads.submit(job).result() or has(name, "finish"))


async def async_command(name):
    process = await asyncio.create_subprocess_exec("sh", "-c", _SCRIPT, name)
    assert await process.wait() == 0


async def in_thread(function, name):
    await asyncio.to_thread(function, name)


async def gathered(name):
    await asyncio.gather(async_command(name))


async def waited(name):
    """`asyncio.wait` does not cancel its tasks."""
    [task], _ = await asyncio.wait([asyncio.create_task(async_command(name))])
    task.result()


async def executor_on_the_loop(executor_class, job, name):
    """The end of the `with` statement waits for the job, and blocks the event loop meanwhile."""
    with executor_class(1) as executor:
        await asyncio.get_running_loop().run_in_executor(executor, job, name)


async def awaited_executor(method, name):
    await asyncio.get_running_loop().run_in_executor(_executor(method), work, name)


@cache
def _dispatcher(job):
    """Start a background task at the first use, which runs the jobs of all tasks."""

    async def serve():
        async with asyncio.TaskGroup() as group:
            while True:
                name, done = await requests.get()
                group.create_task(job(name)).add_done_callback(done)

    requests = asyncio.Queue()
    return requests, asyncio.create_task(serve())


async def dispatched(job, name):
    is_done = asyncio.Event()
    requests, server = _dispatcher(job)
    requests.put_nowait((name, lambda _: is_done.set()))
    assert not server.done()
    await is_done.wait()
    assert has(name, "finish")


_flights = {}


async def single_flight(name):
    """Share the call that is in progress, as caching decorators do."""
    if "call" not in _flights or _flights["call"].done():
        _flights["call"] = asyncio.create_task(async_command(name))
    else:
        start_without_process(name)
    await asyncio.shield(_flights["call"])


def _by_method(*functions):
    return {
        f"{function.__name__}-{method}": partial(function, method)
        for function in functions
        for method in METHODS
    }


def _named(*functions):
    return {function.__name__: function for function in functions}


POLLED = _named(polled_command) | _by_method(polled_process)
"""The task's own process, for which it waits interruptibly."""
BLOCKING = _named(command, system) | _by_method(joined_process, own_executor)
"""The task's own process, whose end wakes the task."""
UNSTOPPABLE = _by_method(process_with_queue, own_pool)
"""The task's own process, without which its thread would hang."""
SHARED = _named(shared_threads, shared_memory)
SHARED |= _by_method(shared_executor, shared_pool, shared_manager)
"""Something that the first task happens to start."""
ASYNC_OWN = _named(async_command, gathered, waited) | {
    f"to_thread-{name}": partial(in_thread, BLOCKING[name])
    for name in ("command", "system", "joined_process-forkserver", "own_executor-forkserver")
}
ASYNC_OWN |= {
    "with-processes": partial(executor_on_the_loop, ProcessPoolExecutor, work),
    "with-threads": partial(executor_on_the_loop, ThreadPoolExecutor, command),
}
ASYNC_SHARED = _named(single_flight) | _by_method(awaited_executor) | {
    "dispatched-command": partial(dispatched, async_command),
    "dispatched-thread": partial(dispatched, partial(in_thread, polled_command)),
}  # fmt: skip
MEANS = POLLED | BLOCKING | UNSTOPPABLE | SHARED | ASYNC_OWN | ASYNC_SHARED
