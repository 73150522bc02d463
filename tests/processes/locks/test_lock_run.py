"""However `dss lock run` is stopped, no process of its command is left when the lock is free."""

import os
import pty
import select
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from uuid import uuid4

import psutil
import pytest

from dss.client import sync
from helpers.inputs.process_shapes import POLITE, SHAPES, Shapes
from helpers.marks import linux_only
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import alive, environment, request
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, linux_only]

TIMEOUT_S = 90
COUNTER = """
import signal, sys
numbers = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGRTMIN}
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
print("ready", flush=True)
while (number := signal.sigwait(numbers)) != signal.SIGRTMIN:
    print(signal.Signals(number).name, flush=True)
sys.exit(3)
"""
"""Prints each signal. SIGRTMIN ends it, and is delivered after all others that are pending."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    made = Serve(tmp_path_factory.mktemp("lock-run"))
    try:
        made.start()
        yield made
    finally:
        made.kill()


class Job:
    def __init__(self, server, folder, stack):
        self.server, self.folder, self.stack, self.lock = server, folder, stack, uuid4().hex
        self.env = environment() | {"DSS_ENDPOINTS": server.url}

    def words(self, *command, ttl=60, lock=None):
        dss = [sys.executable, "-m", "dss.cli.main"]
        return [*dss, "lock", "run", f"--ttl={ttl}", lock or self.lock, "--", *command]

    def shapes(self, *names):
        made = Shapes(self.folder / "shapes", *names)
        self.stack.callback(made.close)
        return made

    def start(self, *command, prefix=(), ttl=60):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        wrapper = subprocess.Popen(
            ["env", "--default-signal", *prefix, *self.words(*command, ttl=ttl)],
            env=self.env, cwd=self.folder, text=True, start_new_session=True, **pipes,
        )  # fmt: skip
        self.stack.enter_context(wrapper)
        self.stack.callback(wrapper.kill)
        return wrapper

    def start_shapes(self, *names, **options):
        shapes = self.shapes(*names)
        wrapper = self.start(*shapes.command, **options)
        shapes.wait_for_start()
        return wrapper, shapes

    def next_holder(self, check):
        """Return a future for the result of `check`, which runs as soon as the lock is free."""

        def hold():
            with sync.connect(self.server.url) as client, client.lock(self.lock, wait=TIMEOUT_S):
                return check()

        pool = ThreadPoolExecutor(1)
        self.stack.callback(pool.shutdown, wait=False)
        future = pool.submit(hold)
        wait_until("the next holder waits", lambda: self.state()["waiting"], TIMEOUT_S)
        return future

    def state(self):
        return request("GET", f"{self.server.url}/v1/locks/{self.lock}").body

    def break_lock(self):
        assert request("DELETE", f"{self.server.url}/v1/locks/{self.lock}").status == 200


@pytest.fixture
def job(server, tmp_path):
    with ExitStack() as stack:
        yield Job(server, tmp_path, stack)


def shape_cases(smoke):
    return [pytest.param(name, marks=[pytest.mark.smoke] * (name == smoke)) for name in SHAPES]


@pytest.mark.parametrize("shape", shape_cases(smoke="script"))
def test_lock_is_broken__every_process_has_ended_when_the_wrapper_reports_it(job, shape):
    wrapper, shapes = job.start_shapes(shape)
    job.break_lock()
    assert wrapper.wait(TIMEOUT_S) == 75
    shapes.assert_stopped()
    assert "sh was stopped" in wrapper.stderr.read()


@pytest.mark.parametrize("shape", shape_cases(smoke="daemon"))
def test_sigterm__the_lock_is_released_after_the_last_process(job, shape):
    wrapper, shapes = job.start_shapes(*dict.fromkeys([shape, "script"]))
    holder = job.next_holder(shapes.assert_stopped)
    wrapper.terminate()
    holder.result(TIMEOUT_S)
    assert wrapper.wait(TIMEOUT_S) == 143


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_waiter_is_terminated__it_is_never_granted_the_lock(job, number):
    with sync.connect(job.server.url) as client:
        with client.lock(job.lock):
            words = job.words("touch", "started")
            words.insert(words.index("run") + 1, f"--wait={TIMEOUT_S}")
            waiter = subprocess.Popen(
                ["env", "--default-signal", *words], env=job.env, cwd=job.folder
            )
            job.stack.callback(waiter.kill)
            wait_until("the wait", lambda: job.state()["waiting"], TIMEOUT_S)
            waiter.send_signal(number)
            assert waiter.wait(TIMEOUT_S) == -number
        with client.lock(job.lock, wait=0):
            assert not (job.folder / "started").exists()


@pytest.mark.parametrize("name", ["HUP", "QUIT", "USR1", "USR2", "ALRM", "XCPU", "RTMIN"])
def test_other_terminating_signal__the_lock_is_released_after_the_last_process(job, name):
    wrapper, shapes = job.start_shapes(*(SHAPES if name == "HUP" else POLITE))
    holder = job.next_holder(shapes.assert_stopped)
    number = signal.Signals[f"SIG{name}"]
    wrapper.send_signal(number)
    holder.result(TIMEOUT_S)
    assert wrapper.wait(TIMEOUT_S) == 128 + number


@pytest.mark.parametrize("send", [os.kill, os.killpg], ids=["alone", "with its group"])
def test_wrapper_is_killed__every_process_ends_before_the_session_expires(job, send):
    wrapper, shapes = job.start_shapes(ttl=5)
    holder = job.next_holder(shapes.running)
    send(wrapper.pid, signal.SIGKILL)
    assert holder.result(TIMEOUT_S) == []
    assert (shapes.folder / "daemon.cleaned").exists()


def test_reaper_is_killed__the_wrapper_stops_the_processes(job):
    wrapper, shapes = job.start_shapes(*POLITE)
    holder = job.next_holder(shapes.assert_stopped)
    psutil.Process(wrapper.pid).children()[0].kill()
    holder.result(TIMEOUT_S)
    assert wrapper.wait(TIMEOUT_S) == 137


@pytest.mark.parametrize("who", ["server", "wrapper"])
def test_session_is_not_renewed__every_process_is_stopped(job, who):
    wrapper, shapes = job.start_shapes(ttl=5)
    suspended = job.server.process if who == "server" else wrapper
    suspended.send_signal(signal.SIGSTOP)
    try:
        shapes.wait_for_end()
    finally:
        suspended.send_signal(signal.SIGCONT)
    shapes.assert_stopped()
    assert wrapper.wait(TIMEOUT_S) == 75


def test_nested_wrappers__the_outer_one_stops_everything(job):
    shapes = job.shapes()
    wrapper = job.start(*job.words(*shapes.command, lock=f"{job.lock}-inner"))
    shapes.wait_for_start()
    job.break_lock()
    assert wrapper.wait(TIMEOUT_S) == 75
    shapes.assert_stopped()


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("trap '' TERM; echo ready; sleep 600", 137),
        ("trap 'exit 3' TERM; sh -c 'echo ready; exec sleep 600'", 3),
        ("trap 'sleep 6; exit 3' TERM; echo ready; while :; do sleep 0.1; done", 3),
        ("trap 'exit 3' TERM; echo ready; kill $PPID; while :; do sleep 0.1; done", 3),
    ],
    ids=["ignores it", "waits for a step", "outlasts the grace period", "signals its parent"],
)
def test_sigterm__a_handler_runs_to_its_end_and_ignoring_it_does_not_help(job, script, code):
    wrapper = job.start("sh", "-c", script)
    assert wrapper.stdout.readline() == "ready\n"
    if "PPID" not in script:
        wrapper.terminate()
    assert wrapper.wait(TIMEOUT_S) == code


@pytest.mark.parametrize("send", [os.kill, os.killpg], ids=["wrapper", "group"])
def test_command_handles_signals__it_gets_each_once_and_keeps_the_lock(job, send):
    wrapper = job.start(sys.executable, "-c", COUNTER)
    assert wrapper.stdout.readline() == "ready\n"
    for name in ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM"):
        send(wrapper.pid, signal.Signals[name])
        assert wrapper.stdout.readline() == f"{name}\n"
    assert job.state()["holders"]
    wrapper.send_signal(signal.SIGRTMIN)
    assert (wrapper.stdout.read(), wrapper.wait(TIMEOUT_S)) == ("", 3)


@pytest.mark.parametrize("ignored", ["", "HUP INT QUIT TERM"])
def test_command__inherits_what_it_would_without_the_wrapper(job, ignored):
    prefix = ["sh", "-c", f"trap '' {ignored or 'PIPE; trap - PIPE'}; exec \"$@\"", "sh"]
    probes = ["grep", "-hE", "^(Sig(Blk|Ign)|input)", "/proc/self/status", "-"], ["ls", "/dev/fd/"]
    for probe in probes:
        bare = subprocess.run(
            ["env", "--default-signal", *prefix, *probe],
            input="input\n",
            capture_output=True,
            text=True,
        )
        wrapped = job.start(*probe, prefix=prefix).communicate("input\n", TIMEOUT_S)
        assert wrapped == (bare.stdout, "")


def test_hangup_under_nohup__the_command_continues(job):
    wrapper = job.start("sh", "-c", "echo ready; read line; exit 3", prefix=["nohup"])
    assert wrapper.stdout.readline() == "ready\n"
    os.killpg(wrapper.pid, signal.SIGHUP)
    wrapper.communicate("\n", TIMEOUT_S)
    assert wrapper.returncode == 3


@pytest.mark.parametrize(("end", "code"), [("exit 0", 0), ("exit 3", 3), ("kill -9 $$", 137)])
def test_command_ends__its_daemon_is_spared_unless_it_was_killed(job, end, code):
    wrapper = job.start("sh", "-c", f"sleep 600 >/dev/null 2>&1 & echo $!; {end}")
    daemon = int(wrapper.communicate(timeout=TIMEOUT_S)[0])
    is_spared = alive(daemon)
    if is_spared:
        os.kill(daemon, signal.SIGKILL)
    assert (wrapper.returncode, is_spared) == (code, code != 137)


@pytest.mark.parametrize(("way", "code"), [("signal", 3), ("loss", 75)])
def test_processes_cannot_be_listed__the_command_still_gets_sigterm(job, way, code):
    prefix = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child"]
    if subprocess.run([*prefix, "true"]).returncode:
        pytest.skip("needs namespaces")
    script = "trap 'echo cleaned; exit 3' TERM; echo ready; while :; do sleep 0.1; done"
    outer = job.start("sh", "-c", script, prefix=prefix)
    assert outer.stdout.readline() == "ready\n"
    if way == "signal":
        psutil.Process(outer.pid).children()[0].terminate()
    else:
        job.break_lock()
    assert (outer.wait(TIMEOUT_S), outer.stdout.read()) == (code, "cleaned\n")


@pytest.mark.parametrize(("way", "code"), [("signal", 143), ("loss", 75)])
def test_macos__the_descendants_are_stopped(job, way, code):
    shapes = job.shapes("pipeline", "background", "script")
    program = (
        "import sys; from dss.cli.locks import command; from dss.cli.main import main\n"
        "*python, code = command.helper_command(command.command_reaper.__name__)\n"
        "code = 'import subprocess, sys; sys.platform = \"darwin\"; ' + code\n"
        "command.helper_command = lambda _: [*python, code]\n"
        "sys.exit(main(sys.argv[4:]))"
    )
    wrapper = job.start(*shapes.command, prefix=[sys.executable, "-c", program])
    shapes.wait_for_start()
    if way == "signal":
        wrapper.terminate()
    else:
        job.break_lock()
    assert wrapper.wait(TIMEOUT_S) == code
    shapes.assert_stopped()


def test_ctrl_c_ends_a_script__its_step_finishes_handling_it(job):
    # A signal that arrives during `print` can wait until the next sleep ends.
    (job.folder / "step.py").write_text(
        "import time\ntry:\n print('ready', flush=True)\n for _ in range(6_000): time.sleep(0.1)\n"
        "except KeyboardInterrupt:\n time.sleep(0.5); print('cleaned')"
    )
    wrapper = job.start("sh", "-c", f"{sys.executable} step.py; echo next step")
    assert wrapper.stdout.readline() == "ready\n"
    os.killpg(wrapper.pid, signal.SIGINT)
    assert (wrapper.wait(TIMEOUT_S), wrapper.stdout.read()) == (130, "cleaned\n")


class Terminal:
    """An interactive shell on a pseudo-terminal."""

    def __init__(self, job):
        self._master, slave = pty.openpty()
        self._unread = ""
        self.shell = subprocess.Popen(
            ["env", "--default-signal", "setsid", "--ctty", "bash", "--norc", "--noediting", "-i"],
            stdin=slave, stdout=slave, stderr=slave, cwd=job.folder,
            env=job.env | {"PS1": "prompt> ", "HISTFILE": "/dev/null"},
        )  # fmt: skip
        os.close(slave)
        job.stack.callback(self.shell.wait)
        job.stack.callback(self.shell.kill)
        job.stack.callback(self.close)
        self.expect("prompt> ")

    def type(self, text):
        os.write(self._master, text.encode())

    def expect(self, text):
        while text not in self._unread:
            assert select.select([self._master], [], [], TIMEOUT_S)[0], (text, self._unread)
            self._unread += os.read(self._master, 4_096).decode()
        self._unread = self._unread.partition(text)[2]

    def expect_exit_code(self, code):
        self.expect("prompt> ")
        self.type("echo code $?\n")
        self.expect(f"code {code}\r")

    def close(self):
        with suppress(OSError):
            master, self._master = self._master, -1
            os.close(master)


@pytest.mark.smoke
def test_terminal__the_command_reads_it_and_survives_ctrl_z_and_fg(job):
    (job.folder / "ask.sh").write_text(
        'echo $$ >pid; echo asking; read one </dev/tty; echo "got $one"; read two; exit $two'
    )
    terminal = Terminal(job)
    terminal.type(" ".join(job.words("sh", "ask.sh")) + "\n")
    terminal.expect("asking")
    terminal.type("\x1a")
    terminal.expect("Stopped")
    command = psutil.Process(int((job.folder / "pid").read_text()))
    wait_until("it is suspended", lambda: command.status() == psutil.STATUS_STOPPED, TIMEOUT_S)
    terminal.type("fg\nanswer\n")
    terminal.expect("got answer")
    terminal.type("7\n")
    terminal.expect_exit_code(7)


@pytest.mark.parametrize("event", ["ctrl-c", "hangup", "ctrl-z"])
def test_terminal__ctrl_c_a_hangup_and_a_long_suspension_leave_no_process(job, event):
    shapes, terminal = job.shapes(*reversed(POLITE)), Terminal(job)
    terminal.type(" ".join(job.words(*shapes.command, ttl=5 if event == "ctrl-z" else 60)) + "\n")
    shapes.wait_for_start()
    holder = job.next_holder(shapes.running)
    if event == "ctrl-z":
        terminal.type("\x1a")
        terminal.expect("prompt> ")
        shapes.wait_for_end()
        terminal.type("fg\n")
        terminal.expect_exit_code(75)
        holder.result(TIMEOUT_S)
        return
    if event == "hangup":
        terminal.close()
    else:
        terminal.type("\x03")
        terminal.expect_exit_code(130)
    assert holder.result(TIMEOUT_S) == []


def test_warnings_are_enabled__there_are_none(job):
    wrapper = job.start("true", prefix=["PYTHONWARNINGS=error"])
    assert (wrapper.communicate(timeout=TIMEOUT_S), wrapper.returncode) == (("", ""), 0)


def test_lock_run__imports_neither_workers_nor_queues(job):
    env = job.env | {"PYTHONVERBOSE": "1"}
    ended = subprocess.run(job.words("true"), env=env, capture_output=True, text=True, check=True)
    assert "import 'dss.client.locks.sessions'" in ended.stderr
    assert "import 'dss.client.worker" not in ended.stderr
    assert "import 'dss.client.queues" not in ended.stderr
