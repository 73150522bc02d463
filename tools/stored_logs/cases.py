"""The stored logs. Each release records every case whose commands it accepts.

A case states no expectation: the release's own results and snapshots are stored instead. It has to
reach a state in which the rules of two feature levels give different results.
"""

from collections.abc import Callable
from dataclasses import dataclass
from random import Random
from typing import Any, Final

from tools.stored_logs.log import Log
from tools.stored_logs.model import RELEASES, Kind

ALL_LEVELS: Final = len(RELEASES)
UNIX_MS: Final = 1_800_000_000_000
ALICE: Final = "a" * 32
BOB: Final = "b" * 32
CAROL: Final = "c" * 32

type Writer = Callable[[Log], None]


@dataclass(frozen=True)
class Case:
    write: Writer
    kind: Kind
    since: int
    levels_behind: int
    limits: dict[str, int]


CASES: Final[list[Case]] = []


def case(
    kind: Kind, *, since: int = 1, levels_behind: int = 0, **limits: int
) -> Callable[[Writer], Writer]:
    """Register a case.

    Args:
        since: the lowest feature level that accepts the case's commands.
        levels_behind: how far below the recorded level the log starts. The case then raises it.
        limits: lower values for constants of `dss`, so that a short log reaches them.
    """

    def register(write: Writer) -> Writer:
        CASES.append(Case(write, kind, since, levels_behind, limits))
        return write

    return register


# --- locks --------------------------------------------------------------------------------


def create_sessions(log: Log) -> None:
    for session in (ALICE, BOB, CAROL):
        log.do("session.create", session=session, ttl_ms=60_000)


@case("locks", WAITS_BYTES_MAX=1)
def limit_on_waiters(log: Log) -> None:
    create_sessions(log)
    for session in (ALICE, BOB, CAROL):
        log.do("acquire", session=session, name="a", wait_ms=1_000)


@case("locks", HOLDS_MAX=2)
def limit_on_holders(log: Log) -> None:
    create_sessions(log)
    for session in (ALICE, BOB, CAROL):
        log.do("acquire", session=session, name="a", mode="shared")


@case("locks")
def saved_position_of_a_deadlock_victim(log: Log) -> None:
    create_sessions(log)
    log.do("acquire", session=ALICE, name="a")
    log.do("acquire", session=BOB, name="b")
    log.do("acquire", session=ALICE, name="b", wait_ms=30_000)
    log.do("acquire", session=BOB, name="a", wait_ms=30_000)
    log.do("cancel", session=ALICE, name="b")
    log.snapshot()
    log.wait(1_000)
    log.do("session.keepalive", session=ALICE)


@case("locks")
def late_retry_of_a_deadlock_victim(log: Log) -> None:
    saved_position_of_a_deadlock_victim(log)
    log.wait(30_000)
    for session in (CAROL, BOB):
        log.do("acquire", session=session, name="a", wait_ms=10_000)
    log.do("release", session=ALICE, name="a", token=1)


@case("locks")
def retry_of_a_waiting_acquire(log: Log) -> None:
    create_sessions(log)
    token = log.do("acquire", session=ALICE, name="a")["token"]
    for _ in range(2):
        log.do("acquire", session=BOB, name="a", wait_ms=10_000, seq=1)
    log.snapshot()
    log.do("release", session=ALICE, name="a", token=token)


@case("locks")
def cancel_for_a_disconnected_client(log: Log) -> None:
    create_sessions(log)
    log.do("acquire", session=ALICE, name="a")
    log.do("acquire", session=BOB, name="a", wait_ms=10_000, seq=1)
    log.do("cancel", session=BOB, name="a", before_ms=log.now_ms)
    log.do("acquire", session=BOB, name="a", wait_ms=10_000, seq=1)


@case("locks")
def sessions_after_a_leader_change(log: Log) -> None:
    create_sessions(log)
    log.do("acquire", session=ALICE, name="a")
    log.wait(50_000)
    log.elect()
    log.snapshot()
    log.wait(20_000)
    log.do("session.keepalive", session=ALICE)


@case("locks", levels_behind=1)
def sessions_across_an_upgrade(log: Log) -> None:
    create_sessions(log)
    log.wait(50_000)
    log.elect()
    log.upgrade()
    log.wait(20_000)
    log.do("session.keepalive", session=ALICE)


@case("locks", levels_behind=1)
def upgrade_during_a_grace_period(log: Log) -> None:
    create_sessions(log)
    log.wait(59_000)
    log.elect()
    log.upgrade()


@case("locks", levels_behind=1)
def force_release_across_an_upgrade(log: Log) -> None:
    create_sessions(log)
    for name in ("before", "after"):
        log.do("acquire", session=ALICE, name=name)
        log.do("break", name=name)
        log.do("session.keepalive", session=ALICE)
        log.upgrade()


@case("locks")
def holds_without_an_owner(log: Log) -> None:
    create_sessions(log)
    for _ in range(2):
        log.do("acquire", session=ALICE, name="exclusive")
    first, second = (log.do("acquire", session=BOB, name="a", mode="shared") for _ in range(2))
    log.snapshot()
    log.do("upgrade", session=BOB, name="a", token=first["token"])
    log.do("release", session=BOB, name="a", token=second["token"])


@case("locks")
def owner_named_like_an_unnamed_hold(log: Log) -> None:
    create_sessions(log)
    log.do("acquire", session=ALICE, name="a", owner="(unnamed 1)")
    log.do("release", session=ALICE, name="a", token=1)


@case("locks")
def optional_fields_of_a_lock_snapshot(log: Log) -> None:
    process, campaign = ({"process": "web:1"}, {"campaign": True}) if log.level >= 5 else ({}, {})
    log.do("session.create", session="d" * 32, name="web", **process)
    create_sessions(log)
    semaphore = {"name": "pool", "mode": "semaphore", "permits": 2, "limit": 3}
    token = log.do("acquire", session=ALICE, **semaphore, confirm_ms=5_000, seq=1)["token"]
    log.do("acquire", session=BOB, **semaphore, wait_ms=9_000, priority=1, **campaign)
    args = {"session": CAROL, "locks": ["a", "b"]}
    keyed = {"key": "once", "digest": b"digest", "op": "acquire_many", "args": args}
    log.do("keyed", **keyed)
    log.snapshot()
    log.do("keyed", **keyed)
    log.do("acquire", session=ALICE, **semaphore, confirm_ms=5_000, seq=1)
    log.do("release", session=ALICE, name="pool", token=token)


@case("locks", levels_behind=ALL_LEVELS)
def random_locks_through_every_level(log: Log) -> None:
    rng = Random(1)  # noqa: S311
    held: list[dict[str, Any]] = []
    for level in range(1, log.newest + 1):
        log.raise_to(level)
        create_sessions(log)
        for _ in range(30):
            session, name = rng.choice((ALICE, BOB, CAROL)), rng.choice("abc")
            log.wait(rng.choice((1, 500, 6_000)))
            match rng.randrange(10):
                case 0:
                    log.elect()
                case 1:
                    log.do("break", name=name)
                case 2:
                    log.do("session.keepalive", session=session)
                case 3:
                    log.do("acquire_many", session=session, locks=["a", "c"], wait_ms=9_000)
                case 4 | 5 if held:
                    op = rng.choice(("release", "release", "upgrade", "downgrade"))
                    log.do(op, **held.pop())
                case _:
                    mode = rng.choice(("exclusive", "shared"))
                    hold = {"session": session, "name": name, "owner": rng.choice(("", "task"))}
                    grant = log.do("acquire", **hold, mode=mode, wait_ms=rng.choice((0, 9_000)))
                    if grant and "token" in grant:
                        held.append(hold | {"token": grant["token"]})
        log.snapshot()


# --- queues -------------------------------------------------------------------------------


def configure(log: Log, version: int = 1, queue: str = "jobs", **settings: Any) -> None:
    log.do("configure", queue=queue, incarnation=1, version=version, settings=settings)


def send(log: Log, count: int = 1, **fields: Any) -> None:
    log.do("send", queue="jobs", incarnation=1, messages=[{"body": b"body", **fields}] * count)


def send_with_options(log: Log, count: int = 1, **options: Any) -> None:
    message = {"message": {"body": b"body"}, **options}
    log.do("send_planned", queue="jobs", incarnation=1, messages=[message] * count)


def receive(log: Log, count: int = 10, **options: Any) -> list[tuple[int, int]]:
    """Receive messages, and return their (sequence number, receipt number) pairs."""
    messages = log.forward("receive", queue="jobs", max=count, **options)
    return [(one["sequence"], one.get("secret", one["deliveries"])) for one in messages]


def set_clock(log: Log, downtime_ms: int = 0) -> None:
    if log.level >= 5:
        log.do("set_clock", wall_ms=UNIX_MS + log.now_ms + downtime_ms)


def dead_letter_in_reverse(log: Log) -> None:
    """Dead-letter four messages, the newest first."""
    configure(log, max_deliveries=1)
    send(log, 4)
    for delivery in reversed(receive(log)):
        log.wait(10)
        log.do("nack", queue="jobs", deliveries=[delivery])


@case("queues")
def receipts_and_fencing_tokens(log: Log) -> None:
    configure(log)
    send(log, 2)
    receive(log, secret=77)
    log.snapshot()
    log.do("ack", queue="jobs", deliveries=[(1, 1), (2, 77)])


@case("queues")
def byte_limit_of_a_receive(log: Log) -> None:
    configure(log)
    send(log, 3, headers={"trace": "x" * 50})
    receive(log, bytes_max=20)


@case("queues")
def expiry_of_a_provisional_lease(log: Log) -> None:
    configure(log, max_deliveries=1)
    send(log)
    receive(log, provisional=True, visibility_ms=100)
    log.snapshot()
    log.wait(100)
    receive(log, provisional=True)


@case("queues")
def expiry_of_a_lease(log: Log) -> None:
    configure(log)
    send(log, 2)
    draining, _ = receive(log, visibility_ms=100)
    log.forward("extend", queue="jobs", deliveries=[draining], visibility_ms=100, draining=True)
    log.snapshot()
    log.wait(100)
    receive(log, provisional=True)


@case("queues", DUE_ITEMS_MAX=2)
def many_timers_with_one_deadline(log: Log) -> None:
    configure(log)
    send(log, 5, delay_ms=100)
    log.wait(100)


@case("queues", DUE_TIMES_MAX=2)
def many_timers_with_different_deadlines(log: Log) -> None:
    configure(log)
    for delay_ms in range(1, 6):
        send(log, delay_ms=delay_ms)
    log.wait(100)


@case("queues", since=3, DUE_ITEMS_MAX=2)
def receive_behind_many_expired_messages(log: Log) -> None:
    configure(log)
    for ttl_ms in range(1, 8):
        send_with_options(log, ttl_ms=ttl_ms)
    send(log)
    log.now_ms += 100
    receive(log)


@case("queues", PARTITION_MESSAGES_MAX=3, PARTITION_BYTES_MAX=100)
def full_partition(log: Log) -> None:
    configure(log)
    send(log, body=b"x" * 101)
    send(log, 2)
    send(log, 2)


@case("queues", since=3, DEDUP_IDS_MAX=2)
def limit_on_deduplication_ids(log: Log) -> None:
    configure(log, dedup_window_ms=1_000)
    for dedup_id in "abca":
        send_with_options(log, dedup_id=dedup_id)
        log.snapshot()
    log.now_ms += 1_100
    send_with_options(log, dedup_id="c")


@case("queues", since=3)
def ttl_after_a_failed_attempt(log: Log) -> None:
    configure(log)
    send_with_options(log, ttl_ms=100)
    log.do("nack", queue="jobs", deliveries=receive(log))
    log.snapshot()
    log.wait(100)


@case("queues", since=3)
def reasons_and_reports(log: Log) -> None:
    configure(log)
    send(log, 3)
    failed, rejected, released = receive(log)
    report = {"traceback": "line 1", "worker": "mailer"}
    log.forward("fail", queue="jobs", deliveries=[failed], reason="timeout", report=report)
    log.forward("reject", queue="jobs", deliveries=[rejected], reason="damaged", report=report)
    log.forward("release", queue="jobs", deliveries=[released], reason="busy", snoozed=True)


@case("queues", since=3, SWEEP_ITEMS_MAX=2)
def order_of_a_redrive_and_a_purge(log: Log) -> None:
    dead_letter_in_reverse(log)
    send(log, 2)
    log.snapshot()
    log.do("redrive", queue="jobs")
    log.do("purge", queue="jobs")
    receive(log)


@case("queues", levels_behind=1, SWEEP_ITEMS_MAX=2)
def dead_letters_across_an_upgrade(log: Log) -> None:
    dead_letter_in_reverse(log)
    send(log, 2)
    log.upgrade()
    if log.level >= 3:
        log.do("redrive", queue="jobs")
        log.do("purge", queue="jobs")
    receive(log)


@case("queues", since=3)
def redrive_ahead_of_a_leased_message(log: Log) -> None:
    configure(log, ordered=True)
    send(log, 2, key="order")
    log.do("reject", queue="jobs", deliveries=receive(log))
    second = receive(log)
    log.do("redrive", queue="jobs")
    log.snapshot()
    log.do("release", queue="jobs", deliveries=second)
    log.do("ack", queue="jobs", deliveries=receive(log))
    receive(log)


@case("queues", since=3)
def change_of_ordered(log: Log) -> None:
    configure(log)
    configure(log, 2, ordered=True)
    send(log, 2, key="order")
    receive(log)


@case("queues", since=5)
def change_of_fair(log: Log) -> None:
    configure(log)
    configure(log, 2, fair=True)
    for key in ("large", "small"):
        send(log, 2, key=key)
    receive(log, 2)


@case("queues", since=3)
def deduplication_window_of_an_unused_queue(log: Log) -> None:
    configure(log, dedup_window_ms=1_000)
    configure(log, 2, dedup_window_ms=2_000)


@case("queues")
def queue_created_again(log: Log) -> None:
    configure(log)
    send(log)
    log.do("configure", queue="jobs", incarnation=2, version=2, settings={})
    receive(log)
    log.do("drop", queue="jobs", incarnation=2)
    log.snapshot()
    log.forward("configure", queue="jobs", incarnation=2, version=2, settings={}, drops=0)


@case("queues", since=5)
def fair_queue_with_its_home_elsewhere(log: Log) -> None:
    settings = {"fair": True, "key_rate": {"count": 1}}
    log.do("configure", queue="jobs", incarnation=1, version=1, settings=settings, home=1)


def release_before_the_start(log: Log) -> None:
    send(log, 4, key="tenant")
    deliveries = receive(log)
    log.snapshot()
    log.forward("release", queue="jobs", deliveries=deliveries, unstarted=True)
    receive(log)


@case("queues", since=5)
def refund_to_a_queue(log: Log) -> None:
    configure(log, rate={"count": 1, "burst": 2})
    release_before_the_start(log)


@case("queues", since=5)
def refund_to_a_key(log: Log) -> None:
    configure(log, fair=True, key_rate={"count": 1, "burst": 2})
    release_before_the_start(log)


@case("queues", since=5)
def shares_of_a_rate(log: Log) -> None:
    configure(log, fair=True, rate={"count": 10, "burst": 2})
    for key in ("a", "b", "c"):
        send(log, 4, key=key)
    for _ in range(4):
        receive(log)
        log.snapshot()
        log.wait(200)


@case("queues", since=5)
def message_ids_and_the_clock(log: Log) -> None:
    configure(log)
    for downtime_ms in (0, 5_000):
        log.elect()
        set_clock(log, downtime_ms)
        send(log, delay_ms=1_000)
        log.snapshot()
    receive(log)


@case("queues", levels_behind=1)
def delays_across_an_upgrade(log: Log) -> None:
    configure(log)
    set_clock(log)
    send(log, delay_ms=1_000)
    log.wait(10)
    log.upgrade()
    send(log, delay_ms=1_000)
    log.wait(10)
    set_clock(log, 5_000)
    receive(log)


@case("queues", since=5)
def optional_fields_of_a_queue_snapshot(log: Log) -> None:
    set_clock(log)
    history: dict[str, Any] = {"history_ms": 60_000} if log.level >= 7 else {}
    configure(log, fair=True, key_max_in_flight=1, **history)
    unique = [{"message": {"body": b"body", "key": "a"}, "unique_id": "report"}]
    restore = {"id": "backup", "messages": [{"message": {"body": b"old"}, "position": 1}]}
    for _ in range(2):
        send(log, 2, key="b")
        log.do("ack", queue="jobs", deliveries=receive(log, 1))
        log.do("send_unique", queue="jobs", incarnation=1, messages=unique)
        if log.level >= 6:
            log.do("restore", queue="jobs", incarnation=1, **restore)
            log.do("change_key", queue="jobs", key="a", settings={"paused": True}, named=["paused"])
            log.do("pause", queue="jobs", duration_ms=100)
        log.snapshot()
        log.wait(100)


def task(task_id: str, kind: str = "worker 0 resize", **headers: str) -> dict[str, Any]:
    return {"body": b"body", "headers": {"dss-task-id": task_id, "dss-task": kind, **headers}}


@case("queues", since=7, levels_behind=1)
def task_ids_across_an_upgrade(log: Log) -> None:
    configure(log, history_ms=60_000, visibility_ms=500)
    report = {"traceback": "line 1", "exception": "builtins.ValueError"}
    for number in range(2):
        set_clock(log)
        messages = [
            {"message": task(f"task-{number}-{at}"), "dedup_id": f"{number}-{min(at, 4)}"}
            for at in range(6)
        ]
        log.do("send_planned", queue="jobs", incarnation=1, messages=messages)
        skipped, rejected, failed, stalled, cancelled = receive(log, 5, secret=2**62)
        log.do("ack", queue="jobs", deliveries=[skipped], unstarted=True)
        log.do("reject", queue="jobs", deliveries=[rejected], unstarted=True)
        log.forward("fail", queue="jobs", deliveries=[failed], delay_ms=60_000, report=report)
        log.do("cancel", queue="jobs", sequence=cancelled[0], leased=True)
        log.snapshot()
        log.wait(500)
        log.do("ack", queue="jobs", deliveries=[stalled], ending={"outcome": 1})
        dead = {"message": task(f"dead-{number}"), "position": 1, "dead": True}
        dead["aliases"] = [bytes([number]) * 16]
        log.forward("restore", queue="jobs", incarnation=1, id=str(number), messages=[dead])
        log.do("purge", queue="jobs")
        log.upgrade()


@case("queues", since=7, levels_behind=1)
def cancelled_rows_and_backups_across_an_upgrade(log: Log) -> None:
    configure(log)
    for number in range(2):
        set_clock(log)
        messages = [
            {"message": task("row", **{header: f"row-{number}"}), "dedup_id": f"order-{number}"}
            for header in ("dss-outbox-hold", "dss-outbox-id")
        ]
        messages.append({"message": task("other"), "dedup_id": f"order-{number}"})
        log.do("send_planned", queue="jobs", incarnation=1, messages=messages)
        saved = {"message": task(f"saved-{number}"), "position": 1, "is_cancelled": True}
        log.forward("restore", queue="jobs", incarnation=1, id=str(number), messages=[saved])
        log.snapshot()
        log.upgrade()


@case("queues", since=8, PAGE_RECORDS=3, GROUP_PAGES=2, SCANNED_FINGERPRINTS_MAX=4)
def ended_records(log: Log) -> None:
    configure(log, visibility_ms=500)
    set_clock(log)
    messages = [task(f"task-{at}", "django 3600000 report") for at in range(12)]
    log.do("send", queue="jobs", incarnation=1, messages=messages)
    lost, marked, failed, refused, *others = receive(log, 12, provisional=True)
    log.do("start", queue="jobs", deliveries=[lost], visibility_ms=500, at_most_once=True)
    log.do("cancel_tasks", queue="jobs", sequences=[marked[0]], keys=[bytes(16)])
    log.do("start", queue="jobs", deliveries=[marked], visibility_ms=500, before_start=True)
    log.do("send", queue="jobs", incarnation=1, messages=[task("task-1", **{"dss-retry": "1"})])
    result = (b"42", 3_600_000, "")
    log.do("reject_results", queue="jobs", deliveries=[failed], results=[result])
    log.do("ack_results", queue="jobs", deliveries=others[::-1], results=[result] * 7)
    log.do("refuse_results", refuse=True)
    log.do("ack_ranges_results", queue="jobs", ranges=[(refused[0], 1, 1)], results=[result])
    log.do("hold_deliveries", queue="jobs", holder=1, duration_ms=500)
    log.snapshot()
    for duration_ms in (500, 600_000, 3_600_000):
        log.wait(duration_ms)
        log.do("trim_records", optional=1)
        log.snapshot()


@case("queues", levels_behind=ALL_LEVELS)
def random_messages_through_every_level(log: Log) -> None:
    rng = Random(1)  # noqa: S311
    leased: list[tuple[int, int]] = []
    configure(log, queue="failed")
    for level in range(1, log.newest + 1):
        log.raise_to(level)
        set_clock(log)
        moves = {"dead_letter_queue": "failed"} if level >= 3 and level % 2 else {}
        configure(log, level, max_deliveries=2, visibility_ms=900, **moves)
        for _ in range(40):
            log.wait(rng.choice((1, 50, 200)))
            match rng.randrange(10):
                case 0 | 1:
                    send(log, 2, key=rng.choice("ab"), delay_ms=rng.choice((0, 0, 300)))
                case 2 if level >= 3:
                    options = rng.choice(({"priority": 3}, {"ttl_ms": 700}, {"dedup_id": "once"}))
                    send_with_options(log, **options)
                case 3 if level >= 3:
                    op = rng.choice(("redrive", "redrive", "drop_dead"))
                    log.do(op, queue=rng.choice(("jobs", "failed")))
                case 4 | 5 | 6 | 7 if leased:
                    ops = ("ack", "nack", "reject", "release") if level >= 3 else ("ack", "nack")
                    log.do(rng.choice(ops), queue="jobs", deliveries=[leased.pop()])
                case _:
                    leased += receive(log, 2, secret=rng.randrange(1, 2**32))
        log.snapshot()


# --- metadata -----------------------------------------------------------------------------


def register_partition(log: Log, incarnation: str = "disk-1") -> None:
    log.do("register_node", node_id="queue-1", role="queue", incarnation=incarnation)
    log.do("set_table", expected_version=0, partitions=[{"replicas": [("queue-1", incarnation)]}])


@case("metadata", levels_behind=1)
def deleted_queues_across_an_upgrade(log: Log) -> None:
    register_partition(log)
    for name in ("before", "after"):
        log.do("put_queue", name=name)
        log.do("delete_queue", name=name)
        log.upgrade()


@case("metadata")
def vacant_member(log: Log) -> None:
    register_partition(log, "vacant")
    log.do("register_node", node_id="queue-1", role="queue", incarnation="disk-2")


@case("metadata", since=5)
def definition_made_fair(log: Log) -> None:
    register_partition(log)
    log.do("put_queue", name="jobs", settings={"partitions": 1})
    settings = {"fair": True}
    log.forward(
        "change_queue", name="jobs", settings=settings, named=["fair"], may_change_fair=True
    )


@case("metadata", since=3)
def definition_made_ordered(log: Log) -> None:
    register_partition(log)
    version = log.do("put_queue", name="jobs")["version"]
    change = {"settings": {"ordered": True}, "named": ["ordered"], "checked_version": version}
    log.forward("change_queue", name="jobs", **change)


@case("metadata", since=7, levels_behind=1)
def fewer_partitions_across_an_upgrade(log: Log) -> None:
    log.do("register_node", node_id="queue-1", role="queue", incarnation="disk-1")
    log.do("set_table", expected_version=0, partitions=[{"replicas": [("queue-1", "disk-1")]}] * 2)
    for name in ("before", "after"):
        version = log.do("put_queue", name=name, settings={"partitions": 2})["version"]
        change = {"settings": {"partitions": 1}, "named": ["partitions"]}
        log.do("change_queue", name=name, checked_version=version, **change)
        log.upgrade()


@case("metadata", since=8, levels_behind=1, PENDING_DROPS_MAX=2)
def reused_names_across_an_upgrade(log: Log) -> None:
    register_partition(log)
    for name in ("before", "after"):
        incarnation = log.do("put_queue", name=name)["version"]
        log.do("delete_queue", name=name)
        log.snapshot()
        log.do("change_queue", name=name, dropped=0)
        log.do("change_queue", name=name, dropped=incarnation)
        log.upgrade()
    for name in ("forgotten", "pending", "confirmed"):
        incarnation = log.do("put_queue", name=name)["version"]
        log.do("delete_queue", name=name)
    log.do("confirm_drop", name="confirmed", incarnation=incarnation)
    log.do("confirm_drop", name="pending", incarnation=0)
    log.snapshot()
    for name in ("forgotten", "pending", "confirmed"):
        log.do("change_queue", name=name, dropped=0)


@case("metadata", levels_behind=ALL_LEVELS)
def definitions_through_every_level(log: Log) -> None:
    register_partition(log)
    for level in range(1, log.newest + 1):
        log.raise_to(level)
        log.do("put_queue", name=f"kept-{level}", settings={"max_deliveries": level})
        log.do("put_queue", name="deleted")
        log.do("delete_queue", name="deleted")
        log.snapshot()
