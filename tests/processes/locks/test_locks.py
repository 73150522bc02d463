"""Locks on real nodes: request forwarding, the stream protocol, and a leader crash under load."""

import asyncio
import itertools
import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import aiohttp
import msgspec
import pytest

from helpers.clients.lock_requests import session
from helpers.processes.dss_up import Cluster, dss, request
from helpers.waiting import wait_until


def test_any_lock_node__forwards_requests_to_the_leader(cluster: Cluster) -> None:
    first, second, third = cluster.urls("lock")
    session_id, other = session(first), session(second)
    taken = request("POST", f"{second}/v1/locks/any%2Fnode/acquire", {"session": session_id})
    assert taken.status == 200, taken
    busy = request("POST", f"{third}/v1/locks/any%2Fnode/acquire", {"session": other})
    assert (busy.status, busy.body["code"]) == (409, "lock_timeout")
    seen = request("GET", f"{third}/v1/locks/any%2Fnode").body
    assert seen["token"] == taken.body["token"]
    body = {"session": session_id, "token": taken.body["token"]}
    assert request("POST", f"{first}/v1/locks/any%2Fnode/release", body).status == 200
    later = request("POST", f"{third}/v1/locks/any%2Fnode/acquire", {"session": other})
    assert later.body["token"] > taken.body["token"]


def test_threads_share_a_session_without_owner__one_gets_the_lock(cluster: Cluster) -> None:
    urls = cluster.urls("lock")
    body = {"session": session(urls[0]), "wait_ms": 30_000}
    with ThreadPoolExecutor(len(urls)) as pool:
        replies = list(
            pool.map(lambda url: request("POST", f"{url}/v1/locks/unnamed/acquire", body), urls)
        )
    codes = sorted(reply.body.get("code", "granted") for reply in replies)
    assert codes == ["already_held", "already_held", "granted"]


def test_sequenced_http_requests__execute_once_on_any_node_without_idempotency_keys(
    cluster: Cluster,
) -> None:
    first, second, third = cluster.urls("lock")

    def keys() -> float:
        lines = request("GET", f"{first}/metrics").body.decode().splitlines()
        [line] = [line for line in lines if line.startswith("dss_lock_idempotency_keys ")]
        return float(line.split()[1])

    session_id, before = session(first), keys()
    acquire = {"session": session_id, "seq": 1}
    taken = request("POST", f"{first}/v1/locks/once/acquire", acquire)
    assert taken.status == 200, taken
    retry = request("POST", f"{second}/v1/locks/once/acquire", acquire)
    assert (retry.status, retry.body) == (200, taken.body)
    release = {"session": session_id, "token": taken.body["token"], "seq": 2, "ack": 1}
    for url in (third, first):
        assert request("POST", f"{url}/v1/locks/once/release", release).status == 200
    old = request("POST", f"{second}/v1/locks/once/acquire", acquire)
    assert (old.status, old.body["code"]) == (409, "sequence_too_old")
    assert keys() == before


def test_shared_holders__block_a_writer_until_both_release(cluster: Cluster) -> None:
    url = cluster.url("lock-1")
    readers, writer = [session(url), session(url)], session(url)
    acquire = f"{url}/v1/locks/rw/acquire"
    tokens = [
        request("POST", acquire, {"session": reader, "mode": "shared"}).body["token"]
        for reader in readers
    ]
    granted: list[Any] = []
    waiting = threading.Thread(
        target=lambda: granted.append(
            request("POST", acquire, {"session": writer, "wait_ms": 20_000})
        )
    )
    waiting.start()
    wait_until(
        "the writer waits", lambda: request("GET", f"{url}/v1/locks/rw").body["waiting"] == 1, 30
    )
    for reader, token in zip(readers, tokens, strict=True):
        assert not granted
        body = {"session": reader, "token": token}
        assert request("POST", f"{url}/v1/locks/rw/release", body).status == 200
    waiting.join(20)
    assert granted[0].status == 200, granted
    assert granted[0].body["token"] > max(tokens)


@pytest.mark.slow
@pytest.mark.smoke
def test_session_without_keepalives__expires_and_frees_its_lock(cluster: Cluster) -> None:
    url = cluster.url("lock-2")
    body = {"session": session(url, ttl_ms=2_000)}
    assert request("POST", f"{url}/v1/locks/short/acquire", body).status == 200
    waiter = {"session": session(url), "wait_ms": 15_000}
    assert request("POST", f"{url}/v1/locks/short/acquire", waiter).status == 200


def test_stream__many_requests_in_one_message(cluster: Cluster) -> None:
    async def scenario() -> dict[int, tuple[int, Any]]:
        responses: dict[int, tuple[int, Any]] = {}
        url = f"{cluster.url('lock-3')}/v1/locks:stream"
        async with aiohttp.ClientSession() as http, http.ws_connect(url) as stream:

            async def send(*items: list[Any]) -> None:
                await stream.send_bytes(msgspec.msgpack.encode(items))
                wanted = {item[0] for item in items}
                while wanted - responses.keys():
                    message = await stream.receive_bytes(timeout=20)
                    for number, status, result in msgspec.msgpack.decode(message):
                        responses[number] = (status, result)

            await send([1, "session.create", {"ttl_ms": 30_000}])
            session_id = responses[1][1]["session"]
            await send(
                *(
                    [10 + n, "acquire", {"session": session_id, "name": f"stream-{n}"}]
                    for n in range(50)
                )
            )
            await send([2, "get", {"name": "stream-7"}])
            await send([3, "session.end", {"session": session_id}])
        return responses

    responses = asyncio.run(scenario())
    granted = [responses[10 + n] for n in range(50)]
    assert [status for status, _ in granted] == [200] * 50
    tokens = [result["token"] for _, result in granted]
    assert tokens == sorted(set(tokens))
    assert responses[2][1]["token"] == tokens[7]


@pytest.mark.slow
@pytest.mark.smoke
def test_lock_run__stops_its_command_when_the_lock_is_taken_away(cluster: Cluster) -> None:
    url = cluster.url("lock-1")
    done: list[Any] = []

    def run() -> None:
        words = ["lock", "run", "lost", "--ttl", "5", "--endpoints", url, "--", "sleep", "60"]
        done.append(dss(*words))

    holder = threading.Thread(target=run)
    holder.start()
    held = wait_until(
        "held", lambda: request("GET", f"{url}/v1/locks/lost").body["holders"] or None, 30
    )
    handle = held[0]["session"]
    assert len(handle) == 8
    assert request("DELETE", f"{url}/v1/sessions/{handle}").status == 409, (
        "a handle is not a credential"
    )
    assert request("DELETE", f"{url}/v1/locks/lost").status == 200
    holder.join(20)
    assert done[0].returncode == 75, done
    assert 'lock "lost" was lost' in done[0].stderr


def held_locks(url: str, prefix: str) -> dict[str, int]:
    """Return the token of every held lock with this prefix, as this node reports it."""
    held: dict[str, int] = {}
    cursor = ""
    while True:
        path = f"{url}/v1/locks?prefix={prefix}&limit=1000&cursor={cursor}"

        def page(path: str = path) -> Any:
            reply = request("GET", path)
            return reply.body if reply.status == 200 else None

        found = wait_until("the list of locks", page, 30)
        held |= {item["name"]: item["token"] for item in found["items"]}
        cursor = found["next"]
        if not cursor:
            return held


class Load:
    """Threads that keep acquiring new locks and record each acknowledged grant."""

    def __init__(self, urls: list[str], threads: int = 6) -> None:
        self.urls = urls
        self.acknowledged: list[tuple[float, str, int]] = []
        """The time, lock name and token of each grant."""
        self.by_thread: list[list[int]] = []
        self.stop = threading.Event()
        self.session = session(urls[0], 600_000)
        self._threads = [threading.Thread(target=self._run, args=(n,)) for n in range(threads)]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop.set()
        for thread in self._threads:
            thread.join(60)

    def _run(self, number: int) -> None:
        tokens: list[int] = []
        self.by_thread.append(tokens)
        nodes: Iterator[str] = itertools.cycle(self.urls[number % 3 :] + self.urls[: number % 3])
        url = next(nodes)
        for count in itertools.count():
            if self.stop.is_set():
                return
            name = f"load-{number}-{count}"
            reply = request(
                "POST", f"{url}/v1/locks/{name}/acquire", {"session": self.session}, timeout=5
            )
            if reply.status == 200:
                tokens.append(reply.body["token"])
                self.acknowledged.append((time.monotonic(), name, reply.body["token"]))
            else:
                url = next(nodes)
                time.sleep(0.01)

    def gap_s(self, since: float) -> float:
        """The longest time without any acknowledgement after `since`."""
        times = [since, *sorted(at for at, _, _ in self.acknowledged if at >= since)]
        return max(after - before for before, after in itertools.pairwise(times))


@pytest.mark.slow
@pytest.mark.smoke
def test_leader_killed_under_load__nothing_acknowledged_is_lost(cluster: Cluster) -> None:
    with Load(cluster.urls("lock")) as load:
        wait_until("the load runs", lambda: len(load.acknowledged) > 200, 30)
        leader = cluster.lock_leader()
        killed_at = time.monotonic()
        killed = cluster.kill(leader)
        wait_until(
            "locks are granted again",
            lambda: sum(at > killed_at + 0.5 for at, _, _ in list(load.acknowledged)) > 200,
            30,
        )
        wait_until("the killed node runs again", lambda: cluster.pid(leader) not in (0, killed), 30)
        time.sleep(1)
    gap = load.gap_s(killed_at)
    print(
        f"\nleader {leader} killed under load: {len(load.acknowledged)} locks acknowledged, "
        f"service back after {gap:.2f} s"
    )
    assert gap < 10

    names = {name: token for _, name, token in load.acknowledged}
    assert len(set(names.values())) == len(names), "a token was issued twice"
    for tokens in load.by_thread:
        assert tokens == sorted(set(tokens)), "tokens do not increase"
    held = held_locks(cluster.url(leader), "load-")  # the node that was killed must know them too
    lost = {name: token for name, token in names.items() if held.get(name) != token}
    assert not lost, f"{len(lost)} of {len(names)} acknowledged locks are gone: {list(lost)[:5]}"
    assert request("DELETE", f"{cluster.url(leader)}/v1/sessions/{load.session}").status < 300


@pytest.mark.slow
@pytest.mark.smoke
def test_two_of_three_paused__requests_fail_with_no_quorum_instead_of_hanging(
    cluster: Cluster,
) -> None:
    survivor, *others = cluster.names("lock")
    session_id = session(cluster.url(survivor))
    stopped = [cluster.pid(name) for name in others]
    for pid in stopped:
        os.kill(pid, signal.SIGSTOP)
    try:

        def refused() -> Any:
            body = {"session": session_id}
            reply = request("POST", f"{cluster.url(survivor)}/v1/locks/minority/acquire", body)
            return reply if reply.status in (503, 504) else None

        reply = wait_until("a refusal", refused, 30)
        wait_until("no_quorum", lambda: (r := refused()) and r.status == 503, 30)
        assert reply.body["code"] in ("no_quorum", "indeterminate")
    finally:
        for pid in stopped:
            os.kill(pid, signal.SIGCONT)
