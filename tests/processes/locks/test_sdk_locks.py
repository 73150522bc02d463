"""The SDK against real nodes: a killed leader, a broken lock, and lost responses."""

import asyncio
import functools
import json
import os
import signal
import subprocess
import sys
import threading
import time
from typing import Any

import aiohttp
import pytest
import yarl
from aiohttp import web

import dss.client
from dss.client import DeadlockError, LockLost, clock_s, connect
from dss.client import client as client_module
from dss.client.errors import Closed
from dss.client.transport.stream import Stream
from helpers.processes.dss_up import Cluster, request
from helpers.processes.dss_up import dss as dss_command
from helpers.waiting import wait_until


def test_broken_lock__stops_its_guarded_task_at_once(cluster: Cluster) -> None:
    async def scenario() -> None:
        async with connect(cluster.url("lock-2")) as client:

            async def work() -> None:
                async with client.lock("broken", ttl=60) as held, held.guard():
                    url = f"{cluster.url('lock-3')}/v1/locks/broken?reason=stuck"
                    reply = await asyncio.to_thread(request, "DELETE", url)
                    assert reply.status == 200, reply
                    await asyncio.sleep(30)

            with pytest.raises(LockLost, match="stuck"):
                await work()  # without the guard, this would return normally after 30 s

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_websocket_unavailable__falls_back_to_http(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    no_stream = functools.partial(Stream, path="/v1/no:stream")
    monkeypatch.setattr(client_module, "Stream", no_stream)

    async def scenario() -> None:
        async with connect(cluster.urls("lock")) as client:
            async with client.locks(["http/1", "http/2"], ttl=3) as held:
                assert len(held.tokens) == 2
                await asyncio.sleep(3.5)
                assert held.is_safe  # kept alive over HTTP, too
            async with client.rwlock("http/1").read() as reader:
                assert await reader.upgrade() == reader.token
                await reader.downgrade()
                leader = await client.election("http/1", wait=0).leader()
                assert leader is not None
                assert leader.token == reader.token
                waiting = asyncio.create_task(client.lock("http/1").acquire())
                await asyncio.sleep(0.3)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
            async with client.semaphore("http/1", limit=2, wait=5), client.lock("http/3", wait=0):
                pass

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.smoke
def test_lock_run__stops_its_command_when_the_lock_is_broken(cluster: Cluster) -> None:
    url = cluster.url("lock-1")
    done: list[Any] = []

    def run() -> None:
        words = ["lock", "run", "cli-broken", "--ttl", "5", "--endpoints", url]
        done.append(dss_command(*words, "--", "sleep", "60"))

    holder = threading.Thread(target=run)
    holder.start()
    wait_until(
        "held", lambda: request("GET", f"{url}/v1/locks/cli-broken").body["holders"] or None, 30
    )
    broken = dss_command("lock", "break", "cli-broken", "--reason", "stuck", "--endpoints", url)
    assert broken.returncode == 0, broken.stderr
    holder.join(20)
    assert done[0].returncode == 75, done
    assert "stuck" in done[0].stderr
    history = dss_command("lock", "history", "cli-broken", "--endpoints", url)
    assert "stuck" in history.stdout


def test_leader_killed__the_sdk_loses_no_lock_and_grants_none_twice(cluster: Cluster) -> None:
    """Callers see only a delay: no errors, increasing tokens, and one holder at a time."""
    inside = 0
    tokens: list[int] = []
    killed_at = 0.0
    before = 0

    async def work(client: dss.client.Client) -> None:
        nonlocal inside
        while not killed_at or time.monotonic() < killed_at + 4 or len(tokens) <= before + 20:
            async with client.lock("counter", ttl=15, wait=20) as held:
                inside += 1
                assert inside == 1
                tokens.append(held.token)
                await asyncio.sleep(0.005)
                inside -= 1

    async def scenario() -> None:
        nonlocal killed_at, before
        async with connect(cluster.urls("lock")) as one, connect(cluster.urls("lock")) as two:
            async with asyncio.TaskGroup() as tasks:
                for client in (one, one, two, two):
                    tasks.create_task(work(client))
                await asyncio.to_thread(wait_until, "the load runs", lambda: len(tokens) > 20, 30)
                leader = await asyncio.to_thread(cluster.lock_leader)
                await asyncio.to_thread(cluster.kill, leader)
                before = len(tokens)
                killed_at = time.monotonic()
            assert before > 20
            assert len(tokens) > before + 20

    asyncio.run(scenario())
    assert tokens == sorted(set(tokens))
    print(f"\n{len(tokens)} grants over a killed leader")


def node_of(cluster: Cluster, client: dss.client.Client) -> str:
    """Return the lock node to which the client's stream is connected."""
    endpoint = client._locks.channel.stream.endpoint
    return next(name for name in cluster.names("lock") if cluster.url(name) == endpoint)


@pytest.mark.smoke(first_only=True)
@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_connected_node_fails__holder_and_waiters_fail_over(
    cluster: Cluster, number: signal.Signals
) -> None:
    """With one configured URL, the lock stays held and each waiter gets it once, in order."""
    ttl = 9
    order: list[int] = []

    async def wait(client: dss.client.Client, n: int) -> None:
        async with client.lock("gone", ttl=ttl, wait=None) as held:
            order.append(held.token)
            marks.append(n)

    async def scenario() -> None:
        async with connect(cluster.url("lock-1")) as holder, connect(cluster.url("lock-1")) as two:
            async with two.lock("warm-up", ttl=ttl, wait=10):
                pass  # create the session now, so that the waits below queue in order
            async with holder.lock("gone", ttl=ttl, wait=10) as held:
                waiting = []
                for n in range(4):
                    waiting.append(asyncio.create_task(wait((holder, two)[n % 2], n)))
                    await asyncio.sleep(0.1)
                name = node_of(cluster, holder)
                assert node_of(cluster, two) == name  # both connect to the leader
                pid = await asyncio.to_thread(cluster.pid, name)
                os.kill(pid, number)
                try:
                    until_s = clock_s() + 1.2 * ttl
                    while clock_s() < until_s:  # keepalives must fail over before the TTL
                        held.check()
                        assert not order
                        await asyncio.sleep(0.02)
                finally:
                    if number is signal.SIGSTOP:
                        os.kill(pid, signal.SIGCONT)
                order.append(held.token)
            await asyncio.wait_for(asyncio.gather(*waiting), 60)
            assert node_of(cluster, holder) != name

    marks: list[int] = []
    asyncio.run(scenario())
    assert marks == [0, 1, 2, 3]
    assert order == sorted(set(order))


@pytest.mark.slow
def test_client_closes_while_its_node_hangs__its_lock_is_released(cluster: Cluster) -> None:
    async def scenario() -> None:
        holder = await connect(cluster.endpoints())
        await holder.lock("closing", ttl=300).acquire()
        os.kill(pid := cluster.pid(node_of(cluster, holder)), signal.SIGSTOP)
        try:
            await holder.aclose()
            async with (
                connect(cluster.endpoints()) as other,
                other.lock("closing", wait=20) as held,
            ):
                assert held.token
        finally:
            os.kill(pid, signal.SIGCONT)

    asyncio.run(scenario())


@pytest.mark.slow
def test_wait_across_a_rolling_restart__keeps_its_position(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each wait request is capped at two seconds, so the SDK renews it throughout the restarts."""
    monkeypatch.setattr("dss.client.locks.wait.WAIT_MS_MAX", 2_000)
    monkeypatch.setattr("dss.client.locks.wait.RENEW_AFTER_S", 0.5)
    order: list[int] = []

    async def wait(client: dss.client.Client, n: int) -> None:
        async with client.lock("rolling", ttl=30, wait=None):
            order.append(n)

    async def scenario() -> None:
        async with connect(cluster.url("lock-1")) as one, connect(cluster.url("lock-2")) as two:
            async with two.lock("warm-up", ttl=30, wait=10):
                pass  # create the session now, so that the waits below queue in order
            async with one.lock("rolling", ttl=30, wait=10) as held:
                waiting = []
                for n in range(6):
                    waiting.append(asyncio.create_task(wait((one, two)[n % 2], n)))
                    await asyncio.sleep(0.1)
                for name in cluster.names("lock"):
                    pid = await asyncio.to_thread(cluster.pid, name)
                    os.kill(pid, signal.SIGTERM)
                    await asyncio.sleep(2.5)
                    await asyncio.to_thread(wait_until, "ready", cluster.all_ready, 60)
                held.check()
                assert not order
            await asyncio.wait_for(asyncio.gather(*waiting), 60)

    asyncio.run(scenario())
    assert order == list(range(6))


def test_opposite_lock_order__one_program_gets_a_deadlock_error_with_the_cycle(
    cluster: Cluster,
) -> None:
    done: list[str] = []
    both_hold_one = asyncio.Barrier(2)

    async def work(client: dss.client.Client, first: str, second: str) -> None:
        async with client.lock(first, wait=30), client.lock("pause", shared=True):
            await asyncio.wait_for(both_hold_one.wait(), 60)
            async with client.lock(second, wait=30):
                done.append(first)

    async def scenario() -> None:
        async with connect(cluster.url("lock-1")) as one, connect(cluster.url("lock-3")) as two:
            for other in (one, two):
                results = await asyncio.gather(
                    work(one, "dead/a", "dead/b"), work(other, "dead/b", "dead/a"),
                    return_exceptions=True,
                )  # fmt: skip
                (error,) = [each for each in results if each is not None]
                assert isinstance(error, DeadlockError), results
                assert {step["name"] for step in error.cycle} == {"dead/a", "dead/b"}

    asyncio.run(scenario())
    assert len(done) == 2


@pytest.mark.slow
def test_observers__are_notified_of_each_leader_even_after_a_node_crash(cluster: Cluster) -> None:
    seen: asyncio.Queue[str | None] = asyncio.Queue()

    async def observe(client: dss.client.Client) -> None:
        async for leader in client.election("observed").observe(every=60):
            seen.put_nowait(leader and leader.name)

    async def next_leader() -> str | None:
        return await asyncio.wait_for(seen.get(), 50)  # less than `every`, so this is not a poll

    async def scenario() -> None:
        async with (
            connect(cluster.url("lock-1"), name="me") as me,
            connect(cluster.url("lock-2"), name="watcher") as watcher,
        ):
            watching = asyncio.create_task(observe(watcher))
            assert await next_leader() is None
            for _ in range(20):
                async with me.election("observed", ttl=60):
                    assert await next_leader() == "me"
                assert await next_leader() is None
            for name in cluster.names("lock")[:2]:
                await asyncio.to_thread(cluster.kill, name)
                await asyncio.to_thread(wait_until, "ready", cluster.all_ready, 60)
            async with me.election("observed", ttl=60):
                while await next_leader() != "me":
                    pass
            watching.cancel()

    asyncio.run(scenario())


def test_http_responses_lost__retried_by_sequence_number_and_executed_once(
    cluster: Cluster,
) -> None:
    """A proxy without WebSockets drops the first response to each write, or returns 504."""
    tries: dict[tuple[str, int], int] = {}
    keys: list[str] = []

    async def forward(request: web.Request) -> web.StreamResponse:
        if request.path.endswith(":stream"):
            return web.Response(status=400)
        if request.path == "/v1/cluster":  # or the client would bypass the proxy
            return web.Response(status=404)
        body = await request.read()
        async with http.request(
            request.method, yarl.URL(cluster.url("lock-2") + request.raw_path, encoded=True),
            data=body, headers={k: v for k, v in request.headers.items() if k != "Host"},
        ) as response:  # fmt: skip
            data = await response.read()
        if key := request.headers.get("Idempotency-Key"):
            keys.append(key)
        payload = json.loads(body or b"{}")
        if "seq" in payload:
            number = (payload["session"], payload["seq"])
            tries[number] = tries.get(number, 0) + 1
            if tries[number] == 1:
                if len(tries) % 2:
                    return web.json_response({"code": "indeterminate", "detail": "x"}, status=504)
                assert request.transport is not None
                request.transport.abort()
        return web.Response(status=response.status, body=data, content_type=response.content_type)

    async def scenario() -> None:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", forward)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        try:
            async with connect(f"http://127.0.0.1:{runner.addresses[0][1]}") as client:
                for n in range(4):
                    async with client.lock("keyed", wait=5) as held:
                        view = await asyncio.to_thread(
                            request, "GET", f"{cluster.url('lock-1')}/v1/locks/keyed"
                        )
                        assert [each["token"] for each in view.body["holders"]] == [held.token]
                    async with client.locks([f"k/{n}", "k/x"]), client.rwlock("k/rw").read() as rw:
                        await rw.upgrade()
        finally:
            await runner.cleanup()
        left = await asyncio.to_thread(request, "GET", f"{cluster.url('lock-1')}/v1/locks?prefix=k")
        assert left.body["items"] == []

    async def main() -> None:
        nonlocal http
        async with aiohttp.ClientSession() as http:
            await scenario()

    http: aiohttp.ClientSession
    asyncio.run(main())
    assert len(tries) > 20
    assert all(count == 2 for count in tries.values()), tries
    assert keys == []


@pytest.mark.slow
@pytest.mark.smoke
def test_unclosed_blocking_client__releases_locks_at_exit_and_a_fork_gets_its_own_session(
    cluster: Cluster,
) -> None:
    script = """
import os, sys, warnings
warnings.simplefilter("ignore")
from dss.client import LockLost, sync
client = sync.connect(sys.argv[1])
held = client.lock("forked", ttl=600).acquire()
child = os.fork()
if not child:
    client.lock("other", ttl=600).acquire()
    try:
        held.check()
    except LockLost:
        sys.exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
held.check()
print(held)
"""
    done = subprocess.run(
        [sys.executable, "-c", script, cluster.url("lock-1")],
        capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith('<Held "forked" exclusive, token ')
    for name in ("forked", "other"):
        assert request("GET", f"{cluster.url('lock-2')}/v1/locks/{name}").body["holders"] == []


def test_awaited_connection__lives_until_it_is_closed(cluster: Cluster) -> None:
    async def scenario() -> None:
        client = await connect(cluster.url("lock-1"))
        held = await client.lock("awaited", ttl=600).acquire()
        held.check()
        await client.aclose()
        with pytest.raises(Closed):
            await client.lock("awaited").acquire()
        with pytest.raises(AttributeError, match="async with connect"):
            connect(cluster.url("lock-1")).lock("awaited")  # type: ignore[attr-defined]

    asyncio.run(scenario())
    assert request("GET", f"{cluster.url('lock-2')}/v1/locks/awaited").body["holders"] == []


def test_lock_broken_while_its_node_is_down__loss_is_detected_through_another_node(
    cluster: Cluster,
) -> None:
    async def scenario() -> None:
        async with connect(cluster.url("lock-1")) as client:
            held = await client.lock("unseen", ttl=120).acquire()  # kept alive every 40 s
            name = node_of(cluster, client)
            others = [each for each in cluster.names("lock") if each != name]
            os.kill(await asyncio.to_thread(cluster.pid, name), signal.SIGKILL)

            def break_it() -> bool:
                url = f"{cluster.url(others[0])}/v1/locks/unseen?reason=stuck"
                return request("DELETE", url).status == 200

            await asyncio.to_thread(wait_until, "broken", break_it, 20)
            await asyncio.wait_for(held.until_lost(), 60)

    asyncio.run(scenario())
