"""A lock workload for fault tests, which records every operation for the linearizability checker.

Clients use every lock mode and send each request to a random node. As the API specifies, they take
503 and 429 to mean that the request had no effect. There are three kinds of client:

    plain    HTTP; ends its session after an unknown outcome
    keyed    HTTP with Idempotency-Key; retries on any node until it gets a definite response
    stream   the stream protocol with sequence numbers; retries in the same way

An operation with an unknown outcome is recorded with an infinite end time.
"""

import math
import random
import threading
import time
from collections.abc import Sequence
from typing import Any

from fault_clients import NOT_SENT, UNKNOWN, HttpClient, LockClient, StreamClient
from fault_history import SEMAPHORE_LIMIT, check, count_unknown, tokens_increase

from helpers.processes.fault_cluster import FaultCluster
from simulation.linearize import Operation
from simulation.locks import spec

KINDS = ("plain", "keyed", "stream", "plain", "keyed", "stream")
SETTLE_S = 60.0
"""The time within which every request must get a response once the cluster has healed."""
CYCLE_INTERVAL_S = 0.01
SESSION_MS = 120_000


class LockWorkload:
    """Clients, one per entry of `KINDS`, that use the locks under `prefix` until `end()` is called.

    Call `verify()` afterwards to check their history.

    Args:
        names: the nodes that receive requests. The default is all lock nodes.
    """

    def __init__(self, cluster: FaultCluster, prefix: str, names: Sequence[str] = ()) -> None:
        self.cluster = cluster
        self.urls = [cluster.url(name) for name in names or cluster.names("lock")]
        self.modes = {
            f"{prefix}/a": ("exclusive",),
            f"{prefix}/b": ("exclusive",),
            f"{prefix}/rw": ("shared", "shared", "exclusive"),
            f"{prefix}/sem": ("semaphore",),
        }
        self.history: dict[str, list[Operation]] = {name: [] for name in self.modes}
        self.granted = 0
        self.shares_responses = False
        """True if the cluster started at feature level 2 or higher, where all attempts of a request
        share one response.
        """
        self.superseded = 0
        self.refused: list[str] = []
        """Every 429 or 503 response. These requests had no effect."""
        self.failures: list[str] = []
        """Every response with an unknown outcome, and every broken connection."""
        self.latencies: list[tuple[float, str, float]] = []
        """For each request: its start time, the node's URL, and its latency beyond `wait_ms` in
        seconds.
        """
        self.errors: list[str] = []
        self.stopped = threading.Event()
        self.lock = threading.Lock()
        self._threads = [
            threading.Thread(target=self._run, args=(number, kind))
            for number, kind in enumerate(KINDS)
        ]
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        self.stopped.set()
        for thread in self._threads:
            thread.join(SETTLE_S + 60)
            assert not thread.is_alive(), "a client hangs"

    def _run(self, number: int, kind: str) -> None:
        client: LockClient = StreamClient() if kind == "stream" else HttpClient()
        worker = _Client(self, client, kind != "plain", random.Random(number))
        try:
            while not self.stopped.is_set():
                worker.run_session()
        except Exception as error:
            self.errors.append(f"{kind} client {number}: {error!r}")
            raise
        finally:
            client.close()

    def record(self, name: str, began: float, ended: float, op: spec.LockOp) -> None:
        with self.lock:
            self.history[name].append(Operation(began, ended, op))

    def slowest_ms(self, names: Sequence[str], since: float) -> int:
        """Return the highest latency of the given nodes for requests that started after `since`."""
        urls = {self.cluster.url(name) for name in names}
        latencies = [
            took_s for began, url, took_s in self.latencies if url in urls and began > since
        ]
        return round(max(latencies, default=0) * 1_000)

    def verify(self) -> None:
        """Assert that every lock's history is linearizable and that its tokens increase."""
        assert not self.errors, f"{self.errors}\n{self.cluster.report()}"
        for name, operations in self.history.items():
            check(name, operations)
            assert tokens_increase(operations), name
        total = sum(map(len, self.history.values()))
        lost = sum(map(count_unknown, self.history.values()))
        print(
            f"\n{total} operations, {self.granted} grants, {len(self.refused)} times 503, "
            f"{len(self.failures)} without a response, {lost} never resolved, "
            f"{self.superseded} superseded by their own retries: linearizable"
        )


class _Client:
    """One client, which opens a session and then acquires and releases one lock at a time."""

    def __init__(
        self, load: LockWorkload, client: LockClient, retries: bool, rng: random.Random
    ) -> None:
        self.load, self.client, self.retries, self.rng = load, client, retries, rng
        self.session_id = ""
        """The session ID. Nodes and the history show only its prefix, `handle`."""

    @property
    def handle(self) -> str:
        return self.session_id[:8]

    def run_session(self) -> None:
        """Use one session until a request's outcome is unknown or the test stops, then end it."""
        load = self.load
        status, body = self._attempt("session.create", "", {"ttl_ms": SESSION_MS})
        if status != 201:
            time.sleep(0.05)
            return
        self.session_id = str(body["session"])
        self.client.start_session()
        while not load.stopped.is_set() and self._cycle():
            time.sleep(CYCLE_INTERVAL_S)
        began = time.monotonic()
        while True:
            status, body = self._attempt("session.end", "", {"session": self.session_id})
            if status in (200, 404, 409):  # ended by this attempt or an earlier one
                break
            assert time.monotonic() - began < SETTLE_S, f"a session cannot be ended: {body}"
            time.sleep(0.05)
        for name in load.modes:
            load.record(name, began, time.monotonic(), spec.EndOp(self.handle))

    def _attempt(self, op: str, name: str, args: dict[str, Any], key: str = "") -> tuple[int, Any]:
        url = self.rng.choice(self.load.urls)
        began = time.monotonic()
        status, body = self.client.request(url, op, name, args, key)
        took_s = time.monotonic() - began - args.get("wait_ms", 0) / 1_000
        self.load.latencies.append((began, url, took_s))
        if status == 503 and body["code"] == "stopping" and "wait_ms" in args:
            pass  # a stopping node sends its waiters to another node, see docs/guides/locks.md
        elif status in (429, 503):
            self.load.refused.append(f"{url} {op} {name}: {status} {body}")
        elif status == UNKNOWN or status in (500, 502, 504):
            self.load.failures.append(f"{url} {op} {name}: {status} {body}")
        return status, body

    def _cycle(self) -> bool:
        """Acquire, maybe inspect, and release a lock. Return False on an unknown outcome."""
        load, rng = self.load, self.rng
        name = rng.choice(list(load.modes))
        mode = rng.choice(load.modes[name])
        args: dict[str, Any] = {"session": self.session_id, "mode": mode}
        if wait_ms := rng.choice((0, 0, 200, 1_000)):
            args["wait_ms"] = wait_ms
        if mode == "semaphore":
            args |= {"permits": rng.choice((1, 1, 2)), "limit": SEMAPHORE_LIMIT}
        began = time.monotonic()
        status, body = self._request("acquire", name, args)
        ended = time.monotonic()
        if status == 200:
            load.granted += 1
            token = int(body["token"])
            load.record(name, began, ended, self._acquired(args, spec.GRANTED, token))
            if rng.random() < 0.3:
                self._verify(name, token)
            return self._release(name, token)
        if status == 409:
            assert body["code"] == spec.BUSY, body
            load.record(name, began, ended, self._acquired(args, spec.BUSY))
            if rng.random() < 0.3:
                self._read(name)
            return True
        if status != UNKNOWN:
            return True  # the request had no effect
        load.record(name, began, math.inf, self._acquired(args, spec.GRANTED))
        return False

    def _acquired(self, args: dict[str, Any], result: str, token: int = 0) -> spec.AcquireOp:
        permits, limit = args.get("permits", 1), args.get("limit", 0)
        return spec.AcquireOp(self.handle, "", args["mode"], result, token, permits, limit)

    def _release(self, name: str, token: int) -> bool:
        began = time.monotonic()
        while True:
            status, body = self._request(
                "release", name, {"session": self.session_id, "token": token}
            )
            ended = time.monotonic()
            released = spec.ReleaseOp(self.handle, "", token, spec.DONE)
            if status == 200:
                self.load.record(name, began, ended, released)
                return True
            if status == UNKNOWN:
                self.load.record(name, began, math.inf, released)
                return False
            assert status != 409, f"{name} was lost before it was released: {body}"
            assert ended - began < SETTLE_S, f"a lock cannot be released: {body}"
            time.sleep(0.05)

    def _request(self, op: str, name: str, args: dict[str, Any]) -> tuple[int, Any]:
        """Send a request, and return the response's status and body.

        After an unknown outcome, retry if `self.retries` is set, and otherwise return the status
        UNKNOWN. A 503 response is not an unknown outcome, because the request had no effect.
        """
        began, maybe_executed = time.monotonic(), False
        key = self.client.next_key() if self.retries else ""
        while True:
            status, body = self._attempt(op, name, args, key)
            if status == UNKNOWN or status == 504:
                if not self.retries:
                    return UNKNOWN, body
                maybe_executed = True
            elif key and status == 409 and body["code"] == "superseded":
                # Below level 2, a delayed attempt of this same request, forwarded by a node that
                # was paused, takes over the wait. The key still has only one final response.
                assert not self.load.shares_responses, f"a retry superseded its own request: {body}"
                self.load.superseded += 1
            elif status < 429:
                return status, body
            elif status not in (429, 503, NOT_SENT):
                raise AssertionError(f"{op} {name}: {status} {body}")
            elif not maybe_executed and op == "acquire" and not self.retries:
                return status, body
            assert time.monotonic() - began < SETTLE_S, f"no response: {status} {body}"
            time.sleep(0.03)

    def _verify(self, name: str, token: int) -> None:
        began = time.monotonic()
        status, body = self._attempt("verify", name, {"token": token})
        if status == 200:
            op = spec.VerifyOp(token, body["valid"], own=True, newest=body["newest"] or 0)
            self.load.record(name, began, time.monotonic(), op)

    def _read(self, name: str) -> None:
        began = time.monotonic()
        status, body = self._attempt("get", name, {})
        if status == 200:
            seen = spec.read_op(body)
            # Nodes of older releases show the full session ID, also as the default owner.
            holders = tuple(
                (session[:8], "" if owner == session else owner, token, count, permits)
                for session, owner, token, count, permits in seen.holders
            )
            self.load.record(name, began, time.monotonic(), spec.ReadOp(seen.mode, holders))
