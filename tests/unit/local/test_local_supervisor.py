"""The supervisor, with real processes that run tiny programs instead of DSS nodes."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from local_nodes import SLEEPS, node

from dss.local import supervisor
from dss.local.supervisor import NodeCommand, Supervisor, backoff_s, describe_exit, last_line
from helpers.marks import linux_only
from helpers.processes.dss_up import alive
from helpers.waiting import until

IGNORES_TERM = (
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); "
    "print('up', flush=True); time.sleep(60)"
)
REFUSES = "import sys; print('starting'); print('RAFT_PEERS is empty'); sys.exit(78)"
CRASHES = "import sys; print('the disk is on fire'); sys.exit(3)"


def test_node_killed__is_restarted_and_reported(tmp_path: Path) -> None:
    reports: list[str] = []

    async def scenario() -> None:
        boss = Supervisor([node(tmp_path, SLEEPS)], reports.append)
        boss.start()
        lock = boss.nodes["lock-1"]
        await until(lambda: last_line(lock.command.log) == "up")
        first = lock.pid
        os.kill(first, signal.SIGKILL)
        await until(lambda: lock.starts == 2 and lock.pid not in (0, first))
        await boss.stop(grace_s=5)

    asyncio.run(scenario())
    assert reports == ["lock-1 was killed by SIGKILL; restarting in 0.5 s. Last log line: up"]


def test_stop__ends_every_node_with_sigterm(tmp_path: Path) -> None:
    reports: list[str] = []

    async def scenario() -> tuple[list[int], list[int | None]]:
        names = ("lock-1", "lock-2", "queue-1")
        boss = Supervisor([node(tmp_path, SLEEPS, name) for name in names], reports.append)
        boss.start()
        await until(lambda: all(last_line(n.command.log) for n in boss.nodes.values()))
        pids = [n.pid for n in boss.nodes.values()]
        await boss.stop(grace_s=5)
        return pids, [n.exit_code for n in boss.nodes.values()]

    pids, codes = asyncio.run(scenario())
    assert codes == [-signal.SIGTERM] * 3
    assert not any(alive(pid) for pid in pids)
    assert reports == []


def test_node_that_ignores_sigterm__is_killed_after_the_grace(tmp_path: Path) -> None:
    reports: list[str] = []

    async def scenario() -> int | None:
        boss = Supervisor([node(tmp_path, IGNORES_TERM)], reports.append)
        boss.start()
        lock = boss.nodes["lock-1"]
        await until(lambda: last_line(lock.command.log) == "up")
        await boss.stop(grace_s=0.2)
        return lock.exit_code

    assert asyncio.run(scenario()) == -signal.SIGKILL
    assert reports == ["lock-1 did not stop within 0.2 s: killed"]


def test_bad_configuration__is_not_restarted(tmp_path: Path) -> None:
    reports: list[str] = []

    async def scenario() -> tuple[int, list[str]]:
        boss = Supervisor([node(tmp_path, REFUSES)], reports.append)
        boss.start()
        await until(lambda: bool(boss.failed_nodes()))
        await asyncio.sleep(backoff_s(1) + 0.1)
        await boss.stop()
        return boss.nodes["lock-1"].starts, [n.fatal_error for n in boss.failed_nodes()]

    starts, reasons = asyncio.run(scenario())
    assert starts == 1
    assert reasons == ["RAFT_PEERS is empty"]
    assert reports == ["lock-1 refuses its configuration or data: RAFT_PEERS is empty"]


def test_stop__interrupts_the_restart_backoff(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dss.local.supervisor.RESTART_DELAY_MS_MIN", 600_000)
    monkeypatch.setattr("dss.server.common.internal_limits.RESTART_DELAY_MS_MAX", 600_000)
    reports: list[str] = []

    async def scenario() -> None:
        boss = Supervisor([node(tmp_path, CRASHES)], reports.append)
        boss.start()
        await until(lambda: bool(reports))
        await asyncio.wait_for(boss.stop(), 60)

    asyncio.run(scenario())


def test_node_that_keeps_dying__waits_longer_each_time(tmp_path: Path) -> None:
    reports: list[str] = []

    async def scenario() -> None:
        boss = Supervisor([node(tmp_path, CRASHES)], reports.append)
        boss.start()
        await until(lambda: len(reports) == 2)
        await boss.stop()

    asyncio.run(scenario())
    again = "lock-1 exited with code 3; restarting in {} s. Last log line: "
    assert reports == [again.format(s) + "the disk is on fire" for s in ("0.5", "1")]


def test_program_missing__is_reported_like_a_crash(tmp_path: Path) -> None:
    reports: list[str] = []

    async def scenario() -> None:
        command = NodeCommand("lock-1", ["/nonexistent/python"], {}, tmp_path / "lock-1.log")
        boss = Supervisor([command], reports.append)
        boss.start()
        await until(lambda: bool(reports))
        await boss.stop()

    asyncio.run(scenario())
    assert reports[0].endswith("Last log line: /nonexistent/python: No such file or directory")


@linux_only
def test_supervisor_killed__its_nodes_end_too(tmp_path: Path) -> None:
    """After kill -9 of the supervisor, the kernel must kill its children."""
    parent = f"""
import asyncio, pathlib, sys
sys.path[:0] = {sys.path!r}
from local_nodes import SLEEPS, node
from helpers.waiting import until
from dss.local.supervisor import Supervisor, last_line

async def main():
    boss = Supervisor([node(pathlib.Path({str(tmp_path)!r}), SLEEPS)], print)
    boss.start()
    await until(lambda: last_line(boss.nodes["lock-1"].command.log) == "up")
    print(boss.nodes["lock-1"].pid, flush=True)
    await asyncio.sleep(60)

asyncio.run(main())
"""
    with subprocess.Popen(
        [sys.executable, "-c", parent], stdout=subprocess.PIPE, text=True
    ) as boss:
        assert boss.stdout is not None
        child = int(boss.stdout.readline())
        assert alive(child)
        boss.kill()
        boss.wait()
    asyncio.run(until(lambda: not alive(child)))


def test_backoff__doubles_up_to_its_maximum() -> None:
    assert [backoff_s(n) for n in (1, 2, 3, 4, 5, 6, 7, 8)] == [0.5, 1, 2, 4, 8, 16, 30, 30]
    assert backoff_s(10_000) == 30


def test_large_log__is_rotated_at_the_next_start(tmp_path: Path) -> None:
    log = tmp_path / "lock-1.log"
    with open(log, "wb") as file:
        file.truncate(supervisor.LOCAL_LOG_BYTES_MAX + 1)
    with supervisor.open_log(log) as file:
        file.write(b"new\n")
    assert log.read_bytes() == b"new\n"
    assert (tmp_path / "lock-1.log.1").stat().st_size > supervisor.LOCAL_LOG_BYTES_MAX


def test_large_log__is_rotated_while_the_node_runs(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("dss.local.supervisor.LOCAL_LOG_BYTES_MAX", 100)
    monkeypatch.setattr(supervisor, "_LOG_CHECK_INTERVAL_S", 0.01)
    program = (
        "import os, signal; signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1]); "
        "os.write(1, b'old' * 50); signal.sigwait([signal.SIGUSR1]); "
        "os.write(1, b'new'); signal.pause()"
    )

    command = node(tmp_path, program)
    log, rotated = command.log, Path(f"{command.log}.1")

    async def scenario() -> None:
        boss = Supervisor([command], pytest.fail)
        boss.start()
        lock = boss.nodes["lock-1"]
        try:
            await until(lambda: rotated.exists() and not log.read_bytes())
            os.kill(lock.pid, signal.SIGUSR1)
            await until(log.read_bytes)
        finally:
            await boss.stop(grace_s=5)

    asyncio.run(scenario())
    assert (rotated.read_bytes(), log.read_bytes()) == (b"old" * 50, b"new")


def test_describe_exit__names_signals() -> None:
    assert describe_exit(1) == "exited with code 1"
    assert describe_exit(-9) == "was killed by SIGKILL"
    assert describe_exit(-60) == "was killed by signal 60"
