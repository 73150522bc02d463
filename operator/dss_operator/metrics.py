"""The operator's own Prometheus metrics, served on /metrics."""

from collections.abc import Mapping
from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
from prometheus_client.gc_collector import GCCollector
from prometheus_client.platform_collector import PlatformCollector
from prometheus_client.process_collector import ProcessCollector

RECONCILE_BUCKETS_S: Final = (0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30)


class Metrics:
    """The operator's metrics, in their own Prometheus registry so that tests can start afresh."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        PlatformCollector(registry=self.registry)
        GCCollector(registry=self.registry)
        self.clusters = Gauge(
            "dss_operator_clusters", "DSSClusters with a running task.", registry=self.registry
        )
        self.holder = Gauge(
            "dss_operator_lease_held",
            "1 while this process holds the Lease.",
            registry=self.registry,
        )
        self.reconciles = Counter(
            "dss_operator_reconciles", "Cluster reconciles, by result.", ["result"],
            registry=self.registry,
        )  # fmt: skip
        self.reconcile_seconds = Histogram(
            "dss_operator_reconcile_seconds", "Duration of one cluster reconcile.",
            buckets=RECONCILE_BUCKETS_S, registry=self.registry,
        )  # fmt: skip
        self.calls = Counter(
            "dss_operator_api_calls", "Calls to the API server, by verb, resource and status.",
            ["verb", "resource", "code"], registry=self.registry,
        )  # fmt: skip
        self.actions = Counter(
            "dss_operator_actions", "Writes to owned objects, by verb and kind.",
            ["action", "kind"], registry=self.registry,
        )  # fmt: skip
        self.decisions = Counter(
            "dss_operator_remediation_decisions", "Remediation decisions, by action and reason.",
            ["namespace", "cluster", "action", "reason"], registry=self.registry,
        )  # fmt: skip
        self.stuck = Gauge(
            "dss_operator_election_stuck", "1 while an election of the cluster is stuck.",
            ["namespace", "cluster"], registry=self.registry,
        )  # fmt: skip
        self.ready = Gauge(
            "dss_operator_cluster_ready", "1 while the cluster is Ready.",
            ["namespace", "cluster"], registry=self.registry,
        )  # fmt: skip
        self.lock_nodes = Gauge(
            "dss_operator_lock_nodes",
            "Lock nodes of a cluster that has been Ready, including unavailable ones.",
            ["namespace", "cluster"], registry=self.registry,
        )  # fmt: skip
        self.member_ready = Gauge(
            "dss_operator_member_ready",
            "1 if a member of a cluster that has been Ready is ready, and 0 if it is unready, "
            "Pending or missing. Members that are joining or leaving are omitted.",
            ["namespace", "cluster", "node"], registry=self.registry,
        )  # fmt: skip
        self.machine_unresponsive = Gauge(
            "dss_operator_machine_unresponsive",
            "1 while a machine with members of the cluster does not respond.",
            ["namespace", "cluster", "machine"], registry=self.registry,
        )  # fmt: skip
        self.shared_machine = Gauge(
            "dss_operator_shared_machine",
            "1 while the loss of one machine would stop a replicated component.",
            ["namespace", "cluster", "component", "machine"], registry=self.registry,
        )  # fmt: skip
        self.backup_success = Gauge(
            "dss_operator_backup_last_success_timestamp_seconds",
            "Unix time at which a DSSBackup last completed successfully.",
            ["namespace", "cluster", "backup"], registry=self.registry,
        )  # fmt: skip
        self.backup_due = Gauge(
            "dss_operator_backup_due_timestamp_seconds",
            "Unix time after which a scheduled DSSBackup is overdue.",
            ["namespace", "cluster", "backup"], registry=self.registry,
        )  # fmt: skip
        self.backup_incomplete = Gauge(
            "dss_operator_backup_incomplete",
            "1 if the last backup that a DSSBackup stored lacks cache values.",
            ["namespace", "cluster", "backup"], registry=self.registry,
        )  # fmt: skip
        self._backup_gauges = (self.backup_success, self.backup_due, self.backup_incomplete)
        self._cluster_gauges = (
            self.stuck, self.ready, self.lock_nodes, self.member_ready, self.machine_unresponsive,
            self.shared_machine,
        )  # fmt: skip
        self._series: dict[tuple[str, str], dict[Gauge, set[tuple[str, ...]]]] = {}
        """The further label values that `replace` last set, by (namespace, cluster) and gauge."""

    def on_call(self, verb: str, plural: str, status: int) -> None:
        self.calls.labels(verb, plural, str(status)).inc()

    def replace(
        self, gauge: Gauge, key: tuple[str, str], values: Mapping[tuple[str, ...], float]
    ) -> None:
        """Set a cluster's time series of a gauge, and remove its other ones.

        A series that stays is never absent, because a scrape in between would reset an alert.

        Args:
            key: the namespace and name of the cluster.
            values: the value of each series, by its further label values.
        """
        series = self._series.setdefault(key, {})
        for labels in series.get(gauge, set()) - values.keys():
            gauge.remove(*key, *labels)
        for labels, value in values.items():
            gauge.labels(*key, *labels).set(value)
        series[gauge] = set(values)

    def forget_all(self) -> None:
        """Remove the gauges of all clusters and backups, because another replica reports them."""
        self._series.clear()
        for gauge in (*self._cluster_gauges, *self._backup_gauges):
            gauge.clear()

    def forget(self, namespace: str, cluster: str) -> None:
        """Remove the time series of a cluster that is deleted, or is another operator's."""
        self._series.pop((namespace, cluster), None)
        for gauge in self._cluster_gauges:
            gauge.remove_by_labels({"namespace": namespace, "cluster": cluster})
        self.decisions.remove_by_labels({"namespace": namespace, "cluster": cluster})

    def forget_backup(self, namespace: str, backup: str) -> None:
        for gauge in self._backup_gauges:
            gauge.remove_by_labels({"namespace": namespace, "backup": backup})
