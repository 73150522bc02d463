"""An application that makes DSS fail, and searches its own error reports for secrets.

Its argument maps each failure to an endpoint and a token. It prints one JSON line per call. Every
secret contains MARK, and no function here has one in a variable, so any leak comes from a library.
"""

import asyncio
import json
import logging
import os
import re
import signal
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib import import_module

import celery
import django
import dramatiq
import sentry_sdk
from celery.exceptions import ImproperlyConfigured
from django.conf import settings
from django.core.cache import caches
from django.views.debug import ExceptionReporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.integrations.aiohttp import AioHttpIntegration

from dss.celery import Backend
from dss.client import Worker, connect, sync
from dss.dramatiq import DssBroker, DssResultBackend
from dss.limits import AsyncDssStorage, DssStorage
from dss.otel import DssInstrumentor

MARK = os.environ["MARK"]
SESSION_KEY = MARK.ljust(32, "0")
TARGETS = json.loads(sys.argv.pop())
SECRETS = {MARK}
ENGINES = "django.contrib.sessions.backends"
LOGS, ENVELOPES, SPANS = [], [], InMemorySpanExporter()


class MemoryTransport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        ENVELOPES.append(envelope.serialize().decode())


class MemoryHandler(logging.Handler):
    def emit(self, record):
        LOGS.append(f"{self.format(record)} {record.args}")


def cache_settings(failure, **options):
    options |= {"token": TARGETS[failure]["token"], "wait": 0.5}
    location = TARGETS[failure]["endpoints"]
    backend = {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": ""}
    return backend | {"LOCATION": location, "OPTIONS": options}


def task_settings(failure, **options):
    return {"BACKEND": "dss.django_tasks.DssBackend", "OPTIONS": TARGETS[failure] | options}


def set_up():
    first = next(iter(TARGETS))
    settings.configure(
        SECRET_KEY=f"{MARK}-key",
        SECRET_KEY_FALLBACKS=[f"{MARK}-fallback"],
        INSTALLED_APPS=["django.contrib.sessions"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
        SESSION_CACHE_ALIAS=first,
        CACHES={name: cache_settings(name) for name in TARGETS}
        | {f"{name} miss": cache_settings(name, on_error="miss") for name in TARGETS}
        | {"typo": cache_settings(first, tokne=MARK, PASSWORD=MARK)}
        | {"redis": cache_settings(first) | {"LOCATION": f"redis://:{MARK}@redis"}},
        TASKS={name: task_settings(name) for name in TARGETS} | {"typo": task_settings(first, x=1)},
    )
    django.setup()
    with import_module("django.db").connection.schema_editor() as editor:
        editor.create_model(import_module("django.contrib.sessions.models").Session)
    store(f"{ENGINES}.db", first).save(must_create=True)
    sentry_sdk.init(
        "http://public@127.0.0.1/1",
        transport=MemoryTransport,
        auto_enabling_integrations=False,
        integrations=[AioHttpIntegration()],
    )
    logging.getLogger().addHandler(MemoryHandler())
    logging.getLogger("dss").setLevel(logging.DEBUG)
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(SPANS))
    DssInstrumentor().instrument(tracer_provider=provider)


def client(failure):
    return sync.connect(**TARGETS[failure])


def url(failure):
    address = re.split("[/@]", TARGETS[failure]["endpoints"])[-1]
    return f"dss://:{TARGETS[failure]['token'] or MARK}@{address}"


def store(engine, failure, **data):
    made = import_module(engine).SessionStore(SESSION_KEY)
    made._cache = caches[failure]
    if data:
        made._session_cache = data
    return made


def task_backend(alias):
    return import_module("django.tasks").task_backends[alias]


def celery_app(failure):
    app = celery.Celery(broker=url(failure), backend=url(failure), set_as_current=False)
    app.conf.broker_transport_options = {"max_retries": 0}
    app.conf.result_backend_transport_options = {"retry_policy": {"max_retries": 0}}
    return app


def message():
    return dramatiq.Message("jobs", "job", (), {}, {})


async def send(failure):
    async with connect(**TARGETS[failure]) as connected, asyncio.timeout(1):
        await connected.queue("jobs").send(1)


def lock(failure):
    with client(failure) as connected, connected.session() as session:
        SECRETS.add(session.id)
        connected.lock("lock", session=session, wait=0).acquire()


def run_worker(failure):
    worker = Worker(queue="jobs", queue_settings={"jobs": {"max_length": 5}})
    worker.task("job")(print)
    worker.main(**TARGETS[failure])


REQUESTS = {
    "asyncio": lambda failure: asyncio.run(send(failure)),
    "blocking": lambda failure: client(failure).queue("jobs").send(1),
    "lock": lock,
    "get_many": lambda failure: caches[failure].get_many(["a"]),
    "delete_many": lambda failure: caches[failure].delete_many(
        [store("dss.django", failure).cache_key]
    ),
    "session load": lambda failure: store("dss.django", failure).load(),
    "session exists": lambda failure: store("dss.django", failure).exists(SESSION_KEY),
    "session flush": lambda failure: store("dss.django", failure).flush(),
    "session cycle": lambda failure: store("dss.django", failure, a=1).cycle_key(),
    "session adelete": lambda failure: asyncio.run(store("dss.django", failure).adelete()),
    "cache engine": lambda failure: store(f"{ENGINES}.cache", f"{failure} miss").save(),
    "cache engine flush": lambda failure: store(f"{ENGINES}.cache", failure).flush(),
    "cache engine async": lambda failure: asyncio.run(store(f"{ENGINES}.cache", failure).asave()),
    "cached_db engine": lambda failure: store(f"{ENGINES}.cached_db", failure).load(),
    "django tasks": lambda failure: task_backend(failure).get_result("0" * 32),
    "celery send": lambda failure: celery_app(failure).send_task("job", retry=False),
    "celery result": lambda failure: celery_app(failure).AsyncResult("id").state,
    "dramatiq send": lambda failure: DssBroker(client(failure)).enqueue(message()),
    "dramatiq result": lambda failure: DssResultBackend(client(failure)).get_result(message()),
    "limits": lambda failure: DssStorage(url(failure), cache_wait=0.5).incr("key", 1),
    "limits async": lambda failure: asyncio.run(AsyncDssStorage(url(failure)).incr("key", 1)),
}


def contend(failure, wait):
    with client(failure) as connected, connected.lock("busy") as held:
        SECRETS.add(held.session_id)
        for _ in range(200 if wait else 0):  # frequent calls open a direct connection
            with connected.lock("free"):
                pass
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, wait / 100)
        connected.lock("busy", wait=wait).acquire()


async def contend_async(failure, request):
    async with connect(**TARGETS[failure]) as connected, connected.session() as session:
        await connected.lock("shared", shared=True, session=session, owner="other").acquire()
        async with connected.lock("held") as held, asyncio.timeout(0.1):
            SECRETS.update((session.id, held.session.id))
            await asyncio.create_task(request(connected))


async def upgrade(connected):
    async with connected.lock("shared", shared=True) as held:
        await held.upgrade(wait=0)


class Unreadable:
    def __reduce__(self):
        return int, ("not a number",)


def read_unreadable(failure):
    caches[failure].set("unreadable", Unreadable())
    caches[failure].get_many(["unreadable"])


def save_tampered(failure):
    session = store("dss.django", failure)
    client(failure).cache.set(f"django:::1:{session.cache_key}", bytes(50))
    session.save()


MISTAKES = {
    "token of two lines": lambda _: sync.connect(token=f"{MARK}\n{MARK}"),
    "header of two lines": lambda _: connect(headers={"X-Key": f"{MARK}\n{MARK}"}),
    "missing CA": lambda _: sync.connect(token=MARK, ca_file="missing"),
    "unknown argument": lambda _: sync.connect(password=MARK),
    "Redis URL": lambda _: sync.connect(f"redis://:{MARK},/ @{MARK}@redis"),
    "URL without scheme": lambda _: connect(f"user:{MARK}@dss"),
    "cache option": lambda _: caches["typo"],
    "cache location": lambda _: caches["redis"].get("a"),
    "cache lock location": lambda _: caches["redis"].lock("a"),
    "task option": lambda _: task_backend("typo"),
    "celery URL": lambda _: Backend(celery.Celery(), f"dss://:{MARK}@dss"),
    "celery broker URL": lambda _: celery.Celery(broker=f"dss://:{MARK}@dss").send_task("job"),
    "limits URL": lambda _: AsyncDssStorage(f"async+dss://:{MARK}@dss"),
    "oversized": lambda failure: store("dss.django", failure, a=bytes(2**21)).save(True),
    "unpicklable": lambda failure: store("dss.django", failure, a=sys).save(True),
    "unreadable": read_unreadable,
    "tampered": save_tampered,
    "busy lock": partial(contend, wait=0),
    "interrupted lock": partial(contend, wait=10),
    "cancelled lock": lambda failure: asyncio.run(
        contend_async(failure, lambda connected: connected.lock("held").acquire())
    ),
    "upgrade": lambda failure: asyncio.run(contend_async(failure, upgrade)),
}


def chain(error):
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def drain(items):
    return "\n".join(items.pop() for _ in range(len(items)))


def reports(error):
    yield "exception", str([(each, str(each), each.args, vars(each)) for each in chain(error)])
    with suppress(ImproperlyConfigured):  # kombu's reprs parse the URL again
        captured = traceback.TracebackException.from_exception(error, capture_locals=True)
        yield "traceback", "".join(captured.format())
    # The mail's other sections show the application's settings, which DSS does not control.
    mail = ExceptionReporter(None, type(error), error, error.__traceback__, is_email=True)
    yield "mail", str([frame.get("vars") for frame in mail.get_traceback_data()["frames"]])
    assert sentry_sdk.capture_exception(error)
    yield "sentry", drain(ENVELOPES)
    yield "log", drain(LOGS)
    yield "span", "".join(span.to_json() for span in SPANS.get_finished_spans())
    SPANS.clear()


def report(failure, name, error):
    leaks = [
        f"{reporter}: {text[max(0, at - 150) : at + 30]}"
        for reporter, text in (reports(error) if error else ())
        for at in map(text.find, SECRETS)
        if at >= 0
    ]
    kind = error and type(error).__name__
    print(json.dumps({"call": f"{failure}: {name}", "error": kind, "leaks": leaks}), flush=True)


def error_of(call, failure):
    try:
        call(failure)
    except BaseException as error:
        return error
    return None


def main():
    set_up()
    pairs = [(failure, name) for failure in TARGETS if failure != "mistake" for name in REQUESTS]
    with ThreadPoolExecutor(len(pairs) + 1) as pool:  # the calls wait out their retries together
        errors = list(pool.map(lambda pair: error_of(REQUESTS[pair[1]], pair[0]), pairs))
    for pair, error in zip(pairs, errors, strict=True):
        report(*pair, error)
    for failure in TARGETS.keys() & {"refused token", "scope"}:  # a worker outlasts the others
        report(failure, "worker", error_of(run_worker, failure))
    for name, call in MISTAKES.items() if "mistake" in TARGETS else ():
        report("mistake", name, error_of(call, "mistake"))
    os._exit(0)  # closing the clients would wait for the failed nodes


if __name__ == "__main__":
    main()
