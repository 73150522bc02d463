"""Runs lock clients under faults, measures each outage, and checks for linearizability."""

import contextlib
import itertools
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from fault_load import LockWorkload
from fault_monitor import AvailabilityMonitor

from helpers.fault_report import Row, report
from helpers.processes.fault_cluster import FaultCluster

CONVERGED_S = 15.0
"""The recovery time expected after a heal. Tests allow twice as long, because
the machine may be busy.
"""
_numbers = itertools.count(1)


class LockScenario:
    """A lock cluster with its workload and availability monitor. The test must leave it healthy."""

    def __init__(self, cluster: FaultCluster) -> None:
        self.cluster = cluster
        self.monitor = AvailabilityMonitor(cluster)
        self.load = LockWorkload(cluster, f"scene-{next(_numbers)}")

    @contextlib.contextmanager
    def fault(self, title: str, healthy: Sequence[str], hold_s: float = 2.0) -> Iterator[None]:
        """Measure the fault that the `with` block injects.

        The `healthy` nodes must serve requests again within 30 s. The fault then stays in place for
        another `hold_s` seconds.
        """
        began = time.monotonic()
        yield
        done = time.monotonic()
        self.monitor.wait_until_serving(healthy, done)
        self.monitor.hold_permanently(self.cluster.url(healthy[0]))
        time.sleep(hold_s)
        ended = time.monotonic()
        report.append(
            Row(
                title,
                len(self.cluster.names("lock")),
                self.monitor.gap_ms(healthy, began, ended),
                max(self.monitor.gap_ms([name], began, ended) for name in healthy),
                self.load.slowest_ms(healthy, began),
            )
        )
        print(f"\n{report[-1].line()}")

    def heal_and_wait(self, title: str = "") -> None:
        """Heal all links, and wait until every node serves requests and reports ready.

        Each of the two conditions has a timeout of 2 * CONVERGED_S seconds. If `title` is given,
        add the recovery time to the fault report under that title.
        """
        began = time.monotonic()
        self.cluster.heal()
        names = self.cluster.names("lock")
        self.monitor.wait_until_serving(names, began, 2 * CONVERGED_S)
        self.cluster.until(self.cluster.all_ready, "every node is ready", 2 * CONVERGED_S)
        if title:
            took_ms = round((time.monotonic() - began) * 1_000)
            report.append(Row(f"{title}: healed, all serve", len(names), took_ms, took_ms, None))

    def rolling_restart(self) -> None:
        """Restart the nodes one at a time with SIGTERM, waiting for full recovery after each."""
        cluster = self.cluster
        for name in cluster.names("lock"):
            title = f"SIGTERM of {name}, then started again"
            with self.fault(title, cluster.others(name), 0.2):
                cluster.send([name], signal.SIGTERM)
                assert cluster.wait_for_exit(name) == 0, cluster.report()
            cluster.start_node(name)
            self.heal_and_wait()


@contextlib.contextmanager
def lock_scenario(cluster: FaultCluster) -> Iterator[LockScenario]:
    """Run lock clients around the `with` block, then check that their results are linearizable."""
    cluster.heal()
    cluster.wait_ready()
    scenario = LockScenario(cluster)
    try:
        cluster.until(lambda: scenario.load.granted > 30, "the load runs")
        scenario.load.shares_responses = all(
            (cluster.lock_group(name) or {}).get("feature_level", 1) >= 2
            for name in cluster.names("lock")
        )
        yield scenario
    finally:
        scenario.load.stopped.set()
        cluster.heal()
        scenario.load.end()
        scenario.monitor.end()
    scenario.load.verify()
    scenario.monitor.assert_nothing_lost()


def running_cluster(path: Path, nodes: int) -> Iterator[FaultCluster]:
    """Yield a running lock cluster and stop it afterwards. For use in fixtures."""
    made = FaultCluster(path / "data", nodes)
    try:
        made.start()
        yield made
    finally:
        made.stop()
