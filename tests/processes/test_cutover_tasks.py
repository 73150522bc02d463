"""The manual's move of Celery from a real Redis to DSS, and back, with real workers and beat."""

import json
import signal
import subprocess
import sys
from collections import Counter
from itertools import pairwise
from uuid import uuid4

import pytest
from cluster_process import environment
from memory_servers import redis_server
from waiting import wait_until

pytestmark = pytest.mark.slow

APP = """
import json, os, time
from celery import Celery, chord
import dss.celery

app = Celery("shop", broker=os.environ["BROKER"], backend=os.environ["BROKER"])
app.conf.broker_transport_options = {"global_keyprefix": os.environ["PREFIX"]}
app.conf.beat_schedule = {
    name: {"task": "shop.note", "schedule": seconds, "args": [name]}
    for name, seconds in {"tick": 1, "hourly": 3600}.items()
}

@app.task(bind=True)
def note(self, name, padding=""):
    with open("runs", "a") as runs:
        print(json.dumps([name, time.time(), self.request.id, len(padding)]), file=runs, flush=True)
"""


class Site:
    def __init__(self, folder, cluster, port):
        self.folder, self.processes = folder, []
        self.redis, self.dss = f"redis://127.0.0.1:{port}/0", f"dss:///{uuid4().hex}"
        self.env = environment() | {"DSS_ENDPOINTS": cluster.endpoints(), "PREFIX": ""}
        (folder / "shop.py").write_text(APP)
        (folder / "runs").touch()

    def call(self, broker, *arguments):
        return subprocess.run(
            [sys.executable, *arguments], cwd=self.folder, env=self.env | {"BROKER": broker},
            capture_output=True, text=True, timeout=300,
        )  # fmt: skip

    def execute(self, broker, *lines):
        done = self.call(broker, "-c", "\n".join(["from shop import *", *lines]))
        assert done.returncode == 0, done.stderr
        return done.stdout

    def celery(self, broker, *arguments):
        command = [sys.executable, "-m", "celery", "-A", "shop", *arguments]
        env = self.env | {"BROKER": broker}
        self.processes.append(subprocess.Popen(command, cwd=self.folder, env=env))
        return self.processes[-1]

    def worker(self, broker):
        return self.celery(broker, "worker", "-Psolo", "-Qcelery,mail", "--without-mingle")

    def move(self, old, new, *options):
        """Return the exit code, and the number of tasks by outcome or else the error."""
        command = "-m", "dss.cli.main", "move-tasks", "--json", "-A", "shop", "--to", new
        done, counts = self.call(old, *command, *options), Counter()
        self.warnings = done.stderr
        for row in json.loads(done.stdout or "[]"):
            counts[row["outcome"].split()[0].strip(",:")] += row["tasks"]
        return done.returncode, dict(counts) if done.stdout else done.stderr

    def runs(self, name=None):
        found = map(json.loads, (self.folder / "runs").read_text().split("\n")[:-1])
        return [one for one in found if name in (None, one[0])]

    def wait_for(self, name, count=1):
        wait_until(f"{name} has run", lambda: len(self.runs(name)) >= count, 180)


@pytest.fixture
def site(cluster, tmp_path):
    with redis_server(tmp_path) as port:
        made = Site(tmp_path, cluster, port)
        yield made
        for process in made.processes:
            process.kill()
            process.wait()


def stop(process):
    process.terminate()
    process.wait(120)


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
    worker.kill()  # Its ETA tasks stay in Redis's hash of unacknowledged messages.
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
    site.env["PREFIX"] = "shop:"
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


def test_a_move_that_dies_before_removing_a_task__does_not_duplicate_it(site):
    site.execute(
        site.redis,
        "import redis, dss.celery.transfer",
        "note.delay('once')",
        "redis.Redis.lrem = lambda *_: os._exit(0)",
        f"list(dss.celery.transfer.move(app, {site.dss!r}, None))",
    )
    assert site.move(site.redis, site.dss) == (0, {"moved": 1})
    assert site.move(site.dss, site.redis) == (0, {"moved": 1})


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
    site.env["PREFIX"] = "shop:"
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
    worker.kill()
    assert site.move(site.redis, site.dss) == (0, {"moved": 1})
    assert "No worker" not in site.warnings


def test_a_consumer_that_appears_during_a_move__stops_the_move(site):
    site.execute(
        site.redis,
        "import pytest",
        "from dss.celery import transfer",
        "note.delay(1), note.delay(2)",
        "forward = transfer._forward",
        "transfer._forward = lambda *args: app.backend.client.rpop('celery') and forward(*args)",
        f"with pytest.raises(transfer.Conflict): list(transfer.move(app, {site.dss!r}, None))",
        "assert app.backend.client.llen('celery') == 1",
    )
