"""How a worker's parent restarts, stops and kills its children. No process is forked."""

import asyncio
import multiprocessing
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from dss.base.errors import Forbidden
from dss.client.worker import processes
from dss.client.worker.processes import KILL_S, RECYCLE, STOP, Parent, Processes
from dss.client.worker.shared_leases import Receipt, TimeLimit
from helpers.instant_timers import instant

GRACE_S = 10
HELD = Receipt(0, "a")


class Child:
    """A child process, its reaper and the parent's end of its pipe."""

    exitcode = child_exit_code = 0

    def __init__(self, host):
        self.host, self.started_s, self.closed_s, self.is_running = host, None, None, False
        self.pid, self.child_pid = 100 + len(host.children), 200 + len(host.children)
        self.messages, self.join = [], Mock()

    def start(self):
        self.started_s, self.is_running = self.host.now_s, True

    def exit(self, *messages, code=0):
        self.messages, self.is_running, self.child_exit_code = list(messages), False, code

    def kill_child(self, reaper):
        self.host.kills.append((self.host.now_s, reaper))
        self.exit(code=-9)

    def is_alive(self):
        return self.is_running

    def poll(self):
        return bool(self.messages)

    def recv_bytes(self):
        return self.messages.pop(0)

    def send_bytes(self, message):
        if message == STOP and self.host.children_obey:
            self.is_running = False

    def close(self):
        self.closed_s = self.host.now_s


class Host:
    """Replaces the clock and the processes for a parent of two children."""

    def __init__(self, monkeypatch):
        self.now_s, self.children, self.kills, self.children_obey = 0, [], [], True
        context = SimpleNamespace(Process=lambda target: self.children[-1])
        forking = SimpleNamespace(Pipe=self.new_child, get_context=lambda method: context)
        for name, fake in {
            "time": self, "multiprocessing": forking, "in_child": Mock(), "InheritedState": Mock(),
            "Reaper": lambda: self.children[-1],
        }.items():  # fmt: skip
            monkeypatch.setattr(processes, name, fake)
        self.on_killed = Mock()
        options = SimpleNamespace(slots=2, processes=2, grace_s=GRACE_S, requeue_on_shutdown=False)
        self.parent = Processes(Mock(), options, ["jobs"], self.on_killed)

    def new_child(self):
        self.children.append(Child(self))
        return self.children[-1], nullcontext()

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s = round(self.now_s + seconds, 2)
        assert self.now_s < 60, "the parent does not stop"
        self.events.get(self.now_s, lambda: None)()

    def play(self, events):
        """Run the parent, and call each event at its time."""
        self.events = events
        self.parent.run()

    def start_task(self, deadline_s=99):
        tables, self.limit = (
            self.parent._children[0].tables,
            TimeLimit(HELD, "", deadline_s, 1, 1),
        )
        tables.receipts.add(HELD)
        tables.time_limits.add(self.limit)
        assert self.parent.receipts() == [HELD]


@pytest.fixture
def host(monkeypatch):
    return Host(monkeypatch)


@pytest.mark.parametrize(
    ("code", "words"), [(-9, "by signal 9"), (0, "with exit code 0"), (3, "with exit code 3")]
)
def test_child_crashes__its_leases_expire_and_its_restart_is_delayed(host, code, words, caplog):
    extended = []
    host.play({
        0.1: host.start_task,
        0.2: lambda: host.children[0].exit(code=code),
        0.3: lambda: extended.extend(host.parent.receipts()),
        2: host.parent.stop,
    })  # fmt: skip
    assert [(one.started_s, one.closed_s) for one in host.children] == [(0, 1), (0, 2), (1, 2)]
    assert (extended, host.parent.unfinished, host.on_killed.called) == ([], [], False)
    assert f"worker process 200 has ended {words}" in caplog.text


def test_child_is_recycled__it_is_replaced_at_once(host, caplog):
    host.play({0.2: lambda: host.children[0].exit(RECYCLE), 2: host.parent.stop})
    assert ([one.started_s for one in host.children], caplog.text) == ([0, 0, 0.2], "")


def test_child_fails__the_parent_stops_all_and_raises_the_first_error(host, caplog):
    pipe = Mock()
    for reason in ("first", "second"):
        Parent(pipe, None, Mock()).fail(Forbidden(reason))
    messages = [call.args[0] for call in pipe.send_bytes.call_args_list]
    with pytest.raises(Forbidden, match="first"):
        host.play({2: lambda: host.children[0].exit(*messages)})
    assert ([one.closed_s for one in host.children], caplog.text) == ([2, 2], "")


@pytest.mark.parametrize("stop_s", [1, 5], ids=["stopping", "running"])
def test_time_limit_is_seen_twice__the_child_is_killed_and_its_messages_settled(host, stop_s):
    host.children_obey = False
    host.play({0.1: lambda: host.start_task(deadline_s=2), stop_s: host.parent.stop})
    assert host.kills[0] == (2.05, 100)
    host.on_killed.assert_called_once_with([host.limit], [HELD])


def test_subprocesses_take_long_to_stop__a_limit_that_passes_meanwhile_fails_no_task(host):
    other = Receipt(0, "b")

    def start_tasks():
        host.start_task(deadline_s=2)
        host.parent._children[0].tables.time_limits.add(TimeLimit(other, "", 3, 1, 1))
        host.children[0].kill_child = Mock()

    host.play({0.1: start_tasks, 4: lambda: host.children[0].exit(code=-9), 5: host.parent.stop})
    host.on_killed.assert_called_once_with([host.limit], [HELD])


@pytest.mark.parametrize(("is_forced", "closed_s"), [(False, 1 + GRACE_S), (True, 3)])
def test_children_ignore_the_stop__they_are_cut_off_and_then_killed(host, is_forced, closed_s):
    host.children_obey = False
    events = {0.1: host.start_task, 1: lambda: host.children[0].messages.extend([STOP, STOP])}
    host.play(events | ({3: host.parent.stop} if is_forced else {}))
    assert [(one.closed_s, one.join.called) for one in host.children] == [(closed_s, True)] * 2
    assert {time_s for time_s, _ in host.kills} == {closed_s + KILL_S}
    assert host.parent.unfinished == [HELD]


@pytest.fixture
def link():
    """Yield a child's link to its parent, and the parent's end of the pipe."""
    parent_end, child_end = multiprocessing.Pipe()
    with parent_end, child_end:
        yield Parent(child_end, None, Mock()), parent_end


@pytest.mark.parametrize(
    ("event", "delay_s", "expected"),
    [
        (lambda parent, pipe: None, 0.1, (False, False)),
        (lambda parent, pipe: parent.stop_child(), 0, (True, False)),
        (lambda parent, pipe: pipe.send_bytes(STOP), 0.1, (True, False)),
        (lambda parent, pipe: pipe.close(), 0.1, (True, True)),
    ],
    ids=["nothing", "signal", "stop", "parent gone"],
)
@instant
async def test_child__stops_gracefully_unless_the_pipe_closes(link, event, delay_s, expected):
    async def work(stopping, force_stop):
        await asyncio.sleep(0.01)
        event(*link)
        await asyncio.sleep(delay_s)
        assert (stopping.is_set(), force_stop.is_set()) == expected

    assert not link[0].started
    await link[0].run_child(work)
    await asyncio.sleep(0)
    assert (link[0].started, len(asyncio.all_tasks())) == (True, 1)
    link[0]._reaper.expect_exit.assert_called_once_with()


@instant
async def test_child__reports_one_recycling_a_stop_and_a_failure(link):
    parent, pipe = link
    parent.recycle("it is old")
    parent.recycle("it is old")
    parent.stop_all()
    await parent.run_child(AsyncMock(side_effect=Forbidden("denied")))
    recycle, stop, failure = (pipe.poll() and pipe.recv_bytes() for _ in range(3))
    assert (recycle, stop, b"denied" in failure) == (RECYCLE, STOP, True)


@pytest.mark.parametrize("has_started", [False, True])
def test_child_raises__it_cleans_up_and_only_a_failed_start_stops_the_parent(
    has_started, monkeypatch
):
    def work(parent):
        parent.started = has_started
        raise KeyError

    host, pipe = MagicMock(), MagicMock()
    for name in (
        "multiprocessing",
        "Reaper",
        "in_child",
        "signal",
        "stopped_by_signals",
        "stop_abandoned_subprocesses",
    ):
        monkeypatch.setattr(processes, name, getattr(host, name))
    host.multiprocessing.Pipe.return_value = Mock(), pipe
    processes._Child(work, None, Mock())
    with pytest.raises(KeyError):
        host.multiprocessing.get_context().Process.call_args.kwargs["target"]()
    assert (pipe.send_bytes.called, host.stop_abandoned_subprocesses.called) == (
        not has_started,
        True,
    )
