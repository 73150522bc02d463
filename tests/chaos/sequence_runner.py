"""Run one fault sequence on a new cluster, and check availability and safety."""

import asyncio
import contextlib
import shutil
import tempfile
import threading
import time
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future, wait
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from sequence_clients import Clients
from sequence_cluster import SequenceCluster
from sequence_rule import Required, required_in, status_omissions, waiting_homes

from simulation.sequences.events import Event, Events, Kind
from simulation.sequences.oracle import RECOVERY_MS_MAX, failed_nodes
from simulation.sequences.state import State

STATUS_INTERVAL_S = 0.7
STARTUP_S = 3
"""How long the second round of probes waits for running nodes to become ready."""
LEASE_LOOKUP_S = 5
"""An earlier wait for a lease exempts no key, because the node may yet learn that it is shorter."""
RECHECK_S = 2
"""The least time for the second round of probes, if the first round or `dss status` ends late."""


class Outcome(NamedTuple):
    events: Events
    """The events up to the first violation."""
    violations: list[str]
    recovery_s: float
    """The longest time from an event until all required operations had succeeded."""
    lease_waits: int
    """How often keys were exempt because `dss status` showed a wait for a lease."""


def run_sequence(events: Events, released: Path, logs: Path, *, has_pair: bool) -> Outcome:
    """Run a sequence, and replace the folder `logs` with the logs of all processes."""
    with tempfile.TemporaryDirectory(prefix="dss-sequence-") as folder, _event_loop() as loop:
        cluster = SequenceCluster(Path(folder), released, has_pair=has_pair)
        outcome = _Runner(cluster, loop).execute(events)
        shutil.rmtree(logs, ignore_errors=True)
        logs.mkdir(parents=True)
        (logs / "timeline.txt").write_text("\n".join(cluster.timeline + outcome.violations))
        for log in cluster.data_dir.glob("*.log"):
            shutil.copy(log, logs)
        return outcome


@contextlib.contextmanager
def _event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Run the clients' loop in a thread, because only the main thread may start nodes."""
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield loop
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()


def _repairs(state: State) -> Events:
    """Return the events that end every fault, except for the loss of a machine."""
    events = [Event(Kind.HEAL, link) for link in state.links() if not state.connected(*link)]
    for kind in (Kind.FREE, Kind.RESUME, Kind.START):
        events += [Event(kind, (node,)) for node in sorted(state.targets(kind))]
    return (*(event._replace(gap_ms=0) for event in events[:-1]), *events[-1:])


class _Runner:
    def __init__(self, cluster: SequenceCluster, loop: asyncio.AbstractEventLoop) -> None:
        self._cluster, self._loop, self._clients = cluster, loop, Clients(cluster)
        self._applied: list[Event] = []
        self._recovery_s = 0.0
        self._lease_waits = 0

    def execute(self, events: Events) -> Outcome:
        cluster, clients = self._cluster, self._clients
        with clients.threads, contextlib.ExitStack() as stack:
            try:
                cluster.launch(stack, events[0])
                stack.callback(lambda: self._submit(clients.close()).result())
                self._submit(clients.start()).result()
                found = self._apply(events) or self._drain()
                cluster.supervise()
            except AssertionError as error:
                found = [str(error).strip()]
            self._log("the sequence ends")
        found += clients.histories.violations()
        return Outcome(
            tuple(self._applied) or events[:1], found, self._recovery_s, self._lease_waits
        )

    def _apply(self, events: Events) -> list[str]:
        for event in events:
            self._log(str(event))
            self._applied.append(event)
            self._cluster.apply(event)
            if event.kind is Kind.OVERLOAD:
                self._submit(self._clients.start_burst(event.node)).result()
            if event.gap_ms is not None:
                time.sleep(event.gap_ms / 1_000)
            elif found := self._check():
                return found
        return []

    def _drain(self) -> list[str]:
        is_down = len(self._required().partitions) < len(self._cluster.replicas)
        found = self._apply(_repairs(self._cluster.state)) if is_down else []
        return found or self._submit(self._clients.drain(self._required())).result()

    def _check(self) -> list[str]:
        """Probe the services at once, and again after `dss status` has named the faults.

        The first round may pass only because the nodes have not reacted to the fault yet.
        """
        self._submit(self._clients.replace_new_client()).result()
        began_s, required, state = time.monotonic(), self._required(), self._cluster.state
        deadline_s = began_s + RECOVERY_MS_MAX / 1_000

        async def first_round(required: Required) -> list[str]:
            self._log(f"  {required}")
            failures = await self._clients.probe(required, deadline_s)
            self._recovery_s = max(self._recovery_s, time.monotonic() - began_s)
            self._log(f"  the probes end after {time.monotonic() - began_s:.1f} s")
            return failures

        probes = self._submit(first_round(required))
        while True:
            code, report = self._status()
            omissions = list(status_omissions(state, code, report))
            if (left_s := deadline_s - time.monotonic()) <= 0:
                break
            waiting = waiting_homes(state, report, left_s) & set(required.homes)
            if waiting and time.monotonic() > began_s + LEASE_LOOKUP_S:
                self._lease_waits += 1
                required = required._replace(homes=sorted(set(required.homes) - waiting))
                probes.cancel()
                probes = self._submit(first_round(required))
            unready = set(report.get("failed_nodes", ())).difference(failed_nodes(state))
            if omissions or (unready and time.monotonic() < began_s + STARTUP_S):
                time.sleep(min(STATUS_INTERVAL_S, left_s))
            elif wait([probes], STATUS_INTERVAL_S).done:
                break
        end_s = max(deadline_s, time.monotonic() + RECHECK_S)
        failures = probes.result() or self._submit(self._clients.probe(required, end_s)).result()
        return failures + omissions

    def _status(self) -> tuple[int, dict[str, Any]]:
        self._cluster.supervise()
        code, report = self._cluster.command("status")
        self._log(f"  dss status exits with {code}: {report.get('problems', report)}")
        return code, report

    def _required(self) -> Required:
        return required_in(self._cluster.state, self._cluster.replicas)

    def _submit(self, coroutine: Coroutine[Any, Any, Any]) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def _log(self, text: str) -> None:
        now = datetime.now(UTC).time().isoformat("milliseconds")
        self._cluster.timeline.append(f"{now} {text}")
