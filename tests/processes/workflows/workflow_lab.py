"""Runs the same `async def` workflow on the asyncio worker, and as a `def` on the blocking one."""

import inspect
import threading
from contextlib import contextmanager
from functools import wraps

from dss.client import Worker, connect, sync
from dss.client.worker.worker import _client_in_thread
from dss.testing import run_until_empty
from helpers.waiting import wait_until

HOUR = 3_600
QUEUE = "flows"


class AwaitableRun:
    """Gives the blocking `Run` methods that can be awaited, and that never yield."""

    def __init__(self, run):
        self._run = run
        self.id = run.id
        self.idempotency_key = run.idempotency_key

    def __getattr__(self, name):
        async def call(*args, **kwargs):
            return getattr(self._run, name)(*args, **kwargs)

        return call


def blocking(function):
    @wraps(function)
    def call(run, *args, **kwargs):
        try:
            function(AwaitableRun(run), *args, **kwargs).send(None)
        except StopIteration as stop:
            return stop.value
        raise AssertionError("the workflow has awaited something other than its run")

    call.__signature__ = inspect.signature(function)
    del call.__wrapped__
    return call


class Lab:
    """A worker of one kind, and a log that its child processes can write too."""

    def __init__(self, kind, client, worker_client, log_path):
        self.kind = kind
        self.client = client
        self.queue = client.queue(QUEUE)
        self._worker_client = worker_client
        self._log_path = log_path
        log_path.touch()
        self.deploy()

    def deploy(self, **options):
        """Replace the worker with a new one, which has no tasks."""
        if self.kind == "processes":
            options = {"processes": 1, **options}
        kind = Worker if self.kind == "asyncio" else sync.Worker
        self.worker = kind(self._worker_client, queue=QUEUE, **options)
        return self.worker

    def workflow(self, function=None, /, name="flow", **options):
        options = {"result_ttl": HOUR, "pause": 0.01, "pause_max": 0.01, **options}

        def add(function):
            function = function if self.kind == "asyncio" else blocking(function)
            return self.worker.workflow(name, **options)(function)

        return add if function is None else add(function)

    def task(self, function=None, /, **options):
        def add(function):
            return self.worker.task(function.__name__, **{"retries": 0, **options})(function)

        return add if function is None else add(function)

    def note(self, text: str) -> str:
        with self._log_path.open("a") as log:
            log.write(f"{text}\n")
        return text

    @property
    def log(self):
        return self._log_path.read_text().splitlines()

    def drain(self, **options):
        run_until_empty(self.worker, **options)

    def steps(self, run_id):
        steps = self.queue.status(run_id).steps
        return {step.name: step.state for step in steps if step.state != "received"}

    def await_state(self, task_id, state):
        wait_until(f"the task is {state}", lambda: self.queue.status(task_id).state == state, 60)

    def await_suspension(self, run_id):
        wait_until("the run waits", lambda: self.queue.status(run_id).reason == "workflow", 60)

    def await_note(self, text, count=1):
        wait_until(f"the log has {text!r}", lambda: self.log.count(text) >= count, 60)

    def while_running(self, scenario):
        """Call a function while the worker runs. A worker that forks needs the main thread."""
        worker, errors = self.worker, []

        def observe():
            try:
                wait_until("the worker runs", lambda: worker._stop is not None, 60)
                scenario()
            except BaseException as error:
                errors.append(error)
            finally:
                worker.stop()

        thread = threading.Thread(target=observe)
        thread.start()
        if self.kind == "asyncio":
            self.on_loop(lambda _: worker.run(signals=False))
        else:
            worker.run(signals=False)
        thread.join()
        if errors:
            raise errors[0]


@contextmanager
def lab_of(kind, directory):
    with sync.connect() as client:
        if kind != "asyncio":
            yield Lab(kind, client, client, directory / "log")
            return

        async def same(inner):
            return inner

        with _client_in_thread(connect()) as on_loop:
            lab = Lab(kind, client, on_loop(same), directory / "log")
            lab.on_loop = on_loop
            yield lab
