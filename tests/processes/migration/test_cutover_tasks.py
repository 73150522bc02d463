"""The manual's move of Celery from a real Redis to DSS, and back, with real workers and beat."""

import signal
from collections import Counter
from itertools import pairwise

import pytest
from cutover_site import kill, open_site, stop

pytestmark = pytest.mark.slow


@pytest.fixture
def site(cluster, tmp_path):
    with open_site(tmp_path, cluster) as made:
        yield made


def test_there_and_back__runs_each_task_once_and_none_early(site):
    site.execute(
        site.redis,
        "note.apply_async(['next week'], countdown=7 * 86400, task_id='next-week')",
        "note.apply_async(['revoked'], countdown=86400, task_id='revoked')",
        "note.delay('ready')",
    )
    worker = site.worker(site.redis)
    site.wait_for("ready")
    site.execute(site.redis, "app.control.revoke('revoked', reply=True, limit=1, timeout=60)")
    assert "Stop it first" in site.move(site.redis, site.dss)[1]
    kill(worker)  # Its ETA tasks stay in Redis's hash of unacknowledged messages.
    for old, new in pairwise([site.redis, site.dss, site.redis]):
        (site.folder / "runs").write_text("")
        sent = site.execute(
            old,
            "for number in range(60): note.delay(number)",
            "note.apply_async(['urgent'], priority=0 if 'redis' in app.conf.broker_url else 9)",
            "note.apply_async(['large', 'x' * 1_500_000], queue='mail', priority=5)",
            "(note.si('first') | note.si('second')).delay()",
            "print(time.time() + 20)",
            "note.apply_async(['soon'], countdown=20, task_id='soon')",
            "if 'dss' in app.conf.broker_url: note.apply_async(['no'], countdown=900).revoke()",
        )
        assert site.move(old, new) == (0, {"moved": 65, "dropped": 1})
        worker = site.worker(new)
        names = [*range(60), "urgent", "large", "first", "second", "soon"]
        for name in names:
            site.wait_for(name)
        stop(worker)
        order = [name for name, *_ in site.runs()]
        assert Counter(order) == Counter(names)
        assert new == site.dss or order.index("urgent") < order.index(0)
        [(_, ran_at, task_id, _)] = site.runs("soon")
        assert (ran_at >= float(sent), task_id) == (True, "soon")
        assert site.runs("large")[0][3] == 1_500_000
    assert site.move(site.dss, site.redis) == (0, {})
    assert site.move(site.redis, site.dss) == (0, {"moved": 1})


def test_beat__continues_its_schedule_on_each_broker(site):
    site.worker(site.redis), site.worker(site.dss)
    show = "import shelve; print(shelve.open('beat')['entries']['hourly'].last_run_at)"
    starts = set()
    for broker in (site.redis, site.dss, site.redis):
        beat = site.celery(broker, "beat", "--schedule=beat")
        site.wait_for("tick", len(site.runs("tick")) + 3)
        stop(beat)
        starts.add(site.execute(broker, show))
    assert (len(starts), site.runs("hourly")) == (1, [])


def test_chords_and_other_data__stay_in_redis(site):
    site.options["global_keyprefix"] = "shop:"
    site.execute(
        site.redis,
        "chord([note.si('a'), note.si('b') | note.si('c')])(note.si('body'))",
        "note.delay('plain'), note.apply_async(['other'], queue='mail')",
        "app.backend.client.lpush('shop:visitors', 'one')",
    )
    assert site.move(site.redis, site.dss, "-Qmail") == (0, {"moved": 1})
    assert site.move(site.redis, site.dss) == (1, {"moved": 1, "left": 2})
    assert site.move(site.dss, site.redis) == (0, {"moved": 2})
    site.worker(site.redis)
    for name in ("body", "plain", "other"):
        site.wait_for(name)
    site.execute(site.redis, "assert app.backend.client.llen('shop:visitors') == 1")


def test_a_wrong_destination__is_reported_without_its_password(site):
    site.execute(site.dss, "note.delay('kept')")
    for url, expected in {
        "dss://:hunter2@127.0.0.1:1": 2,
        site.redis.replace("//", "//:hunter2/x@"): 2,
        site.redis.replace("//", "//nobody:hunter2@"): 69,
    }.items():
        code, error = site.move(site.dss, url)
        assert (code, "hunter2" in error) == (expected, False), error
    assert site.move(site.dss, site.redis) == (0, {"moved": 1})


def test_llen__counts_waiting_tasks_on_both_brokers(site):
    for broker in (site.redis, site.dss):
        site.execute(
            broker,
            "note.delay(1), note.delay(2)",
            "llen = app.broker_connection().channel().client.llen",
            r"assert [llen('celery'), llen('missing'), llen('celery\x06\x163')] == [2, 0, 0]",
        )


def test_an_unresponsive_worker__keeps_its_tasks_until_it_has_stopped(site):
    site.options["global_keyprefix"] = "shop:"
    site.execute(
        site.redis,
        "note.apply_async(['later'], countdown=900), note.delay('ready')",
        "note.apply_async(['other'], queue='reports')",
    )
    worker, _ = site.worker(site.redis), site.worker(site.dss)
    site.execute(site.dss, "note.delay('ready')")
    site.wait_for("ready", 2)
    assert site.move(site.redis, site.dss, "-Qreports") == (0, {"moved": 1})
    assert "No worker of the new broker reported the queues ['reports']" in site.warnings
    worker.send_signal(signal.SIGSTOP)
    assert "an unresponsive worker" in site.move(site.redis, site.dss)[1]
    kill(worker)
    assert site.move(site.redis, site.dss) == (0, {"moved": 1})
    assert "No worker" not in site.warnings
