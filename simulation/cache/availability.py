"""Checks the cache's availability and linearizability under a sequence of faults."""

import asyncio
import math
import random
from collections.abc import Callable, Collection
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count, product
from typing import Any, Final
from unittest.mock import patch

from dss.server.common import internal_limits
from dss.server.core.mesi.messages import PUT
from simulation.cache import releases
from simulation.cache.cluster import LOCK, Cluster, Process
from simulation.linearize import Operation, is_linearizable
from simulation.sequences.events import ON_LINKS, STORE, Event, Events, Kind
from simulation.sequences.generator import generate
from simulation.sequences.oracle import RECOVERY_MS_MAX, cache_must_work
from simulation.sequences.state import State

KEYS: Final = tuple(map(str, range(releases.SLOTS)))
DWELL_CHANCE: Final = 0.15
"""How often the rule is checked again at its deadline, to find keys that keep moving."""
LONG_WAIT_CHANCE: Final = 0.1
"""How often a run awaits the end of a wait for an unknown lease, which takes minutes."""
LARGE_BYTES: Final = 200_000
"""A value of this size takes longer than a lease to cross a throttled link."""
_KINDS: Final = frozenset(Kind) - {Kind.FILL, Kind.FREE}
_GRACEFUL: Final = (Kind.STOP, Kind.RESTART, Kind.UPGRADE, Kind.REMOVE)


def initial_state(seed: int) -> State:
    return State.of(cache=(2, 3, 3, 4)[seed % 4], lock=int(seed % 3 == 0))


def sequence(seed: int, without: Collection[Kind] = ()) -> Events:
    kinds = _KINDS.difference(without, () if seed % 7 < 3 else [Kind.ADD])
    return generate(seed, initial_state(seed), kinds, cuts_max=1 + seed % 5 // 2)


def simulate(seed: int, events: Events) -> list[float]:
    """Return the recovery time of each check that required progress, or raise AssertionError."""
    state, rng = initial_state(seed), random.Random(seed)
    if events and events[0].kind is Kind.OLD:
        state, events = state.apply(events[0]), events[1:]
    cluster = Cluster(state, rng)
    with ExitStack() as stack, closing(cluster.database):
        for old in {False, bool(state.old)}:
            release = releases.load(old=old)
            stack.enter_context(releases.simulated(release, lambda: cluster.now_ms, rng))
            if all(event.kind is not Kind.ADD for event in events):  # Fewer reads save time.
                stack.enter_context(patch.object(release.backing_store, "SLOTS_PER_REFRESH", 1))
        return Run(cluster).play(events)


class Register:
    """The specification of one key. An operation is (is_write, value), and b"" is a miss."""

    def initial(self) -> bytes:
        return b""

    def step(self, state: bytes, what: tuple[bool, bytes]) -> bytes | None:
        is_write, value = what
        return value if is_write or value == state else None


class LongWait(Exception):
    """A node shows a wait that the rule allows, so the run continues with the next event."""


class Run:
    """Injects the events while clients use every key."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._rng = cluster, cluster.rng
        self._leases_ms = self._rng.choice(((1_000,), (1_000,), (400, 1_000, 1_600)))
        self._histories: dict[str, dict[int, Operation]] = {key: {} for key in KEYS}
        self._numbers = count()
        self._awaits_long_waits = self._rng.random() < LONG_WAIT_CHANCE

    def play(self, events: Events) -> list[float]:
        cluster, recoveries_ms = self._cluster, []
        self._start_missing()
        cluster.advance(1_500)
        self._use_a_key()
        for event in events:
            self._inject(event)
            if event.gap_ms is not None:
                cluster.advance(event.gap_ms)
            elif cache_must_work(self._cluster.state):
                with suppress(LongWait):
                    recoveries_ms.append(self._check(event))
            else:
                cluster.advance(self._rng.choice((1_000, 6_000)))
        for key, history in self._histories.items():
            seen = {op.what[1] for op in history.values() if not op.optional}
            relevant = [op for op in history.values() if op.what[1] in seen]
            assert is_linearizable(Register(), relevant), f"key {key} is not linearizable"
        return recoveries_ms

    # --- faults -----------------------------------------------------------------------------

    def _inject(self, event: Event) -> None:
        cluster, kind = self._cluster, event.kind
        cluster.state = cluster.state.apply(event)
        if kind in (Kind.ADD, Kind.REMOVE):
            for process in cluster.processes.values():
                reload = partial(process.execute, partial(self._reload_peers, process))
                cluster.after(
                    self._rng.random() * 1_000 * internal_limits.SETTING_FILE_POLL_S, reload
                )
        elif kind is Kind.FLUSH:
            for table in ("slots", "floors", "lines"):
                cluster.database.execute(f"DELETE FROM {table}")  # noqa: S608
            for history in self._histories.values():
                history[next(self._numbers)] = Operation(cluster.now_ms, math.inf, (True, b""))
        for name, process in list(cluster.processes.items()):
            if name not in event.nodes and kind is not Kind.COLD_START:
                continue
            if kind is Kind.PAUSE:
                process.is_paused = True
            elif kind is Kind.RESUME:
                process.resume()
            elif kind is Kind.OVERLOAD:
                self._overload(name)
            elif kind not in ON_LINKS:
                if kind in _GRACEFUL and process.is_running:
                    handover = process.loop.create_task(process.service.hand_over())
                    while not handover.done():
                        cluster.advance(20)
                    handover.result()
                process.kill(is_noticed=kind not in (Kind.LOSE, Kind.REBOOT))
        self._start_missing()

    def _reload_peers(self, process: Process) -> None:
        if process.is_listening:
            process.service.set_nodes(self._cluster.state.nodes("cache"))

    def _start_missing(self) -> None:
        cluster = self._cluster
        for name in cluster.state.nodes("cache"):
            if name not in cluster.processes and name not in cluster.state.down:
                lease_ms = self._rng.choice(self._leases_ms)
                cluster.processes[name] = Process(cluster, name, lease_ms)

    # --- clients ----------------------------------------------------------------------------

    def _use_a_key(self) -> None:
        self._cluster.after(self._rng.randint(1, 300), self._use_a_key)
        if names := list(self._cluster.processes):
            name, key = self._rng.choice(names), self._rng.choice(KEYS)
            self._request(name, key, lambda _: None, is_write=self._rng.random() < 0.4)

    def _overload(self, name: str) -> None:
        """Write a large value through some node, and then use every key through node `name`."""

        def use_all(_: Any) -> None:
            for is_write, key in product((False, True, False), KEYS):
                self._request(name, key, lambda _: None, is_write=is_write)

        writer = self._rng.choice(list(self._cluster.processes))
        self._request(writer, self._rng.choice(KEYS), use_all, is_write=True, size=LARGE_BYTES)

    def _request(
        self, name: str, key: str, done: Callable[[Any], None], *, is_write: bool, size: int = 0
    ) -> None:
        """Send a request, and call `done` with its result, or with None if the node is down."""
        cluster, history, number = self._cluster, self._histories[key], next(self._numbers)
        process, called_ms = cluster.processes.get(name), cluster.now_ms
        value = (b"%d" % number).ljust(size)
        if process is None or not process.is_running:
            done(None)
            return

        def record(future: asyncio.Future[Any]) -> None:
            result = future.result()
            if result.status in (200, 201, 404):
                what = (is_write, value if is_write else result.value)
                history[number] = Operation(called_ms, cluster.now_ms, what)
                self._check_copies(key, result.version)
            elif result.status != 504:
                history.pop(number, None)
            done(result)

        if is_write:
            history[number] = Operation(called_ms, math.inf, (True, value))
        service = process.service
        (service.write(key, PUT, value) if is_write else service.read(key)).add_done_callback(
            record
        )

    def _check_copies(self, key: str, version: int) -> None:
        """Check paused nodes too, which would serve their copies if they resumed now."""
        for name, process in self._cluster.processes.items():
            line = process.service.lookup(key) if process.is_listening else None
            assert line is None or line.version >= version, f"{name} has a stale copy of key {key}"

    # --- the rule ---------------------------------------------------------------------------

    def _check(self, event: Event) -> float:
        """Check the rule, and return the recovery time. Both are scaled for a longer lease."""
        cluster = self._cluster
        began_ms, scale = (
            cluster.now_ms,
            max(self._leases_ms) / internal_limits.CACHE_LEASE_MS_DEFAULT,
        )
        limit_ms = round(RECOVERY_MS_MAX * scale)
        excused_ms = self._await_writes(event, began_ms + limit_ms)
        recovery_ms = cluster.now_ms - began_ms - excused_ms
        if self._rng.random() < DWELL_CHANCE:
            cluster.advance(limit_ms - recovery_ms)
            # At a node that lacks the store and a peer, an attempt may time out.
            state = cluster.state
            is_blind = len(state.cuts) > 2 and any(STORE in cut for cut in state.cuts)
            slack_ms = RECOVERY_MS_MAX if is_blind else 2_000
            self._await_writes(event, cluster.now_ms + slack_ms)
            self._check_readiness()
        return recovery_ms / scale

    def _check_readiness(self) -> None:
        """A node that reaches a peer with the store is ready exactly if it has the store too."""
        state, processes = self._cluster.state, self._cluster.processes
        names = sorted(state.running.intersection(processes))
        for name, peer in product(names, repeat=2):
            service = processes[name].service
            has_peer = state.connected(name, peer) and state.connected(peer, STORE)
            if has_peer and not service.unreached_homes():
                reason = service.readiness()
                assert (reason is None) == state.connected(name, STORE), (name, reason)

    def _await_writes(self, event: Event, deadline_ms: int) -> int:
        """Write every key. Return for how long a node showed a wait for an unknown lease."""
        cluster, excused_ms = self._cluster, 0
        running = cluster.state.running.intersection(cluster.processes)
        names = sorted(running)
        failures: dict[str, Any] = dict.fromkeys(KEYS, "no response")

        def attempt(key: str, entry: str, name: str) -> None:
            self._request(name, key, partial(on_result, key, entry, name), is_write=True)

        def on_result(key: str, entry: str, name: str, result: Any) -> None:
            if key not in failures or (result is not None and result.status < 300):
                failures.pop(key, None)
                return
            failures[key] = (name, result and result.message)
            # A node with a store must serve the key, or name a node that does.
            process = cluster.processes[entry]
            is_informed = process.is_running and process.service.readiness() is None
            if not (is_informed and cluster.state.connected(entry, STORE)):
                entry = names[(names.index(entry) + 1) % len(names)]
            home = getattr(result, "home", "")
            cluster.after(1 if home else 250, partial(attempt, key, entry, home or entry))

        for key in KEYS:
            entry = self._rng.choice(names)
            attempt(key, entry, entry)
        while failures:
            assert cluster.now_ms < deadline_ms + excused_ms, f"after '{event}': {failures}"
            cluster.advance(100)
            excused_ms += 100 * any(map(self._waits_for_unknown_lease, cluster.processes.values()))
            if self._waits_for_a_peer() or (excused_ms > 4_000 and not self._awaits_long_waits):
                failures.clear()
                raise LongWait
            assert excused_ms < 3 * internal_limits.CACHE_LEASE_MS_MAX, (
                "the wait for a lease does not end"
            )
        return excused_ms

    def _waits_for_a_peer(self) -> bool:
        """Return True if only added nodes have the store, and they reach no earlier node."""
        state = self._cluster.state
        running = {
            n: each.service for n, each in self._cluster.processes.items() if each.is_running
        }
        added = {n for n, each in running.items() if "may still serve" in (each.readiness() or "")}
        links = product(running.keys() - added, (STORE, *added))
        return bool(added) and not any(state.connected(*link) for link in links)

    def _waits_for_unknown_lease(self, process: Process) -> bool:
        if not process.is_running:
            return False
        cluster = self._cluster
        recorded_ms = cluster.recorded_ms if process.peer(LOCK) else {}
        takeovers = process.service.core.takeovers
        return any(
            recorded_ms.get(home, math.inf) > takeovers._homes[home].takeover.acquired_ms
            for home, unreached in process.service.unreached_homes().items()
            if unreached.wait_ms
        )
