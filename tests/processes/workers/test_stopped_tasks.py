"""However a task is stopped, its processes get SIGTERM, and end before its message is settled."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import uuid4

import psutil
import pytest
from celery import Celery

import dss.celery  # noqa: F401 - registers dss://
from dss.cli.main import main
from dss.client import sync
from helpers.inputs.process_shapes import POLITE, Shapes
from helpers.marks import linux_only
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import alive, environment
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, linux_only]

TIMEOUT_S = 90
LIMIT_S = 5


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    made = Serve(tmp_path_factory.mktemp("stopped"))
    try:
        made.start()
        yield made
    finally:
        made.kill()


class Site:
    """One worker of `stopped_site`, and a client that sends it tasks."""

    def __init__(self, kind, server, folder, stack):
        self.kind, self.folder, self.stack, self.name = kind, folder, stack, uuid4().hex
        self.client = stack.enter_context(sync.connect(server.url))
        self.is_celery = kind.startswith("celery")
        self.queue = self.client.queue(f"{self.name}/celery" if self.is_celery else self.name)
        if self.is_celery:
            self.app = Celery(broker=f"dss:///{self.name}", backend="dss://", set_as_current=False)
            stack.enter_context(self.app)
            stack.callback(lambda: self.app.pool.force_close_all())
        else:
            self.queue.create()

    def start(self, limit_s=0):
        words = ["dss.cli.main", "worker", "stopped_site:worker"]
        if self.is_celery:
            pool = self.kind.partition("-")[2]
            words = ["celery", "-A", "stopped_site", "worker", "-c", "1", "-P", pool]
        env = {
            "QUEUE": self.name, "KIND": self.kind, "LIMIT": str(limit_s),
            "PYTHONPATH": str(Path(__file__).parent), "TMPDIR": str(self.folder),
            "DSS_ENDPOINTS": os.environ["DSS_ENDPOINTS"],
        }  # fmt: skip
        self.worker = subprocess.Popen(
            [sys.executable, "-m", *words],
            cwd=self.folder, env=environment() | env, start_new_session=True,
        )  # fmt: skip
        self.stack.callback(self.worker.wait)
        self.stack.callback(self.kill_group)

    def kill_group(self):
        with suppress(ProcessLookupError):
            os.killpg(self.worker.pid, signal.SIGKILL)

    def send(self, task, *args, **options):
        if self.is_celery:
            self.result = self.app.send_task(task, args, **options)
            self.task_id = self.result.id
        else:
            self.task_id = self.queue.send({"task": task, "args": args})

    def leave_daemon(self):
        """Have a task finish and leave a daemon. Return the daemon's pid."""
        (self.folder / "daemon").mkdir()
        self.send("daemon")
        self.wait_for_settlement()
        daemon = psutil.Process(int((self.folder / "daemon/pid").read_text()))
        self.stack.callback(lambda: alive(daemon.pid) and daemon.kill())
        return daemon.pid

    def start_shapes(self, *names, task="convert", **options):
        self.shapes = Shapes(self.folder / "shapes", *names)
        self.stack.callback(self.shapes.close)
        self.send(task, self.shapes.command, **options)
        self.shapes.wait_for_start()

    def interrupt(self):
        words = ["queue", "interrupt", self.queue.name, self.task_id]
        wait_until("the task is interrupted", lambda: main(words) == 0, TIMEOUT_S)

    def child(self):
        script = next(one for one in self.shapes.running() if one.cmdline() == self.shapes.command)
        return script.parent()

    def wait_for_settlement(self, states=("leased", "ready")):
        def is_settled():
            stats = self.queue.stats()
            return not any(stats[state] for state in states)

        wait_until("the message is settled", is_settled, TIMEOUT_S)


@pytest.fixture
def site(kind, server, tmp_path, monkeypatch):
    monkeypatch.setenv("DSS_ENDPOINTS", server.url)
    with ExitStack() as stack:
        yield Site(kind, server, tmp_path, stack)


@pytest.mark.parametrize("way", ["interruption", "time limit"])
@pytest.mark.parametrize("kind", ["child", "async", "celery-prefork", "celery-gevent"])
def test_task_is_stopped__its_processes_end_before_its_message_is_settled(site, kind, way):
    limit_s = LIMIT_S if way == "time limit" else 0
    site.start(limit_s)
    daemon = site.leave_daemon()
    site.start_shapes(time_limit=limit_s or None)
    if way == "interruption":
        site.interrupt()
    site.wait_for_settlement()
    site.shapes.assert_stopped()
    assert not (site.folder / "went-on").exists()
    assert alive(daemon) == (kind != "child"), "a `Worker` stops all processes of a killed child"
    if site.is_celery:
        wait_until("the result is stored", site.result.ready, TIMEOUT_S)
        assert site.result.state == ("FAILURE" if limit_s else "REVOKED")


@pytest.mark.smoke
@pytest.mark.parametrize("kind", ["child", "celery-prefork"])
def test_task_is_interrupted__the_worker_runs_the_next_one(site):
    site.start()
    site.start_shapes(*POLITE)
    site.interrupt()
    site.wait_for_settlement()
    site.shapes.assert_stopped()
    assert alive(site.leave_daemon())


@pytest.mark.parametrize("kind", ["thread", "child", "async"])
def test_shutdown_cuts_a_task_off__its_processes_end_before_its_lock_is_free(site, kind):
    site.start()
    daemon = site.leave_daemon()
    site.start_shapes()
    site.worker.terminate()
    if kind == "async":
        site.wait_for_settlement()
    with site.client.lock(site.name, wait=TIMEOUT_S):
        site.shapes.assert_stopped()
    assert site.worker.wait(TIMEOUT_S) == 0
    assert alive(daemon)
    assert not (site.folder / "went-on").exists()


@pytest.mark.parametrize(("kind", "shape"), [("thread", "script"), ("child", "daemon")])
def test_shutdown_cuts_off_os_system__its_processes_end(site, shape):
    site.start()
    site.start_shapes(shape, task="system")
    site.worker.terminate()
    assert site.worker.wait(TIMEOUT_S) == 0
    site.shapes.assert_stopped()


@pytest.mark.parametrize("kind", ["thread", "async"])
def test_shutdown_cuts_off_a_call_in_a_shared_pool__the_worker_exits_without_its_processes(site):
    site.start()
    daemon = site.leave_daemon()
    site.start_shapes("script", task="pooled")
    site.worker.terminate()
    assert site.worker.wait(30) == 0
    assert not site.shapes.running()
    assert not (site.folder / "went-on").exists()
    assert alive(daemon)


@pytest.mark.parametrize("kind", ["async"])
def test_shared_pool_still_runs_a_call__the_worker_exits_at_the_second_signal(site, capfd):
    site.start(LIMIT_S)
    site.start_shapes("script", task="pooled")
    site.wait_for_settlement()
    site.worker.terminate()
    wait_until("the worker says why it waits", lambda: "signal again" in capfd.readouterr().err, 30)
    assert site.shapes.running()
    site.worker.terminate()
    assert site.worker.wait(30) == 0
    assert not site.shapes.running()


@pytest.mark.parametrize("way", ["SIGTERM", "SIGKILL", "soft limit"])
@pytest.mark.parametrize("kind", ["celery-prefork"])
def test_celery_terminates_a_task__its_processes_end_before_it_is_acknowledged(site, way):
    site.start()
    site.start_shapes(soft_time_limit=LIMIT_S if way == "soft limit" else None)
    if way != "soft limit":
        site.result.revoke(terminate=True, signal=way)
    site.wait_for_settlement()
    assert site.shapes.running() == []
    assert (site.shapes.folder / "daemon.cleaned").exists()
    assert alive(site.leave_daemon())


@pytest.mark.parametrize("kind", ["celery-prefork"])
def test_cold_shutdown__the_processes_end_before_the_task_is_requeued(site):
    site.start()
    site.start_shapes()
    site.worker.send_signal(signal.SIGQUIT)
    site.wait_for_settlement(["leased"])
    site.shapes.assert_stopped()
    site.worker.wait(TIMEOUT_S)
    assert site.queue.stats()["ready"] == 1


@pytest.mark.parametrize("kind", ["child", "celery-prefork"])
def test_child_crashes__its_processes_end_before_the_task_runs_again(site):
    site.start()
    site.start_shapes()
    first_run = [process.pid for process in site.shapes.running()]
    site.child().kill()

    def has_moved_on():
        leased = site.queue.peek(state="leased")
        return not leased or leased[0].deliveries > 1

    wait_until("the first delivery is over", has_moved_on, TIMEOUT_S)
    assert list(filter(alive, first_run)) == []
    assert (site.shapes.folder / "daemon.cleaned").exists()


@pytest.mark.parametrize(
    ("kind", "send"),
    [("child", os.kill), ("celery-prefork", os.kill), ("celery-prefork", os.killpg)],
)
def test_worker_is_killed__the_processes_of_its_tasks_end(site, send):
    site.start()
    site.start_shapes()
    send(site.worker.pid, signal.SIGKILL)
    site.shapes.wait_for_end()
    assert (site.shapes.folder / "daemon.cleaned").exists()


@pytest.mark.parametrize("kind", ["celery-gevent"])
def test_cleanup_of_an_interrupted_task_fails__it_is_not_retried(site):
    site.start()
    site.send("export")
    wait_until("the task runs", (site.folder / "starts").exists, TIMEOUT_S)
    site.interrupt()
    wait_until("the task is revoked", lambda: site.result.state == "REVOKED", 30)
    site.wait_for_settlement(["leased", "ready", "delayed"])
    assert (site.folder / "starts").read_text() == "x"


@pytest.mark.parametrize("kind", ["child", "celery-prefork"])
def test_child_is_killed_for_a_task__its_resource_tracker_deletes_the_shared_memory(site):
    site.start()
    site.send("memory")
    wait_until("the task runs", (site.folder / "memory").exists, TIMEOUT_S)
    memory = Path("/dev/shm", (site.folder / "memory").read_text())
    site.stack.callback(memory.unlink, missing_ok=True)
    assert memory.exists()
    site.interrupt()
    wait_until("the memory is deleted", lambda: not memory.exists(), 30)


@pytest.mark.parametrize("kind", ["celery-prefork"])
def test_soft_limit_fails_a_task__the_next_one_can_use_the_pool_that_it_has_started(site):
    site.start()
    for sleep_s in (600, 0):
        site.send("executor", sleep_s, soft_time_limit=LIMIT_S)
        site.wait_for_settlement()
    first, second = (site.folder / "workers").read_text().split()
    assert first == second
