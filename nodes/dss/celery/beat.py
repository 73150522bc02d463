"""A scheduler for `celery beat` that can run as several instances, of which one is the leader.

The leader sends a due task and then stores the time of that run in the cache. A new leader
continues from the stored times. If the old leader died between the two steps, the new one sends the
same run again. The message's deduplication id is derived from the time of the previous run, so the
queue drops that duplicate. The same holds for a leader that was paused and has been replaced.
"""

import hashlib
import logging
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import cached_property, partial
from typing import Any, Final

import msgspec
from celery import beat
from kombu.exceptions import OperationalError

from dss.base.errors import DssError, TooLarge
from dss.base.names import fitting_key
from dss.celery.settings import BEAT_NAME, DRIVER, OUTAGE, app_cluster, name_process
from dss.client.clock import clock_s
from dss.client.errors import LockTimeout
from dss.client.locks.held import LockLost
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.sync import Election, Held

LEADER_TTL_S: Final = 5.0
"""How soon a standby replaces a leader that has died."""
RETRY_S: Final = 1.0
"""The delay between attempts during an outage, and the length of a standby's wait in one tick."""
CACHE_RETRY_S: Final = 5.0
"""How long the cache is left alone after a failure, because each attempt delays due tasks."""

_log = logging.getLogger("celery.beat")


class _LastRun(msgspec.Struct):
    at: str
    count: int


class _Index(msgspec.Struct):
    """The schedule to which the stored last runs belong."""

    names: set[str]
    timezone: str


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Celery's beat scheduler with failover. Select it with `beat_scheduler = "dss"`.

    It runs the entries of `beat_schedule`. The instances of an application with the same name
    (`app.main`) and namespace elect one leader. The scheduler uses the result backend's cluster if
    that is DSS, and otherwise the broker's.
    """

    max_interval = LEADER_TTL_S
    _heap: list[Any] | None

    def __init__(self, app: Any, *args: Any, **options: Any) -> None:
        name_process(BEAT_NAME)
        backend = str(app.conf.result_backend or "")
        self._cluster = app_cluster(app, backend if backend.startswith(f"{DRIVER}://") else None)
        self._name = f"{self._cluster.prefix}beat/{app.main or 'default'}"
        self._held: Held | None = None
        self._loaded: set[str] = set()
        """The names of the entries whose last run has been read during this leadership."""
        self._assumed: set[str] = set()
        """The names of the entries that were scheduled without their last run."""
        self._index: _Index | None = None
        """The index that was stored during this leadership."""
        self._cache_retry_at_s = 0.0
        self._unsent: dict[str, Any] = {}
        """The due entries that the broker has not accepted yet, by name."""
        self._unsaved: set[str] = set()
        self._outage = ""
        super().__init__(app, *args, **options)

    @property
    def info(self) -> str:
        """The scheduler's line in the banner."""
        return f"    . election -> {self._name}"

    @cached_property
    def _election(self) -> Election:
        return self._cluster.client().election(self._name, ttl=LEADER_TTL_S, wait=RETRY_S)

    def tick(self, *args: Any, **options: Any) -> float:
        """Campaign, or as the leader send the next due task. Return the seconds to sleep."""
        try:
            self._lead()
        except LockTimeout:
            return 0
        except (LockLost, *OUTAGE) as error:
            _log.warning("beat: waiting for the cluster: %s", error)
            return RETRY_S
        self._load()
        self.sync()  # A successor needs a new entry's start to deduplicate its first run.
        for entry in list(self._unsent.values()):
            if self._is_leader():
                self._send(entry, partial(self.apply_async, advance=False))
        delay_s: float = super().tick(*args, **options)
        self.sync()
        return min(delay_s, RETRY_S) if self._unsent or self._unsaved else delay_s

    def _lead(self) -> None:
        """Return once this instance is the leader, or raise LockTimeout."""
        if self._held is not None and not self._held.is_safe:
            _log.warning("beat: lost the leadership of %s", self._name)
            self._resign()
        if self._held is None:
            self._held = self._election.campaign()
            _log.info("beat: became the leader of %s", self._name)

    def _resign(self) -> None:
        held, self._held, self._index = self._held, None, None
        self._loaded, self._assumed, self._unsent, self._unsaved = set(), set(), {}, set()
        if held is not None:
            with suppress(DssError):  # The lock also expires.
                self._election.resign()

    def _load(self) -> None:
        """Read the last run of each new entry. Without the cache, schedule it from now."""
        now = self.app.now()
        # An entry is loaded only after this step, which may delete its outdated last run.
        may_load = clock_s() >= self._cache_retry_at_s and self._update_index()
        for name in self.schedule.keys() - self._loaded:
            if may_load and clock_s() >= self._cache_retry_at_s:
                try:
                    self._load_entry(name)
                    continue
                except OUTAGE as error:
                    self._on_cache_outage(f"the last run of {name} cannot be read", error)
            if name not in self._assumed:
                # From a standby's own start, it would repeat a run of the previous leader.
                self._assumed.add(name)
                self.schedule[name].last_run_at = now
                self._heap = None

    def _update_index(self) -> bool:
        """Forget the last runs of removed entries, or all after a change of the time zone.

        Celery's own scheduler does the same. Return False if the cache is unavailable.
        """
        if self._index is not None and self._index.names == self.schedule.keys():
            return True
        index = _Index(set(self.schedule), str(self.app.timezone))
        cache, key = self._cluster.client().cache, self._key("dss.index")
        self._loaded &= index.names
        try:
            if old := cache.get(key, type=_Index):
                kept = old.names & index.names if old.timezone == index.timezone else set()
                cache.delete_many(map(self._key, (old.names | index.names) - kept - self._loaded))
            if old != index:
                with suppress(TooLarge):  # A schedule of this size keeps all its last runs.
                    cache.delete(key)
                    cache.set(key, index)
        except OUTAGE as error:
            self._on_cache_outage("the last runs cannot be read", error)
            return False
        self._index = index
        return True

    def _load_entry(self, name: str) -> None:
        entry = self.schedule[name]
        last = self._cluster.client().cache.get(self._key(name), type=_LastRun)
        if last is None:
            self._unsaved.add(name)
        else:
            entry.last_run_at = datetime.fromisoformat(last.at)
            entry.total_run_count = last.count
        self._loaded.add(name)
        self._heap = None

    def _on_cache_outage(self, effect: str, error: Exception) -> None:
        _log.warning("beat: %s: %s", effect, error)
        self._cache_retry_at_s = clock_s() + CACHE_RETRY_S

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send a due task. Runs that fall due while the broker is unavailable become one."""
        self._loaded.add(entry.name)  # This run is newer than the stored one.
        if entry.name in self._unsent or not self._is_leader():
            return
        run = f"{self._key(entry.name)} {entry.last_run_at.timestamp()}"
        # `copy.copy` would detach the entry's schedule from its application.
        sent = self._unsent[entry.name] = type(entry)(**dict(entry))
        sent.options = {**entry.options, "dedup_id": hashlib.sha256(run.encode()).hexdigest()}
        # Monitoring tools such as Sentry wrap the base method, so it sees each run once.
        self._send(sent, super().apply_entry)

    def apply_async(self, *args: Any, **options: Any) -> Any:
        """Send a task, and note an outage, because the base `apply_entry` swallows all errors."""
        try:
            return super().apply_async(*args, **options)
        except beat.SchedulingError as error:
            if isinstance(error.__context__, OperationalError):
                self._outage = str(error)
            raise

    def _is_leader(self) -> bool:
        return self._held is not None and self._held.is_safe

    def _send(self, entry: Any, send: Callable[..., object]) -> None:
        self._outage = ""
        label = TaskLabel(entry.task, None, "")
        try:
            send(entry, producer=self.producer)
        except beat.SchedulingError as error:
            if not self._outage:
                text = "beat: skipped a run of task %s in schedule %s"
                log_task(_log, logging.ERROR, label, text, entry.name, error=error)
        if self._outage:
            log_task(_log, logging.WARNING, label, "beat: will retry %s: %s", self._outage)
        else:
            self._unsent.pop(entry.name, None)
            self._unsaved.add(entry.name)

    def sync(self) -> None:
        """Store the times of the runs that were sent. After a failure, a later tick retries."""
        if clock_s() < self._cache_retry_at_s:
            return
        for name in self._unsaved - self._unsent.keys():
            if not self._is_leader():
                return
            try:
                if name in self.schedule:
                    self._cluster.client().cache.set(
                        self._key(name), _last_run(self.schedule[name])
                    )
            except OUTAGE as error:
                self._on_cache_outage(f"the last run of {name} is not stored yet", error)
                return
            self._unsaved.discard(name)

    def close(self) -> None:
        """Resign, so that a standby takes over at once."""
        self._cache_retry_at_s = 0.0
        try:
            super().close()
        finally:
            self._resign()

    def _key(self, name: str) -> str:
        return fitting_key(f"{self._name}/{name}")


def _last_run(entry: Any) -> _LastRun:
    return _LastRun(entry.last_run_at.isoformat(), entry.total_run_count)
