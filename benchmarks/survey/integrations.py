"""The integrations, beside the same library on Redis, or else the plain `Worker`."""

from collections.abc import Callable
from contextlib import closing
from importlib import import_module
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

from benchmarks.survey import tasks
from benchmarks.survey.rows import TTL_S, VALUE, WAIT_S, Job, Trial, job, rows_of
from benchmarks.survey.testbed import Testbed
from dss.client import sync

SECRET = "survey" * 10

Call = Callable[[Any, Trial], Any]


def _pair(
    make: Callable[[Testbed, str], Any], call: Call, prepare: Call | None = None
) -> tuple[Job, Job]:
    """Return the jobs that make the same call on DSS and on Redis. `make` builds either backend."""

    def on(system: str) -> Job:
        async def run(t: Trial) -> int:
            return call(t.bed.once(make, system), t)

        async def before(t: Trial) -> Any:
            return prepare(t.bed.once(make, system), t)

        return Job("the same on Redis", run, before if prepare else None)

    return on("dss"), on("redis")


# --- Django and Flask-Caching ---


def _django(bed: Testbed) -> Any:
    import django
    from django.conf import settings

    dss = {"BACKEND": "dss.django.DssCache", "LOCATION": bed.endpoints, "KEY_PREFIX": "survey"}
    redis = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": bed.redis_url}
    backend = {"BACKEND": "dss.django_tasks.DssBackend", "OPTIONS": {"endpoints": bed.endpoints}}
    settings.configure(
        SECRET_KEY=SECRET,
        CACHES={"default": dss, "redis": redis},
        TASKS={"default": backend},
        DJANGO_REDIS_SCAN_ITERSIZE=1_000,
    )
    django.setup()


def _django_cache(bed: Testbed, system: str) -> Any:
    from django.core.cache import caches

    bed.once(_django)
    return caches["default" if system == "dss" else system]


def _flask_cache(bed: Testbed, system: str) -> Any:
    from flask import Flask
    from flask_caching import Cache

    app = Flask(system)
    app.secret_key = SECRET
    dss = {"CACHE_TYPE": "dss.flask.DssCache", "CACHE_OPTIONS": {"endpoints": bed.endpoints}}
    redis = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": bed.redis_url}
    cache = Cache(app, config=dss if system == "dss" else redis)
    return app.extensions["cache"][cache]


def _get(cache: Any, t: Trial) -> int:
    return [cache.get(key) for key in t.keys].count(VALUE)


def _set(cache: Any, t: Trial) -> int:
    return sum(cache.set(key, VALUE, TTL_S) is not False for key in t.keys)


def _set_many(cache: Any, t: Trial) -> int:
    cache.set_many(dict.fromkeys(t.keys, VALUE), TTL_S)
    return t.size  # A failed write raises.


def _fill_once(cache: Any, t: Trial) -> bool:
    return t.prepared or bool(_set_many(cache, t))


def _large_value(cache: Any, t: Trial) -> int:
    cache.set(t.name, "x" * t.size, TTL_S)
    return len(cache.get(t.name))


def _django_get_many(cache: Any, t: Trial) -> int:
    return len(cache.get_many(t.keys))


def _django_delete_many(cache: Any, t: Trial) -> int:
    deleted = cache.delete_many(t.keys)
    return t.size if deleted is None else deleted  # Django's API has no count. A failure raises.


def _django_keys(cache: Any, t: Trial) -> int:
    return len(list(cache.iter_keys(f"{t.prefix}*")))


def _django_delete_pattern(cache: Any, t: Trial) -> int:
    return cache.delete_pattern(f"{t.prefix}*")


def _flask_get_many(cache: Any, t: Trial) -> int:
    return cache.get_many(*t.keys).count(VALUE)


def _flask_delete_many(cache: Any, t: Trial) -> int:
    return len(cache.delete_many(*t.keys))


def _django_incr(cache: Any, t: Trial) -> int:
    return len({cache.incr(t.name) for _ in t.keys})


def _django_load(cache: Any, t: Trial) -> int:
    return [cache.get_or_set(key, VALUE) for key in t.keys].count(VALUE)


def _django_lock(cache: Any, t: Trial) -> int:
    count = 0
    for key in t.keys:
        with cache.lock(key, timeout=10):
            count += 1
    return count


def _session_store(bed: Testbed, system: str) -> Callable[..., Any]:
    cache = bed.once(_django_cache, system)
    engine = import_module(
        "dss.django" if system == "dss" else "django.contrib.sessions.backends.cache"
    )

    def new_session(key: str | None = None) -> Any:
        session = engine.SessionStore(key)
        session._cache = cache  # noqa: SLF001 - SESSION_CACHE_ALIAS can name only one cache
        return session

    return new_session


def _session(new_session: Any, t: Trial) -> int:
    """Create a session, change it in a second request, and read it in a third."""
    first = new_session()
    first.create()
    second = new_session(first.session_key)
    second["cart"] = "x" * t.size
    second.save()
    return len(new_session(first.session_key)["cart"])


def noop(value: str) -> None:
    """A task that no worker runs."""


def django_noop(value: str) -> None:
    """The same for Django."""


def _django_task(bed: Testbed) -> Any:
    from django.tasks import task

    bed.once(_django)
    # Django requires a task to be the attribute of its module that has the function's name.
    globals()["django_noop"] = task(django_noop)
    return django_noop


async def _enqueue(t: Trial) -> list[str]:
    task = t.bed.once(_django_task)
    return [task.enqueue(VALUE).id for _ in t.keys]


@job()
async def enqueue(t: Trial) -> int:
    return len(set(await _enqueue(t)))


@job(prepare=_enqueue)
async def get_result(t: Trial) -> int:
    task = t.bed.once(_django_task)
    return sum(task.get_result(task_id).status == "READY" for task_id in t.prepared)


# --- Celery and Dramatiq ---


def _celery(bed: Testbed, system: str) -> Any:
    from benchmarks.survey import celery_app

    url = bed.dss_url if system == "dss" else bed.redis_url
    command = ["celery", "-A", celery_app.__name__, "worker", "--concurrency=2", "--without-mingle"]
    bed.start(f"celery-{system}", command, CELERY_BROKER_URL=url, CELERY_RESULT_BACKEND=url)
    return bed.stack.enter_context(celery_app.new_app(url)).tasks["length"]


def _celery_send(task: Any, t: Trial) -> int:
    return len({task.apply_async([VALUE], queue="unread", ignore_result=True).id for _ in t.keys})


def _celery_call(task: Any, t: Trial) -> int:
    return sum(result.get(WAIT_S) for result in [task.delay("x") for _ in t.keys])


def _celery_group(task: Any, t: Trial) -> int:
    from celery import group

    return sum(group(task.s("x") for _ in t.keys)().get(WAIT_S))


def _celery_chord(task: Any, t: Trial) -> int:
    from celery import chord

    return chord([task.s("x") for _ in t.keys], app=task.app)(task.s()).get(WAIT_S)


def _celery_large(task: Any, t: Trial) -> int:
    return task.delay("x" * t.size).get(WAIT_S)


def _celery_state(task: Any, t: Trial) -> int:
    return sum(task.AsyncResult(key).state == "PENDING" for key in t.keys)


def _dramatiq(bed: Testbed, system: str) -> Any:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    from dss.dramatiq import DssBroker, DssResultBackend

    if system == "dss":
        broker, backend = DssBroker(bed.blocking.dss), DssResultBackend(bed.blocking.dss)
    else:
        broker, backend = RedisBroker(url=bed.redis_url), RedisBackend(url=bed.redis_url)
    bed.stack.enter_context(closing(broker))
    broker.add_middleware(Results(backend=backend))
    broker.declare_queue("unread")
    actor = dramatiq.actor(
        lambda value: len(value), broker=broker, actor_name="length", queue_name="actors",
        store_results=True,
    )  # fmt: skip
    worker = dramatiq.Worker(broker, queues={"actors"}, worker_timeout=100)
    worker.start()
    bed.stack.callback(worker.stop)
    return actor


def _dramatiq_send(actor: Any, t: Trial) -> int:
    messages = [actor.message(VALUE).copy(queue_name="unread") for _ in t.keys]
    return len({actor.broker.enqueue(message).message_id for message in messages})


def _dramatiq_call(actor: Any, t: Trial) -> int:
    [backend] = [part.backend for part in actor.broker.middleware if hasattr(part, "backend")]
    messages = [actor.send("x") for _ in t.keys]
    return sum(message.get_result(backend=backend, block=True) for message in messages)


# --- limits and SQLAlchemy ---


def _limits(bed: Testbed, system: str) -> Any:
    from limits.storage import storage_from_string

    import dss.limits  # noqa: F401 (registers the dss:// scheme)

    return storage_from_string(bed.dss_url if system == "dss" else bed.redis_url)


def _hits(strategy: str) -> tuple[Job, Job]:
    def hit(storage: Any, t: Trial) -> int:
        from limits import RateLimitItemPerHour, strategies

        limiter = strategies.STRATEGIES[strategy](storage)
        user = uuid4().hex
        return sum(limiter.hit(RateLimitItemPerHour(1_000), user) for _ in t.keys)

    return _pair(_limits, hit)


def _outbox(bed: Testbed) -> Any:
    from sqlalchemy import Column, MetaData, Table, Text, create_engine

    from dss.sqlalchemy import Outbox, outbox_table

    metadata = MetaData()
    engine = create_engine(f"sqlite:///{bed.folder}/outbox.db")
    bed.stack.callback(engine.dispose)
    # Another worker, so that the other rows' lookups do not search this outbox.
    worker = sync.Worker(bed.blocking.dss, queue="outbox")
    outbox = Outbox(worker, engine, outbox_table(metadata))
    table = Table("plain", metadata, Column("body", Text))
    metadata.create_all(engine)
    return SimpleNamespace(outbox=outbox, task=worker.task("noop")(noop), table=table)


@job()
async def outbox_send(t: Trial) -> int:
    made = t.bed.once(_outbox)
    with made.outbox.engine.begin() as connection:
        return len({made.outbox.send(connection, made.task, VALUE) for _ in t.keys})


@job("SQLAlchemy inserts")
async def insert(t: Trial) -> int:
    made = t.bed.once(_outbox)
    with made.outbox.engine.begin() as connection:
        return sum(
            connection.execute(made.table.insert(), {"body": VALUE}).rowcount for _ in t.keys
        )


ROWS = [
    *rows_of(
        "django",
        ("cache get", 1, *_pair(_django_cache, _get, _fill_once)),
        ("cache set", 1, *_pair(_django_cache, _set)),
        ("cache get_many", 10, *_pair(_django_cache, _django_get_many, _fill_once)),
        ("cache set_many", 10, *_pair(_django_cache, _set_many)),
        ("cache delete_many", 10, *_pair(_django_cache, _django_delete_many, _set_many)),
        ("cache value, bytes", 30_000, *_pair(_django_cache, _large_value)),
        (
            "cache incr",
            1,
            *_pair(_django_cache, _django_incr, lambda cache, t: cache.set(t.name, 0)),
        ),
        ("cache get_or_set, miss", 1, *_pair(_django_cache, _django_load, _django_delete_many)),
        ("cache keys", 10, *_pair(_django_cache, _django_keys, _fill_once)),
        ("cache delete_pattern", 10, *_pair(_django_cache, _django_delete_pattern, _set_many)),
        ("lock", 1, *_pair(_django_cache, _django_lock)),
        ("session, bytes", 1_000, *_pair(_session_store, _session)),
        ("task enqueue", 1, enqueue, tasks.send),
        ("task get_result", 1, get_result, tasks.status),
    ),
    *rows_of(
        "flask",
        ("cache get", 1, *_pair(_flask_cache, _get, _fill_once)),
        ("cache set", 1, *_pair(_flask_cache, _set)),
        ("cache get_many", 10, *_pair(_flask_cache, _flask_get_many, _fill_once)),
        ("cache set_many", 10, *_pair(_flask_cache, _set_many)),
        ("cache delete_many", 10, *_pair(_flask_cache, _flask_delete_many, _set_many)),
        ("cache value, bytes", 30_000, *_pair(_flask_cache, _large_value)),
    ),
    *rows_of(
        "limits",
        ("fixed window", 1, *_hits("fixed-window")),
        ("moving window", 1, *_hits("moving-window")),
        ("sliding window", 1, *_hits("sliding-window-counter")),
    ),
    *rows_of("sqlalchemy", ("outbox send", 1, outbox_send, insert)),
    *rows_of(
        "celery",
        ("task send", 1, *_pair(_celery, _celery_send)),
        ("task send, result", 1, *_pair(_celery, _celery_call)),
        ("task group", 1, *_pair(_celery, _celery_group)),
        ("task chord", 1, *_pair(_celery, _celery_chord)),
        ("task state", 1, *_pair(_celery, _celery_state)),
        ("large message, bytes", 30_000, *_pair(_celery, _celery_large)),
    ),
    *rows_of(
        "dramatiq",
        ("task send", 1, *_pair(_dramatiq, _dramatiq_send)),
        ("task send, result", 1, *_pair(_dramatiq, _dramatiq_call)),
    ),
]
