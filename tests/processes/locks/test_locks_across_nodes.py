"""Locks across real nodes: exactly-once requests despite a leader crash, events, and deadlocks."""

import threading
import time
from typing import Any

import pytest

from helpers.clients.lock_requests import events, newest, session
from helpers.processes.dss_up import Cluster, Reply, request
from helpers.waiting import wait_until


class BackgroundRequest(threading.Thread):
    """An HTTP request that runs in a background thread."""

    def __init__(self, method: str, url: str, body: Any, key: str = "") -> None:
        super().__init__(daemon=True)
        self.reply: Reply | None = None
        self.session = str((body or {}).get("session", ""))
        self._request = (method, url, body)
        self._headers = {"Idempotency-Key": key} if key else {}
        self.start()

    def run(self) -> None:
        self.reply = request(*self._request, headers=self._headers)

    def done(self) -> Reply:
        self.join(40)
        assert self.reply is not None, "no response"
        return self.reply


@pytest.mark.slow
@pytest.mark.smoke
def test_wait_across_a_leader_crash__continues_and_a_keyed_retry_gets_the_same_response(
    cluster: Cluster,
) -> None:
    leader = cluster.lock_leader()
    other = next(name for name in cluster.names("lock") if name != leader)
    url = cluster.url(other)
    holder, waiter = session(url), session(url)
    path = f"{url}/v1/locks/once%2Fkilled"
    held = request("POST", f"{path}/acquire", {"session": holder})
    assert held.status == 200, held
    acquire_body = {"session": waiter, "wait_ms": 25_000}
    first = BackgroundRequest("POST", f"{path}/acquire", acquire_body, "over-a-killed-leader")
    wait_until("the wait is in the log", lambda: request("GET", path).body.get("waiting") == 1, 30)
    cluster.kill(leader)
    wait_until("a new leader is elected", lambda: cluster.lock_leader() != leader, 30)

    def retry_is_waiting() -> BackgroundRequest | None:
        retry = BackgroundRequest("POST", f"{path}/acquire", acquire_body, "over-a-killed-leader")
        retry.join(0.5)
        return None if retry.reply is not None and retry.reply.status in (503, 504) else retry

    second = wait_until("the retry is accepted", retry_is_waiting, 30)
    seen = wait_until(
        "the lock's state", lambda: request("GET", path).body if second.is_alive() else None, 30
    )
    assert seen["waiting"] == 1, "the retry must join the original wait"
    release_body = {"session": holder, "token": held.body["token"]}
    wait_until(
        "released",
        lambda: request("POST", f"{path}/release", release_body).status in (200, 409),
        30,
    )
    granted = second.done()
    assert granted.status == 200, granted
    assert granted.body["token"] > held.body["token"]
    both = first.done()
    assert (both.status, both.body) == (granted.status, granted.body), (
        "both attempts get the same response"
    )
    third = BackgroundRequest(
        "POST", f"{path}/acquire", acquire_body, "over-a-killed-leader"
    ).done()
    assert (third.status, third.body) == (granted.status, granted.body)
    assert request("GET", path).body["holders"][0]["count"] == 1
    reused = BackgroundRequest(
        "POST", f"{path}/acquire", acquire_body | {"mode": "shared"}, "over-a-killed-leader"
    )
    assert reused.done().body["code"] == "idempotency_key_reused"


@pytest.mark.slow
@pytest.mark.smoke
def test_leader_crash_with_waiters_on_every_node__waiters_on_other_nodes_are_unaffected(
    cluster: Cluster,
) -> None:
    leader = cluster.lock_leader()
    others = [name for name in cluster.names("lock") if name != leader]
    url = cluster.url(others[0])
    path = "/v1/locks/waits%2Fkilled"
    holder = session(url)
    held = request("POST", f"{url}{path}/acquire", {"session": holder})
    waits = []
    for number, name in enumerate((*others, leader, *others)):
        acquire_body = {"session": session(url), "wait_ms": 25_000}
        waits.append(
            (name, BackgroundRequest("POST", f"{cluster.url(name)}{path}/acquire", acquire_body))
        )
        wait_until(
            "the waiter is queued",
            lambda n=number: request("GET", url + path).body["waiting"] == n + 1,
            30,
        )
    cluster.kill(leader)
    wait_until("a new leader is elected", lambda: cluster.lock_leader() != leader, 30)
    time.sleep(1.5)  # longer than a node waits for a lost response
    for name, wait in waits:
        assert wait.is_alive() == (name != leader), (name, wait.reply)
    assert request("DELETE", f"{url}/v1/sessions/{holder}").status == 200
    tokens = [held.body["token"]]
    for name, wait in waits:
        if name == leader:
            continue  # its connection broke, but it stays in the wait queue until it is cancelled
        reply = wait.done()
        assert reply.status == 200, reply
        tokens.append(reply.body["token"])
        ended = request("DELETE", f"{url}/v1/sessions/{wait.session}")
        assert ended.status == 200, ended
        request("DELETE", f"{url}/v1/sessions/{waits[2][1].session}")
    assert tokens == sorted(set(tokens))


def test_events__have_the_same_indexes_on_every_node_and_resume_without_a_gap(
    cluster: Cluster,
) -> None:
    first, second, third = cluster.urls("lock")
    session_id = session(first)
    since = max(newest(url) for url in (first, second, third))
    for name in ("ev-a", "ev-b"):
        got = request("POST", f"{second}/v1/locks/{name}/acquire", {"session": session_id})
        release_body = {"session": session_id, "token": got.body["token"]}
        assert request("POST", f"{third}/v1/locks/{name}/release", release_body).status == 200
    per_node = [events(url, "ev-", since, 4) for url in (first, second, third)]
    for each in per_node:
        for event in each:
            event.pop("ago_ms")
    assert per_node[0] == per_node[1] == per_node[2]
    assert [(event["event"], event["name"]) for event in per_node[0]] == [
        ("granted", "ev-a"),
        ("released", "ev-a"),
        ("granted", "ev-b"),
        ("released", "ev-b"),
    ]
    resumed = events(second, "ev-", per_node[0][1]["index"], 2)
    assert [event["index"] for event in resumed] == [event["index"] for event in per_node[0][2:]]


def test_deadlock_across_two_nodes__the_later_waiter_fails_immediately(cluster: Cluster) -> None:
    first, second, _ = cluster.urls("lock")
    one, two = session(first), session(second)
    several = {"session": one, "locks": ["dl-a", "dl-b"]}
    assert request("POST", f"{first}/v1/locks:acquire", several).status == 200
    assert request("POST", f"{second}/v1/locks/dl-c/acquire", {"session": two}).status == 200
    waits = BackgroundRequest(
        "POST", f"{first}/v1/locks/dl-c/acquire", {"session": one, "wait_ms": 20_000}
    )
    wait_until(
        "the first waiter is queued",
        lambda: request("GET", f"{second}/v1/locks/dl-c").body["waiting"] == 1,
        30,
    )
    late = request("POST", f"{second}/v1/locks/dl-b/acquire", {"session": two, "wait_ms": 20_000})
    assert (late.status, late.body["code"]) == (409, "deadlock"), late
    assert [step["name"] for step in late.body["cycle"]] == ["dl-b", "dl-c"]
    assert request("DELETE", f"{second}/v1/sessions/{two}").status == 200
    assert waits.done().status == 200
