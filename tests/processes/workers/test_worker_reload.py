"""`dss worker --reload` with real workers, edits and signals."""

import os
import re
import signal

import pytest
from project_lab import DSS_WORKER, Project

from helpers.processes.dss_up import alive
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, ctypes, os, pathlib, signal
from dss.client import Worker
import version

worker = Worker(queue=os.environ["NAME"])

@worker.on_process_start
def start():
    os.write(1, b"version %d in %d and %d\\n" % (version.NUMBER, os.getpid(), os.getppid()))
    yield
    os.write(1, b"stop hook\\n")

@worker.task("work")
async def work(how):
    if how == "holds the GIL":
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # it would end the sleep
        libc = ctypes.PyDLL(None)
        libc.write(1, b"working\\n", 8)
        libc.sleep(600)
    print("working", flush=True)
    while not pathlib.Path("gate").exists():
        await asyncio.sleep(0.01)
    print("finished", flush=True)
"""
DJANGO_SETTINGS = """
import os
SECRET_KEY, INSTALLED_APPS = "test", ["shop"]
TASKS = {"default": {"BACKEND": "dss.django_tasks.DssBackend", "QUEUES": [os.environ["NAME"]]}}
"""
DJANGO_TASK = """
import os
from django import tasks

@tasks.task(queue_name=os.environ["NAME"])
def {}(): ...
"""
RECEIVING = "at a time of"
both_modes = pytest.mark.parametrize("options", [(), ("--processes=1",)], ids=["threads", "forks"])


@pytest.fixture
def project(cluster, tmp_path):
    (tmp_path / "jobs.py").write_text(PROGRAM)
    (tmp_path / "version.py").write_text("NUMBER = 1")
    return Project(tmp_path, cluster.endpoints())


def reloading(project, *options):
    return project.running(*DSS_WORKER, "jobs", "--reload", *options, PYTHONDONTWRITEBYTECODE="")


def save(project, text):
    """Save by rename, with an unchanged time, so that the old bytecode looks current."""
    path, draft = project.folder / "version.py", project.folder / "version.tmp"
    draft.write_text(text)
    os.utime(draft, ns=(0, path.stat().st_mtime_ns))
    draft.replace(path)


def wait_until_no_worker_is_left(project):
    pids = [int(pid) for pair in re.findall(r"in (\d+) and (\d+)", project.log()) for pid in pair]
    assert pids
    wait_until("all processes have ended", lambda: not any(map(alive, pids)), 60)


@pytest.mark.smoke(first_only=True)
@both_modes
def test_edits__restart_the_worker_also_after_an_error(project, options):
    with reloading(project, f"--health={free_port()}", *options) as process:
        project.wait_for_log(RECEIVING)
        save(project, "NUMBER = 2")
        project.wait_for_log("version 2")
        project.wait_for_log(RECEIVING, 2)
        save(project, "NUMBER = (")
        project.wait_for_log("save a Python file to start it again")
        assert "SyntaxError" in project.log()
        save(project, "NUMBER = 3")
        project.wait_for_log(RECEIVING, 3)
        process.terminate()
        assert process.wait(60) == 0
    assert re.findall(r"version (\d) in", project.log()) == ["1", "2", "3"]
    assert project.log().count("restarting the worker") == project.log().count("stop hook") == 3
    wait_until_no_worker_is_left(project)


@pytest.mark.parametrize("how", ["waits", "holds the GIL"])
def test_endless_task__does_not_keep_the_old_code_running(project, how):
    with reloading(project):
        project.send("work", how)
        project.wait_for_log("working")
        save(project, "NUMBER = 2")
        project.wait_for_log("version 2")
        assert ("does not stop, and is killed" in project.log()) == (how == "holds the GIL")
        if how == "waits":
            project.wait_for_log("working", 2)
            assert "failed, attempt" not in project.log()
    wait_until_no_worker_is_left(project)


@both_modes
@pytest.mark.parametrize("presses", [1, 2])
def test_ctrl_c__lets_tasks_finish_unless_it_is_pressed_again(project, options, presses):
    with reloading(project, "--grace=600", *options) as process:
        project.send("work", "waits")
        project.wait_for_log("working")
        os.killpg(process.pid, signal.SIGINT)
        project.wait_for_log("stopping: 1 tasks")
        if presses == 2:
            os.killpg(process.pid, signal.SIGINT)
        else:
            (project.folder / "gate").touch()
        assert process.wait(60) == 0
    assert ("finished" in project.log()) == (presses == 1)
    wait_until_no_worker_is_left(project)


def test_closed_terminal__stops_the_worker_gracefully(project):
    with reloading(project) as process:
        project.wait_for_log(RECEIVING)
        os.killpg(process.pid, signal.SIGHUP)
        assert process.wait(60) == 0
    assert "stop hook" in project.log()


@both_modes
def test_killed_supervisor__leaves_no_worker(project, options):
    with reloading(project, *options) as process:
        project.send("work", "holds the GIL")
        project.wait_for_log("working")
        process.kill()
        process.wait()
        wait_until_no_worker_is_left(project)


def test_django__finds_a_new_task_and_does_not_warn_about_its_queues(project):
    (project.folder / "settings.py").write_text(DJANGO_SETTINGS)
    (project.folder / "shop").mkdir()
    (project.folder / "shop/__init__.py").touch()
    command = (*DSS_WORKER, "dss.django_tasks", "--reload")
    with project.running(*command, DJANGO_SETTINGS_MODULE="settings"):
        project.wait_for_log(f"{RECEIVING} no tasks")
        (project.folder / "shop/tasks.py").write_text(DJANGO_TASK.format("greet"))
        project.wait_for_log(f"{RECEIVING} shop.tasks.greet")
    assert "no task declares" not in project.log()


def test_misspelt_queue__is_reported_once_by_each_run_of_several_processes(project):
    with reloading(project, "--processes=2", f"--queue={project.queue}x") as process:
        project.wait_for_log(RECEIVING, 2)
        project.wait_for_log("no task declares")
        save(project, "NUMBER = 2")
        project.wait_for_log(RECEIVING, 4)
        project.wait_for_log("no task declares", 2)
        process.terminate()
        assert process.wait(60) == 0
    assert project.log().count(f"The declared queues are {project.queue!r}") == 2
