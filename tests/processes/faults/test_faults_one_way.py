"""A follower that can receive from the leader but not send to it fails its clients' writes fast."""

import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from fault_lock_scenario import running_cluster

from helpers.fault_report import Row, report
from helpers.processes.dss_up import Reply, request
from helpers.processes.fault_cluster import FaultCluster
from helpers.processes.fault_proxy import DROP, HOLD

pytestmark = pytest.mark.faults
FAIL_FAST_S = 2.0
"""The follower waits for the maximum election timeout (0.9 s). The rest is slack for a busy
machine.
"""


@pytest.fixture
def trio(tmp_path: Path) -> Iterator[FaultCluster]:
    yield from running_cluster(tmp_path, 3)


def session_at(url: str) -> str:
    made = request("POST", f"{url}/v1/sessions", {"ttl_ms": 60_000})
    assert made.status == 201, made
    return str(made.body["session"])


def timed_write(url: str) -> tuple[Reply, float]:
    began = time.monotonic()
    reply = request("POST", f"{url}/v1/sessions", {"ttl_ms": 1_000}, timeout=50)
    return reply, time.monotonic() - began


@pytest.mark.parametrize("mode", [DROP, HOLD])
def test_follower_cannot_send__its_writes_fail_fast_and_its_waits_continue(
    trio: FaultCluster, mode: str
) -> None:
    leader = trio.lock_leader()
    follower, third = trio.others(leader)
    near, far = trio.url(follower), trio.url(third)
    holder, waiter = session_at(far), session_at(near)
    taken = request("POST", f"{far}/v1/locks/x/acquire", {"session": holder})
    assert taken.status == 200, taken
    waited: list[Reply] = []
    body = {"session": waiter, "wait_ms": 20_000}
    wait = threading.Thread(
        target=lambda: waited.append(request("POST", f"{near}/v1/locks/x/acquire", body))
    )
    wait.start()
    trio.until(lambda: request("GET", f"{far}/v1/locks/x").body.get("waiting"), "the acquire waits")
    time.sleep(0.3)  # let the leader's response reach the follower through the proxy
    assert not waited, f"before any cut: {waited[0].body}"
    trio.proxy.change(trio.between([follower], [leader, third]), mode)

    sent, sent_s = timed_write(near)  # the follower cannot know whether this write arrived
    assert (sent.status, sent.body["code"]) == (504, "indeterminate"), sent
    assert sent_s < FAIL_FAST_S
    later, later_s = timed_write(near)
    assert (later.status, later.body["code"]) == (503, "no_quorum"), later
    assert "is not receiving" in later.body["detail"]
    assert later_s < FAIL_FAST_S

    assert not waited, f"the queued acquire must keep waiting: {waited[0].body}"
    freed = request(
        "POST", f"{far}/v1/locks/x/release", {"session": holder, "token": taken.body["token"]}
    )
    assert freed.status == 200, freed
    wait.join(FAIL_FAST_S)
    assert waited, "the waiter was not notified of its grant"
    assert waited[0].status == 200, waited

    healed = time.monotonic()
    trio.heal()
    trio.until(lambda: timed_write(near)[0].status == 201, "the follower's writes are served")
    assert trio.lock_leader() == leader
    slowest_ms = round(1_000 * max(sent_s, later_s))
    title = f"a follower cannot send ({mode}): its own writes"
    report.append(Row(title, 3, slowest_ms, slowest_ms, slowest_ms))
    served_ms = round(1_000 * (time.monotonic() - healed))
    report.append(Row(f"{title}: healed, served", 3, served_ms, served_ms, None))
