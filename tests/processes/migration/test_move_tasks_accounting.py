"""What `dss move-tasks` leaves behind, and how it survives workers, full brokers and its own death.

The rule: no task runs twice or is lost, and the command fails for as long as work remains.
"""

import json
import signal
import time
from datetime import datetime

import pytest
from cutover_site import kill, open_site

from dss.base.task_ids import ID_HEADER
from dss.celery.transfer import outcomes
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

DIRECTIONS = ["from redis", "to redis"]
IMPORTS = """
import redis, subprocess
from dss.celery.transfer.from_redis import FromRedis
from dss.celery.transfer.to_redis import ToRedis
from dss.celery.transfer.transit import Transit
from dss.celery.transfer.unacked import Unacked
"""
STEPS = [
    ("from redis", "FromRedis, '_send'"),
    ("from redis", "Unacked, 'remove'"),
    ("to redis", "ToRedis, '_withdraw'"),
    ("to redis", "Transit, 'deliver'"),
]
"""The steps before which a task is in transit."""


@pytest.fixture
def site(cluster, tmp_path):
    with open_site(tmp_path, cluster) as made:
        yield made


def brokers(site, direction):
    return (site.redis, site.dss) if direction == "from redis" else (site.dss, site.redis)


def waiting(site, broker):
    """Return the arguments of the tasks in the default queue, oldest first."""
    if broker == site.dss:
        messages = site.queue().peek(100)
        headers = [json.loads(one.data.partition(b"\n")[0])[2] for one in messages]
        assert [one.headers[ID_HEADER] for one in messages] == [one["id"] for one in headers]
    else:
        headers = [json.loads(one)["headers"] for one in site.server.lrange("celery", 0, -1)[::-1]]
    return [one["argsrepr"].strip("[(',)]") for one in headers]


def wait_until_held(site, count):
    wait_until("the worker holds the tasks", lambda: site.server.hlen("unacked") == count, 180)


def begin_shutdown(site, worker):
    """Start a warm shutdown on Redis, and wait until the worker has closed its remote control."""
    wait_until("the worker has remote control", site.server.pubsub_numpat, 60)
    worker.terminate()
    wait_until("the worker is stopping", lambda: not site.server.pubsub_numpat(), 60)


def has_readers(site):
    return any(client["cmd"] == "brpop" for client in site.server.client_list())


# --- workers ----------------------------------------------------------------------------------


@pytest.mark.smoke
def test_a_running_task_older_than_the_visibility_timeout__stays_with_its_stopping_worker(site):
    site.execute(site.redis, "wait_unacknowledged.delay('export')")
    worker = site.worker(site.redis, "-Pprefork", "-c1", "--without-gossip")
    site.wait_for("export")
    begin_shutdown(site, worker)
    site.server.zadd("unacked_index", dict.fromkeys(site.server.hkeys("unacked"), 1))
    site.execute(site.redis, "note.delay('waiting')")
    assert site.move(site.redis, site.dss) == (1, {"moved": 1, "left": 1})
    assert site.left() == {outcomes.HELD: 1}
    (site.folder / "finish").touch()
    worker.wait(120)
    assert site.move(site.redis, site.dss) == (0, {})
    assert waiting(site, site.dss) == ["waiting"]


@pytest.mark.parametrize("is_stopping", [False, True], ids=["no remote control", "stopping"])
@pytest.mark.parametrize("direction", DIRECTIONS)
def test_a_worker_that_may_still_send_a_successor__fails_the_move(site, direction, is_stopping):
    old, new = brokers(site, direction)
    site.settings = f"app.conf.worker_enable_remote_control = {is_stopping}"
    site.execute(old, "(wait.si('first') | note.si('second')).delay()")
    worker = site.worker(old, "-Pprefork", "-c1")
    site.wait_for("first")
    if is_stopping:
        worker.terminate()

    def is_unnoticed_by_remote_control():
        assert site.move(old, new)[0] == 1
        return "Stop it first" not in site.warnings

    wait_until("the worker does not respond", is_unnoticed_by_remote_control, 180)
    assert "still consumes from the old broker" in site.warnings
    kill(worker)
    if old == site.dss:  # Redis has forgotten the killed task, whereas DSS has its dead letter.
        wait_until("the lease expires", lambda: list(site.queue().dead_letters()), 180)
        assert (site.move(old, new)[0], site.left()) == (1, {outcomes.DEAD: 1})
        site.queue().drop_dead()
    wait_until("the move succeeds", lambda: site.move(old, new) == (0, {}), 180)


@pytest.mark.parametrize("hiding", ["no remote control", "no CLIENT LIST", "no queues"])
def test_an_eta_task_of_a_live_worker__stays(site, hiding):
    if hiding != "no queues":
        site.settings = "app.conf.worker_enable_remote_control = False"
    site.execute(site.redis, "note.apply_async(['later'], countdown=900)")
    site.worker(site.redis)
    wait_until_held(site, 1)
    if hiding == "no CLIENT LIST":
        site.server.execute_command("ACL", "SETUSER", "default", "-client|list")
    if hiding == "no queues":
        cancel = "app.control.cancel_consumer(name, reply=True, limit=1, timeout=60)"
        site.execute(site.redis, f"for name in ('celery', 'mail'): {cancel}")
    assert site.move(site.redis, site.dss)[0] == 1
    assert site.server.hlen("unacked") == 1


def test_the_tasks_of_a_killed_worker__need_force_unless_their_eta_is_far(site):
    site.execute(
        site.redis,
        "note.apply_async(['later'], countdown=900), wait_unacknowledged.delay('started')",
        "note.apply_async(['soon'], countdown=600)",
    )
    worker = site.worker(site.redis, "-Pprefork", "-c1")
    site.wait_for("started")
    wait_until_held(site, 3)
    kill(worker)
    wait_until("Redis has noticed", lambda: not has_readers(site), 60)
    # The second ETA becomes due after the command has started.
    advance = "import time; now = time.time; time.time = lambda: now() + 599"
    fault = f"{IMPORTS}\nbefore(FromRedis, '_recover', lambda: exec({advance!r}, {{}}))"
    assert site.move(site.redis, site.dss, fault=fault) == (1, {"moved": 1, "left": 2})
    assert waiting(site, site.dss) == ["later"]
    assert site.move(site.redis, site.dss, "--force") == (0, {"moved": 2})
    assert not site.server.exists("unacked", "unacked_index")


def test_a_held_task_with_two_queues__arrives_once_in_each(site):
    site.settings = (
        "events = Exchange('events', type='topic')\n"
        "app.conf.task_queues = [Queue(q, events, routing_key='a.*') for q in ('mail', 'audit')]"
    )
    site.execute(
        site.redis,
        "app.amqp.queues['audit'](app.connection()).declare()",
        "note.apply_async(['both'], queue='mail', routing_key='a.b', countdown=900)",
    )
    worker = site.worker(site.redis, "-Qmail")
    wait_until_held(site, 1)
    kill(worker)
    assert site.move(site.redis, site.dss, "-Qmail") == (1, {"left": 1})
    assert site.move(site.redis, site.dss) == (0, {"moved": 2})
    assert [site.queue(name).stats()["delayed"] for name in ("mail", "audit")] == [1, 1]


@pytest.mark.parametrize("direction", DIRECTIONS)
def test_a_task_that_a_consumer_takes_during_the_move__is_not_moved(site, direction):
    old, new = brokers(site, direction)
    site.execute(old, "note.delay('taken'), note.delay('moved')")
    step = "Unacked, 'reserve'" if old == site.redis else "ToRedis, '_withdraw'"
    take = "sys.modules['shop'].app.connection().channel().basic_get('celery', no_ack=True)"
    fault = f"{IMPORTS}\nbefore({step}, lambda: {take})"
    assert site.move(old, new, fault=fault)[0] == 1
    assert waiting(site, new) == ["moved"]


@pytest.mark.parametrize("direction", DIRECTIONS)
def test_a_task_that_is_sent_during_the_move__is_reported(site, direction):
    old, new = brokers(site, direction)
    send = "lambda: sys.modules['shop'].note.delay('late')"
    fault = f"{IMPORTS}\nfor one in (FromRedis, ToRedis): before(one, 'report_remainder', {send})"
    assert site.move(old, new, fault=fault) == (1, {"left": 1})
    assert site.left() == {outcomes.ARRIVED: 1}
    assert site.move(old, new) == (0, {"moved": 1})


# --- interruptions ----------------------------------------------------------------------------


@pytest.mark.parametrize(("direction", "step"), STEPS)
def test_a_killed_move__is_completed_by_the_next(site, direction, step):
    old, new = brokers(site, direction)
    site.execute(old, "note.delay('first'), note.delay('second')")
    assert site.move(old, new, fault=f"{IMPORTS}\nbefore({step}, die)")[0] == -signal.SIGKILL
    assert site.move(old, new) == (0, {"moved": 2})
    assert waiting(site, new) == ["first", "second"]
    assert site.move(old, new) == (0, {})


@pytest.mark.parametrize(("direction", "step"), STEPS)
def test_a_second_move_that_overtakes_the_first__duplicates_nothing(site, direction, step):
    old, new = brokers(site, direction)
    site.execute(old, "note.delay('first'), note.delay('second')")
    other = "[sys.executable, *sys.orig_argv[1:4], '', *sys.argv[3:]]"
    run = f"lambda: subprocess.run({other}, check=True, capture_output=True)"
    site.move(old, new, fault=f"{IMPORTS}\nbefore({step}, {run})")
    assert waiting(site, new) == ["first", "second"]
    assert site.move(old, new) == (0, {})


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal__stops_the_move_between_two_tasks_with_a_report(site, number):
    site.execute(site.redis, "note.delay('first'), note.delay('second')")
    fault = f"{IMPORTS}\nbefore(Unacked, 'remove', lambda: signal.raise_signal({int(number)}))"
    assert site.move(site.redis, site.dss, fault=fault) == (128 + number, {"moved": 1})
    assert (waiting(site, site.redis), site.server.hlen("unacked")) == (["second"], 0)


def test_a_reservation_older_than_the_deduplication_window__needs_force(site):
    site.execute(site.redis, "note.delay('first')")
    site.move(site.redis, site.dss, fault=f"{IMPORTS}\nbefore(Unacked, 'remove', die)")
    [tag] = site.server.hkeys("unacked")
    site.server.zadd("unacked_index", {tag: time.time() - 600})
    assert site.move(site.redis, site.dss) == (1, {"left": 1})
    assert site.left() == {outcomes.IN_DOUBT: 1}
    assert site.move(site.redis, site.dss, "--force") == (0, {"moved": 1})


def test_a_task_that_ran_after_a_killed_move_to_redis__is_not_delivered_again(site):
    site.execute(site.dss, "note.delay('first')")
    site.move(site.dss, site.redis, fault=f"{IMPORTS}\nbefore(ToRedis, '_withdraw', die)")
    site.execute(site.dss, "with app.connection() as c: c.channel().basic_get('celery').ack()")
    wait_until("the task is acknowledged", lambda: site.queue().stats()["acked"], 60)
    assert site.move(site.dss, site.redis) == (1, {"left": 1})
    assert (site.left(), waiting(site, site.redis)) == ({outcomes.IN_DOUBT: 1}, [])
    assert site.move(site.redis, site.dss) == (1, {"left": 1})
    assert site.left() == {outcomes.IN_TRANSIT: 1}


# --- full brokers -----------------------------------------------------------------------------


def test_a_full_queue__keeps_the_rest_in_order_even_if_redis_is_full_too(site):
    site.execute(
        site.redis, "for name in 'abcd': note.delay(name)", "note.apply_async(['z'], queue='z')"
    )
    site.queue().create(max_length=2)
    # Remote control cannot declare its reply queue in a full Redis.
    fill = f"lambda: redis.Redis('127.0.0.1', {site.port}).config_set('maxmemory', 1)"
    fault = f"{IMPORTS}\nbefore(FromRedis, 'move', {fill})"
    assert site.move(site.redis, site.dss, fault=fault) == (1, {"moved": 3, "left": 2})
    assert site.left() == {outcomes.FULL: 2}
    assert (waiting(site, site.dss), waiting(site, site.redis)) == (["a", "b"], ["c", "d"])


def test_a_redis_that_fills_up__loses_no_task(site):
    site.execute(site.dss, "for name in 'abc': note.delay(name)")
    fill = f"lambda: redis.Redis('127.0.0.1', {site.port}).config_set('maxmemory', 1)"
    fault = f"{IMPORTS}\nbefore(Transit, 'deliver', {fill})"
    assert site.move(site.dss, site.redis, fault=fault) == (1, {"moved": 1, "left": 2})
    assert site.left() == {outcomes.FULL: 2}
    assert (waiting(site, site.redis), waiting(site, site.dss)) == (["a"], ["b", "c"])


@pytest.mark.parametrize("direction", DIRECTIONS)
def test_a_move_from_or_to_a_redis_that_is_already_full__loses_no_task(site, direction):
    old, new = brokers(site, direction)
    site.execute(old, "note.delay('a')")
    site.server.config_set("maxmemory", 1)
    code, error = site.move(old, new)
    assert (code, "maxmemory" in error, waiting(site, old)) == (69, True, ["a"])


# --- messages that stay -----------------------------------------------------------------------


def test_unreadable_and_unroutable_entries_in_redis__are_reported_and_kept(site):
    site.server.lpush("celery", "junk")
    site.execute(site.redis, "note.delay('between')")
    task = json.loads(site.server.lindex("celery", 0))
    site.server.lpush("celery", '{"__type__": "datetime", "__value__": 1}', b"\xff")
    site.server.lpush("visitors", "one")
    held = {"junk": "{", "lost": json.dumps([task, "deleted", "key"])}
    site.server.hset("unacked", mapping=held)
    assert site.move(site.redis, site.dss, "--force") == (1, {"moved": 1, "left": 5})
    assert site.left() == {outcomes.UNREADABLE: 4, outcomes.UNROUTABLE: 1}
    assert (site.server.llen("celery"), site.server.hlen("unacked")) == (3, 2)


def test_identical_entries_behind_a_page_of_other_data__all_arrive(site):
    site.server.lpush("celery", *range(70))
    site.execute(site.redis, "note.delay('twin')")
    site.server.lpush("celery", *[site.server.lindex("celery", 0)] * 59)
    assert site.move(site.redis, site.dss) == (1, {"moved": 60, "left": 70})
    assert site.queue().stats()["ready"] == 60


def test_each_state_of_a_dss_message__is_accounted_for(site):
    site.execute(site.dss, "for name in ('leased', 'dead', 'snoozed', 'ready'): note.delay(name)")
    queue = site.queue()
    _, dead, snoozed = queue.receive(3, visibility=900)
    queue.reject(dead)
    queue.snooze(snoozed, delay=600)
    queue.send("not a task")
    assert site.move(site.dss, site.redis, "--force") == (1, {"moved": 2, "left": 3})
    assert site.left() == {outcomes.LEASED: 1, outcomes.DEAD: 1, outcomes.UNREADABLE: 1}
    assert waiting(site, site.redis) == ["snoozed", "ready"]
    eta = json.loads(site.server.lindex("celery", -1))["headers"]["eta"]
    assert 300 < datetime.fromisoformat(eta).timestamp() - time.time() <= 601


@pytest.mark.parametrize("direction", DIRECTIONS)
def test_an_unknown_task_in_an_undeclared_queue__moves_only_by_name(site, direction):
    old, new = brokers(site, direction)
    site.execute(old, "app.send_task('billing.charge', queue='billing')")
    assert site.move(old, new) == (1, {"left": 1})
    assert site.left() == {outcomes.NOT_OWN: 1}
    assert site.move(old, new, "-Qbilling") == (0, {"moved": 1})


def test_a_nested_namespace__is_skipped_with_its_dead_letters(site):
    site.execute(f"{site.dss}/eu", "note.delay('dead'), note.delay('other')")
    site.execute(site.dss, "note.apply_async(['own'], queue='mail/urgent')")
    site.queue("eu/celery").reject(*site.queue("eu/celery").receive())
    assert site.move(site.dss, site.redis) == (0, {"moved": 1, "skipped": 2})
    assert site.queue("eu/celery").stats()["ready"] == 1


def test_a_failing_result_backend__stops_the_move(site):
    site.execute(site.redis, "note.delay('kept')")
    site.settings = "app.backend.get_state = lambda _: 1 / 0"
    code, error = site.move(site.redis, site.dss)
    assert (code, "result backend" in error, waiting(site, site.redis)) == (69, True, ["kept"])


def test_a_queue_name_with_control_characters__is_escaped(site):
    site.execute(site.redis, r"note.apply_async(['moved'], queue='a\x1b[2Jb')")
    code, _ = site.move(site.redis, site.dss, as_json=False)
    printed = site.output + site.warnings
    assert (code, "\x1b" in printed, "[2Jb" in printed) == (0, False, True)
