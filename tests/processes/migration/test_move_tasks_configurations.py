"""`dss move-tasks` with generated Celery configurations, in both directions.

The rule: after a successful move, the new broker's workers run each task once, the old broker holds
none, and another application's data is unchanged.
"""

import json
import random
from collections import Counter
from contextlib import ExitStack

import pytest
from cutover_site import kill, open_site, stop

from helpers.processes.backing_stores import sentinel
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

TOPIC = """
events = Exchange("events", type="topic")
app.conf.task_queues = [Queue("celery"), Queue("mail", events, routing_key="mail.#")]
"""
DJANGO = """
SECRET_KEY = "test"
INSTALLED_APPS = ["django_celery_results"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "results"}}
"""
CHOICES = {
    "backend": ["broker", "django-db", "rpc://", None],
    "topic": [True, False],
    "default_priority": [True, False, False],
    "lists": [{}, {"sep": ":", "priority_steps": list(range(10))}, {"priority_steps": [0, 5]}],
    "prefix": ["", "shop:", "s[h]*p"],
    "sentinel": [True, False],
    "held_key": ["unacked", "held"],
}


def configurations(count):
    """Return random configurations in which each choice occurs."""
    rng, columns = random.Random(1), {}
    for name, values in CHOICES.items():
        columns[name] = [values[number % len(values)] for number in range(count)]
        rng.shuffle(columns[name])
    return [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]


@pytest.fixture
def site(cluster, tmp_path):
    with open_site(tmp_path, cluster) as made:
        yield made


def configure(site, choices, stack):
    site.options["global_keyprefix"] = choices["prefix"]
    site.redis_options = {**choices["lists"], "unacked_key": choices["held_key"]}
    backend = choices["backend"]
    if backend == "broker":
        site.settings += (
            f"app.conf.result_backend = broker if 'dss' in broker else {site.redis!r}\n"
        )
    else:
        site.settings += f"app.conf.result_backend = {backend!r}\n"
    if backend == "django-db":
        (site.folder / "settings.py").write_text(DJANGO)
        site.env["DJANGO_SETTINGS_MODULE"] = "settings"
        assert site.call("", "-m", "django", "migrate").returncode == 0
    if choices["topic"]:
        site.settings += TOPIC
    if choices["default_priority"]:
        site.settings += "app.conf.task_default_priority = 6 if 'dss' in broker else 3\n"
    if choices["sentinel"]:
        port = stack.enter_context(sentinel(site.folder, site.port))
        site.redis = f"sentinel://127.0.0.1:{port}/0"
        site.redis_options["master_name"] = "main"


def send(site, broker, *lines):
    """Run `lines`, in which `mail` holds the options that route a task to that queue."""
    site.execute(
        broker,
        "app.loader.import_default_modules()",
        "mail = {'queue': 'mail', 'routing_key': 'mail.a.b' if app.conf.task_queues else None}",
        *lines,
    )


def dump(server, prefix):
    return {key: server.dump(key) for key in server.scan_iter(f"{prefix}*")}


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("choices", configurations(8), ids=json.dumps)
def test_any_configuration__runs_each_task_once_and_spares_its_neighbour(site, choices):
    site.options["global_keyprefix"] = "other:"
    site.execute(site.redis, "note.delay('other'), note.apply_async(['other'], priority=9)")
    neighbour = dump(site.server, "other:")
    with ExitStack() as stack:
        configure(site, choices, stack)
        held = choices["prefix"] + choices["held_key"]
        worker = site.worker(site.redis)
        send(
            site, site.redis, "note.apply_async(['later'], countdown=900, task_id='later', **mail)"
        )
        wait_until("the worker holds the task", lambda: site.server.hlen(held) == 1, 180)
        kill(worker)
        back = "--to-options", json.dumps(site.redis_options)
        for old, new, options in [(site.redis, site.dss, ()), (site.dss, site.redis, back)]:
            (site.folder / "runs").write_text("")
            send(
                site, old,
                "for number in range(10): note.apply_async([number], priority=number)",
                "note.delay('plain'), note.apply_async(['mail'], compression='zlib', **mail)",
                "note.apply_async(['undeclared'], queue='extra')",
            )  # fmt: skip
            code, counts = site.move(old, new, *options)
            counts.pop("skipped", None)
            assert (code, counts) == (0, {"moved": 14}), site.rows
            worker = site.worker(new, "-Qcelery,mail,extra")
            names = [*range(10), "plain", "mail", "undeclared"]
            for name in names:
                site.wait_for(name)
            if new == site.redis:
                wait_until("the worker holds the ETA task", lambda: site.server.hlen(held) == 1, 60)
                assert b'"later"' in site.server.hvals(held)[0]
            stop(worker)
            assert Counter(site.names()) == Counter(names)
            first, last = (0, 9) if new == site.dss else (9, 1)
            assert site.names().index(first) < site.names().index(last)
    assert dump(site.server, "other:") == neighbour


@pytest.mark.parametrize(
    ("options", "advice"),
    [({"sep": ":"}, "another `sep`"), ({"global_keyprefix": "shop:"}, "global_keyprefix 'shop:'")],
)
def test_a_redis_with_other_options__is_refused_until_they_are_given(site, options, advice):
    site.redis_options = options
    site.execute(site.redis, "note.delay('first')")
    site.execute(site.dss, "note.apply_async(['moved'], priority=3)")
    before = dump(site.server, "")
    code, error = site.move(site.dss, site.redis)
    assert (code, advice in error, dump(site.server, "")) == (2, True, before)
    assert site.move(site.dss, site.redis, "--to-options", json.dumps(options)) == (0, {"moved": 1})
    site.worker(site.redis)
    site.wait_for("moved")


def test_the_priority_steps_of_running_workers__are_adopted(site):
    site.redis_options = {"priority_steps": [0, 5]}
    site.worker(site.redis)
    site.execute(site.redis, "note.delay('ready')")
    site.execute(site.dss, "note.apply_async(['moved'], priority=3)")
    site.wait_for("ready")
    fault = "workers._REPLY_S = 10"
    assert site.move(site.dss, site.redis, fault=fault) == (0, {"moved": 1})
    site.wait_for("moved")


def test_a_namespace_without_rediss_prefix__is_refused_until_the_option_is_given(site):
    site.redis_options = {"global_keyprefix": "shop:"}
    site.execute(site.redis, "note.delay('moved')")
    site.execute(site.dss, "note.delay('first')")
    assert site.move(site.redis, site.dss)[0] == 2
    options = "--to-options", '{"global_keyprefix": ""}'
    assert site.move(site.redis, site.dss, *options) == (0, {"moved": 1})
    assert site.queue().stats()["ready"] == 2


def test_tasks_without_a_priority__return_to_the_main_list_in_order(site):
    site.execute(site.redis, "note.delay('oldest')")
    assert site.move(site.redis, site.dss) == (0, {"moved": 1})
    site.execute(site.dss, "note.delay('old')")
    assert site.move(site.dss, site.redis) == (0, {"moved": 2})
    assert site.server.llen("celery") == 2
    site.execute(site.redis, "note.delay('new')")
    site.worker(site.redis)
    site.wait_for("new")
    assert site.names() == ["oldest", "old", "new"]


def test_a_queue_whose_name_ends_like_a_priority__keeps_its_name(site):
    site.redis_options = {"sep": "-"}
    site.execute(site.redis, "for p in (0, 3): note.apply_async([p], queue='shard-6', priority=p)")
    assert site.move(site.redis, site.dss) == (0, {"moved": 2})
    assert site.queue("shard-6").stats()["ready"] == 2


def test_bad_input__gets_advice_without_its_secrets(site):
    site.execute(site.dss, "note.delay('kept')")
    sentinel_url = site.redis.replace("redis://", "sentinel://:hunter2@")
    for url, options, advice in [
        (sentinel_url, "{}", "master_name"),
        (site.redis, '{"sentinel_kwargs": {"password": "hunter2"', "JSON object"),
        (site.redis, '{"sep": 1}', "must be a string"),
        (site.redis, '{"priority_steps": ["hunter2"]}', "must be a list"),
        (f"{site.redis}x", "{}", "Check the settings"),
    ]:
        code, error = site.move(site.dss, url, "--to-options", options)
        assert (code != 0, advice in error, "hunter2" in error) == (True, True, False), error
    site.settings = "raise KeyError('redis://:hunter2@host')"
    code, error = site.move(site.dss, site.redis)
    assert (code, "cannot load" in error, "hunter2" in error) == (2, True, False)
    assert site.queue().stats()["ready"] == 1
