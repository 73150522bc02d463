"""A client that is used from another event loop, used after a fork, or never closed."""

import asyncio
import os
import re
import subprocess
import sys
import textwrap
import threading
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dss.client import Client, Closed, Invalid, connect
from helpers.fakes.cluster import FakeCluster, run_with_fake_cluster

Use = Callable[[Client], Awaitable[Any]]


async def locked(client: Client) -> None:
    async with client.lock("a", wait=1):
        pass


async def session(client: Client) -> None:
    async with client.session():
        pass


USES: dict[str, Use] = {
    "lock": locked,
    "session": session,
    "queue": lambda client: client.queue("a").receive(),
    "cache": lambda client: client.cache.get("a"),
    "leader": lambda client: client.election("a").leader(),
    "aclose": lambda client: client.aclose(),
}


def run_in_other_loop(use: Use, client: Client) -> BaseException | None:
    """Run `use(client)` on another thread's event loop, and return the exception that it raises."""
    caught: list[BaseException | None] = []

    async def main() -> None:
        try:
            async with asyncio.timeout(60):
                caught.append(await use(client))
        except BaseException as error:
            caught.append(error)

    thread = threading.Thread(target=lambda: asyncio.run(main()), name="other")
    thread.start()
    thread.join()
    return caught[0]


@pytest.mark.parametrize("use", USES)
def test_use_in_another_loop__error_names_the_clients_loop_and_the_client_still_works(
    use: str,
) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        for _ in ("not used yet", "used before"):
            error = await asyncio.to_thread(run_in_other_loop, USES[use], client)
            assert isinstance(error, Closed), error
            assert "belongs to the event loop of thread 'MainThread'" in str(error)
            assert "cluster.py:" in str(error)
            async with client.lock("a", wait=0):
                pass

    run_with_fake_cluster(scenario)


def test_lock_released_from_another_loop__is_still_held() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        handle = client.lock("a")
        held = await handle.acquire()
        error = await asyncio.to_thread(run_in_other_loop, lambda _: handle.release(), client)
        assert isinstance(error, Closed)
        assert held.is_safe
        await handle.release()
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def program(text: str, *endpoints: str) -> tuple[str, str]:
    """Run Python code in a new process, and return its standard output and standard error."""
    begin = "import asyncio, os, sys\nfrom dss.client import *\nfrom dss.client import sync\n"
    done = subprocess.run(
        [sys.executable, "-c", begin + textwrap.dedent(text)],
        env={**os.environ, "DSS_ENDPOINTS": ",".join(endpoints)},
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


@pytest.mark.slow
@pytest.mark.smoke
def test_second_asyncio_run__error_says_that_the_clients_loop_has_ended() -> None:
    output, stderr = program("""
        async def connected(): return await connect(name="worker-7")
        async def use():
            async with client.lock("a"): pass

        client = asyncio.run(connected())
        try: asyncio.run(use())
        except Closed as closed: print(closed)
        asyncio.run(client.aclose())
    """)
    assert output.startswith(
        "client 'worker-7' of <string>:5 belongs to an event loop that has end"
    )
    assert stderr == ""


@pytest.mark.slow
@pytest.mark.smoke
def test_client_never_closed__is_reported_at_exit() -> None:
    _, stderr = program("""
        async def main():
            global client
            client = await connect(name="worker-7")
            other = await connect()

        asyncio.run(main())
    """)
    assert "client 'worker-7' of <string>:7 was never closed" in stderr
    assert "the client of <string>:8 was never closed" in stderr


@pytest.mark.slow
@pytest.mark.smoke
def test_many_open_clients__are_reported_once() -> None:
    _, stderr = program("""
        async def main():
            for name, count in (("few", 100), ("many", 110)):
                for client in [await connect(name=name) for _ in range(count)]:
                    await client.aclose()

        asyncio.run(main())
    """)
    (line,) = stderr.splitlines()
    assert line.startswith("client 'many' of <string>:7 connects while 100 other clients are open")


def test_without_asyncio__error_says_that_asyncio_is_required() -> None:
    entering = connect().__aenter__()
    # trio would drive the coroutine like this
    with pytest.raises(Invalid, match=r"needs one.*trio"):
        entering.send(None)


FORK = """
def in_child(what):  # as a prefork server or multiprocessing does it
    sys.stdout.flush()
    pid = os.fork()
    if not pid:
        try: what()
        except BaseException as error: print(type(error).__name__, error)
        sys.stdout.flush()
        os._exit(0)
    os.waitpid(pid, 0)
"""


def run_forking_program(text: str) -> list[str]:
    """Run code that may call `in_child(function)` on a fake cluster. Return its output lines."""
    output: list[str] = []

    async def scenario(fake: FakeCluster, client: Client) -> None:
        out, stderr = await asyncio.to_thread(program, FORK + textwrap.dedent(text), *fake.urls)
        output.extend(out.splitlines())
        # Python warns about every fork of a process that has threads.
        assert [line for line in stderr.splitlines() if "is multi-threaded" not in line] == []

    run_with_fake_cluster(scenario)
    return output


@pytest.mark.slow
@pytest.mark.smoke
def test_blocking_client_after_a_fork__works_in_both_processes() -> None:
    output = run_forking_program("""
        client = sync.connect(name="web")
        lock, queue, leaders = client.lock("a"), client.queue("q"), client.election("e")

        def work():
            with lock as held: print("locked", held.token)
            queue.send("hello")
            print(queue.receive()[0].body, client.cache.get("k"), leaders.leader())

        client.cache.set("k", "v")
        work()
        for _ in range(2): in_child(work)
        work()
        client.close()
        in_child(work)
    """)
    assert output[:-1] == [
        line for token in range(1, 5) for line in (f"locked {token}", "hello v None")
    ]
    assert output[-1].startswith("Closed")


@pytest.mark.slow
@pytest.mark.smoke
def test_lock_held_across_a_fork__belongs_to_the_parent() -> None:
    output = run_forking_program("""
        client = sync.connect()
        lock = client.lock("a", wait=0.1)
        held = lock.acquire()
        guard = held.guard()
        guard.__enter__()
        def leave_guard(): guard.__exit__(None, None, None)

        def child():
            print(held.is_safe)
            for use in (held.check, leave_guard, held.upgrade, lock.release, lock.acquire):
                try: use()
                except DssError as error: print(type(error).__name__, error)

        in_child(child)
        leave_guard()
        print("still held")
        lock.release()
    """)
    assert output[0] == "False"
    lost = 'LockLost lock "a" was lost: it belongs to the parent process'
    assert output[1:3] == [lost, lost]
    assert re.match(r"Closed .* belongs to process \d+, which forked this one", output[3])
    assert re.match(r'Conflict lock "a" is not held .* in this process', output[4])
    assert re.match(r'LockTimeout lock "a": .* Held by session', output[5])
    assert output[6:] == ["still held"]


@pytest.mark.slow
@pytest.mark.smoke
def test_asyncio_client_in_a_forked_child__names_the_process_it_belongs_to() -> None:
    output = run_forking_program("""
        async def main():
            async with connect() as client, client.lock("a") as held:
                async def use(): await client.cache.get("k")
                def child():
                    print(held.is_safe)
                    asyncio.run(use())
                in_child(child)
                held.check()
                print(await client.cache.get("k"))
        asyncio.run(main())
    """)
    assert output[0] == "False"
    assert re.match(r"Closed .* belongs to process \d+, which forked this one", output[1])
    assert output[2:] == ["None"]
