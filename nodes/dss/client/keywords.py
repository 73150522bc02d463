"""Types for type checkers, mainly of the keyword arguments that methods take as `**options`."""

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from os import PathLike
from typing import Any, TypedDict

from dss.client.checks import Duration
from dss.client.rate import Rate

type Scalar = str | int | float | None
"""A type that JSON leaves unchanged, so that a task's result has it even with `convert=False`."""


class ConnectKeywords(TypedDict, total=False):
    """The options of `connect`."""

    token: str | None
    name: str
    headers: Mapping[str, str] | None
    cache_wait: Duration | None
    cache_on_error: str
    near_cache: str | int | None
    ca_file: str | PathLike[str] | None


class WireSendKeywords(TypedDict, total=False):
    """The HTTP API's names for the times of a message."""

    delay_ms: int
    at_ms: int | None
    ttl_ms: int | None


class TaskSendKeywords(WireSendKeywords, total=False):
    """The options of `Queue.send`, and the queue to send a task to."""

    queue: str
    key: str | None
    delay: Duration
    at: datetime | float | None
    ttl: Duration | None
    priority: int
    dedup_id: str | None
    unique_id: str | None
    headers: dict[str, str] | None


class QueueKeywords(TypedDict, total=False):
    """The settings of a queue. Each duration also has the HTTP API's name."""

    visibility: Duration
    max_deliveries: int
    max_length: int
    max_bytes: int | None
    max_dead_letters: int
    dead_letter_queue: str | None
    ordered: bool
    partitions: int | None
    paused: bool
    dedup_window: Duration
    expires: Duration | None
    max_in_flight: int | None
    rate: Rate | Mapping[str, int | None] | None
    fair: bool
    key_max_in_flight: int | None
    key_rate: Rate | Mapping[str, int | None] | None
    history: Duration | None
    history_max_bytes: int | None
    visibility_ms: int
    dedup_window_ms: int
    expires_ms: int | None
    history_ms: int | None


class KeyLimitKeywords(TypedDict, total=False):
    """The limits of one key. None restores the queue's limit for each key."""

    max_in_flight: int | None
    rate: Rate | None


class DeadLetterKeywords(TypedDict, total=False):
    """The conditions that select dead letters."""

    reason: str
    contains: str
    cause: str
    group: str
    source: str


class HistoryKeywords(TypedDict, total=False):
    """The conditions that select entries of a queue's history."""

    id: str | None
    name: str | None
    search: str | None
    substring: bool
    key: str | None
    state: str | None
    since: datetime | float | None
    until: datetime | float | None


class CancelKeywords(TypedDict, total=False):
    """The conditions that select the tasks to cancel."""

    key: str
    state: str
    search: str
    substring: bool


class WorkerKeywords(TypedDict, total=False):
    """The options of a worker that can change after its construction."""

    queues: Sequence[str] | None
    concurrency: int | None
    grace: Duration
    lease: Duration | None
    unknown_retries: int
    processes: int | None
    max_tasks: int | None
    max_memory_mib: int | None
    queue_settings: Mapping[str, Mapping[str, Any]] | None
    requeue_on_shutdown: bool
    health: int | str | None


class LoadKeywords(TypedDict, total=False):
    """The options of `Cache.get_or_load`, except `type`."""

    ttl: Duration | None
    stale: Duration
    tags: Iterable[str]
    load_time: Duration
    cache_none: bool | Duration
    stale_if_error: bool


class TaskKeywords(TypedDict, total=False):
    """The options of `Worker.task`, except `convert`."""

    retries: int
    pause: Duration
    pause_max: Duration
    timeout: Duration | None
    queue: str | None
    result_ttl: Duration | None
