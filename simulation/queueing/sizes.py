"""Scales the sizes and intervals of queue storage down, so that a short run reaches them."""

import contextlib
import random
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from dss.base.limits import MIB
from dss.server.core.queues.endings import GENERATION_ENDINGS
from dss.server.engine.payloads import PayloadManager
from simulation.queueing.task_model import RETENTION_MS, TOMBSTONE_MS

FILE_OVERHEAD_BYTES: Final = 64


class QueuePlan:
    """The randomly drawn parameters of a seed that apply only if it has a queue workload."""

    def __init__(self, rng: random.Random) -> None:
        # A buffered payload counts as about 200 bytes in these sizes.
        self.budget_bytes = rng.choice([2_000, 10_000, MIB])
        self.spill_bytes_min = rng.choice([1, 1_000, 4_000])
        self.file_bytes = rng.choice([1_500, 5_000, 20_000])
        self.page_bytes = rng.choice([1, 500, 2_000])
        self.chunk_bytes = rng.choice([200, 1_000, MIB])
        self.cache_bytes = rng.choice([0, 2_000, MIB])
        self.block_rows = rng.choice([2, 4, 16, 512])
        self.due_items_max = rng.choice([2, 5, 1_000])
        self.sweep_items_max = rng.choice([3, 10, 1_000])
        self.maintain_every_ms = rng.choice([20, 100, 1_000])
        self.upgrade_share = rng.choice([0.3, 0.6, 1.25])
        """The duration of a rolling upgrade, as a fraction of the fault phase."""
        self.fault_every_ms = rng.choice([0.0, 200.0, 200.0, 1_000.0])
        """The mean time between faults of the payload files, or 0 if there are none."""
        self.catch_up_crash_chance = rng.choice([0.0, 0.5])
        self.short_log = rng.random() < 0.5
        """Whether the log is compacted so early that a lagging replica needs a snapshot."""
        self.full_disk_chance = rng.choice([0.0, 0.1, 0.5])
        """How often a catch-up finds no spare disk space, while faults are injected."""
        self.flow_control = rng.random() < 0.5
        """Whether the workload includes fair and limited queues."""
        self.restores = True
        """Whether the workload recreates and restores queues."""
        # New draws go last, so that the seeds in zoo/seeds.json keep their other parameters.
        self.history = rng.random() < 0.5
        """Whether the workload includes histories and cancellations."""
        self.recent_endings = rng.choice([16, GENERATION_ENDINGS])
        self.tag_bits = rng.choice([0, 2, 16])
        """With fewer bits, keys share fingerprints, and a lookup reads pages in vain."""
        self.scanned_fingerprints_max = rng.choice([0, 512])
        self.page_records = rng.choice([1, 3, 8])
        self.record_page_bytes = rng.choice([300, 32_768])
        self.group_pages = rng.choice([1, 2, 5])
        self.page_age_ms = int(rng.uniform(100, 1_500))
        self.tasks = rng.random() < 1 / 3
        """Whether the workload includes task ids and results. Only then are the records scaled."""

    @property
    def retention_ms(self) -> int:
        return 1_500 if self.tasks else RETENTION_MS

    @property
    def tombstone_ms(self) -> int:
        return 500 if self.tasks else TOMBSTONE_MS

    def configure(self, payloads: PayloadManager) -> None:
        payloads.budget_bytes = self.budget_bytes
        payloads.spill_bytes_min = self.spill_bytes_min
        payloads.file_bytes = self.file_bytes
        payloads.store.page_bytes = self.page_bytes
        payloads.reader.chunk_bytes = self.chunk_bytes

    def _record_constants(self) -> dict[str, Any]:
        values = {
            "task_records.RETENTION_MS_MIN": self.retention_ms,
            "task_tables.TOMBSTONE_MS": self.tombstone_ms,
            "task_tables.LINGER_MS": self.tombstone_ms // 2,
            "record_store.PAGE_RECORDS": self.page_records,
            "record_store.PAGE_BYTES": self.record_page_bytes,
            "record_store.PAGE_AGE_MS": self.page_age_ms,
            "record_store.RETENTION_CLASSES_MS": (0, 1_500, 3_000),
            "page_groups.GROUP_PAGES": self.group_pages,
            "page_groups.SCANNED_FINGERPRINTS_MAX": self.scanned_fingerprints_max,
            "page_groups.BUCKET_BITS": 2,
            "page_groups.TAG_BITS": self.tag_bits,
            "task_rows.SCANNED_BLOCKS": self.group_pages,
            "task_rows.BUCKETS": 4,
            "task_rows.TAG_BITS": min(2, self.tag_bits),
            "retention.TRIM_PAGES_MAX": self.sweep_items_max,
            "retention.SWEEP_ITEMS_MAX": self.sweep_items_max,
        }
        return {f"dss.server.core.queues.{name}": value for name, value in values.items()}

    @contextlib.contextmanager
    def constants(self) -> Iterator[None]:
        """Replace the product's constants for the duration of a run."""
        values: dict[str, Any] = {
            "dss.server.engine.payload_reader.PAYLOAD_CACHE_BYTES": self.cache_bytes,
            "dss.server.engine.payloads.PAYLOAD_SCRUB_EVERY_MS": 5_000,
            "dss.server.common.internal_limits.SNAPSHOT_KEEP_MS": 10_000,
            "dss.server.core.queues.index.BLOCK_ROWS": self.block_rows,
            "dss.server.core.queues.settlements.DUE_ITEMS_MAX": self.due_items_max,
            "dss.server.core.queues.settlements.RETRY_FAILURES_MAX": self.sweep_items_max,
            "dss.server.core.queues.receives.DUE_ITEMS_MAX": self.due_items_max,
            "dss.server.core.queues.partition.DUE_ITEMS_MAX": self.due_items_max,
            "dss.server.core.queues.fairness.DUE_ITEMS_MAX": self.due_items_max,
            "dss.server.core.queues.fairness.CHUNK_ITEMS": self.block_rows,
            "dss.server.core.queues.keys.CHUNK_ITEMS": self.block_rows,
            "dss.server.core.queues.partition.FAIR_INDEX_ROWS_MAX": self.sweep_items_max,
            "dss.server.core.queues.sends.SWEEP_ITEMS_MAX": self.sweep_items_max,
            "dss.server.core.queues.dead_letters.SWEEP_ITEMS_MAX": self.sweep_items_max,
            "dss.server.core.queues.machine.SWEEP_ITEMS_MAX": self.sweep_items_max,
            "dss.server.core.queues.endings.GENERATION_ENDINGS": self.recent_endings,
            "dss.server.engine.payloads.MAINTAIN_EVERY_MS": self.maintain_every_ms,
            "dss.server.engine.payloads.QUIET_MS": 1_000,
            "dss.server.engine.payloads.RETRY_MS": 1_000,
            "dss.server.engine.payloads.SCRUB_PAUSE_MS": 100,
            "dss.server.engine.snapshot_installer.BACKOFF_MS": (0, 200, 400, 1_000),
            "dss.server.engine.payload_files.FILE_OVERHEAD_BYTES": FILE_OVERHEAD_BYTES,
        }
        values |= self._record_constants() if self.tasks else {}
        with contextlib.ExitStack() as stack:
            for name, value in values.items():
                stack.enter_context(mock.patch(name, value))
            yield
