"""The blocking applications of `benchmarks.apps`. Each runs the same code on DSS and on Redis."""

import itertools
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from time import perf_counter, sleep
from typing import Any, NamedTuple

import redis

from benchmarks.measure import Round, Workload, measured_elsewhere, summary
from benchmarks.processes import ChildProcess, children
from dss.client import sync
from tools.cluster.local import clean_environment

VALUE = "x" * 400
KEYS = [f"bench-{number}" for number in range(256)]
MANY = 20
THREADS = 8
PROCESSES = 2
TASKS_PER_S = 1_500
"""How many tasks a worker is given for each second that a measurement should take."""
TASKS_TIMEOUT_S = 300.0
_NAMES = {"dss": "DSS", "near": "DSS, near cache", "redis": "Redis"}


class Servers(NamedTuple):
    """The addresses of both systems, and a folder for temporary files."""

    dss: list[str]
    redis: str
    folder: Path


class AppWorkload:
    """One application's operation on one system."""

    def __init__(self, system: str, key: str, title: str, in_flight: int) -> None:
        self.results = Workload(
            f"{system}-{key}-{in_flight}", f"{_NAMES[system]}: {title}", "", in_flight,
            measured_elsewhere,
        )  # fmt: skip

    def prepare(self, seconds: float) -> None:
        """Do the untimed work before a measurement."""

    def run(self, seconds: float) -> tuple[int, Round]:
        """Measure for about `seconds`. Return the number of operations, and the result."""
        raise NotImplementedError

    def pids(self) -> Sequence[int]:
        """Return the application's processes other than this one."""
        return ()


class Calls(AppWorkload):
    """A closed loop in which each thread calls `call(n)` with n = 0, 1, 2 and so on."""

    def __init__(
        self, system: str, key: str, title: str, threads: int, call: Callable[[int], object]
    ) -> None:
        super().__init__(system, key, title, threads)
        self._call = call
        # Like a web server's, these threads outlive a round and keep their connections.
        self._threads = ThreadPoolExecutor(threads)

    def run(self, seconds: float) -> tuple[int, Round]:
        started = perf_counter()
        ends = [started + seconds] * self.results.in_flight
        latencies = list(itertools.chain(*self._threads.map(self._call_until, ends)))
        return len(latencies), summary(len(latencies), latencies, perf_counter() - started)

    def _call_until(self, end: float) -> list[float]:
        latencies: list[float] = []
        after = perf_counter()
        while after < end:
            before = after
            self._call(len(latencies))
            after = perf_counter()
            latencies.append(after - before)
        return latencies


class _WarmReads(Calls):
    """Reads of a near cache, which is filled first because it empties itself while unused."""

    def prepare(self, seconds: float) -> None:
        for number in range(len(KEYS)):
            self._call(number)


def _django(servers: Servers, stack: ExitStack) -> list[AppWorkload]:
    from django.conf import settings
    from django.core.cache import caches
    from django.utils.connection import ConnectionProxy

    dss = {"BACKEND": "dss.django.DssCache", "LOCATION": servers.dss}
    backends = {
        "dss": dss,
        "near": {**dss, "OPTIONS": {"near": "16 MB"}, "KEY_PREFIX": "near"},
        "redis": {
            "BACKEND": "django.core.cache.backends.redis.RedisCache",
            "LOCATION": servers.redis,
        },
    }
    settings.configure(SECRET_KEY="bench" * 10, CACHES=backends)

    def get(cache: Any, n: int) -> None:
        if cache.get(KEYS[n % len(KEYS)]) != VALUE:
            raise RuntimeError("read a value that was not written")

    def get_many(cache: Any, n: int) -> None:
        start = n % (len(KEYS) - MANY)
        if len(cache.get_many(KEYS[start : start + MANY])) != MANY:
            raise RuntimeError("a key that was written is missing")

    def set_one(cache: Any, n: int) -> None:
        cache.set(f"written-{n % len(KEYS)}", VALUE, 3_600)

    def set_and_get(cache: Any, n: int) -> None:
        key = f"rewritten-{n % len(KEYS)}"
        cache.set(key, VALUE, 3_600)
        if cache.get(key) != VALUE:
            raise RuntimeError("read a value that was not written")

    operations = [
        ("get", "cache.get", 1, get),
        ("get", "cache.get", THREADS, get),
        ("get-many", f"cache.get_many of {MANY}", 1, get_many),
        ("set", "cache.set", 1, set_one),
        ("set-get", "cache.set, then cache.get", 1, set_and_get),
    ]
    # A proxy is what `from django.core.cache import cache` gives an application.
    proxies = {system: ConnectionProxy(caches, system) for system in backends}
    for proxy in proxies.values():
        proxy.set_many(dict.fromkeys(KEYS, VALUE), 3_600)
        proxy.get_many(KEYS)
    return [
        _WarmReads("near", "get", "cache.get", 1, partial(get, proxies["near"])),
        *(
            Calls(system, key, title, threads, partial(call, proxies[system]))
            for key, title, threads, call in operations
            for system in ("redis", "dss")
        ),
    ]


def _locks(servers: Servers, stack: ExitStack) -> list[AppWorkload]:
    client = stack.enter_context(sync.connect(servers.dss))
    peer = stack.enter_context(redis.from_url(servers.redis))

    def cycle(lock: Callable[[str], AbstractContextManager[Any]], n: int) -> None:
        with lock(f"bench/{n}"):
            pass

    locks = {"dss": partial(client.lock, ttl=10), "redis": partial(peer.lock, timeout=10)}
    return [Calls(name, "lock", "lock", 1, partial(cycle, lock)) for name, lock in locks.items()]


def _cache_writes(servers: Servers, stack: ExitStack) -> list[AppWorkload]:
    cache = stack.enter_context(sync.connect(servers.dss)).cache
    peer = stack.enter_context(redis.from_url(servers.redis))

    def write(set_value: Callable[[str, str], object], n: int) -> None:
        set_value(KEYS[n % len(KEYS)], VALUE)

    setters = {"dss": partial(cache.set, ttl=3_600), "redis": partial(peer.set, ex=3_600)}
    return [
        Calls(system, "write", "cache write", 1, partial(write, set_value))
        for system, set_value in setters.items()
    ]


def _messages(servers: Servers, stack: ExitStack) -> list[AppWorkload]:
    queue = stack.enter_context(sync.connect(servers.dss)).queue("cycled")
    queue.create()
    peer: Any = stack.enter_context(redis.from_url(servers.redis))
    peer.xgroup_create(queue.name, "group", mkstream=True)

    def on_dss(n: int) -> None:
        queue.send(VALUE)
        [message] = queue.receive()
        queue.ack(message)

    def on_redis(n: int) -> None:
        peer.xadd(queue.name, {"body": VALUE})
        [(_, [(entry_id, _)])] = peer.xreadgroup("group", "consumer", {queue.name: ">"}, count=1)
        peer.xack(queue.name, "group", entry_id)

    cycles = {"dss": on_dss, "redis": on_redis}
    return [
        Calls(system, "message", "send, receive and ack", 1, cycle)
        for system, cycle in cycles.items()
    ]


class _DramatiqTasks(AppWorkload):
    """A Dramatiq worker with its default number of threads, which drains a backlog of tasks.

    The latency is the time between two completed tasks.
    """

    def __init__(self, system: str, broker: Any, stack: ExitStack) -> None:
        import dramatiq

        super().__init__(system, "dramatiq", "Dramatiq tasks", THREADS)
        self._broker = broker
        self._actor = dramatiq.actor(self._task, broker=broker, actor_name="task", queue_name="run")
        self._count = 0
        self._done_at: list[float] = []
        self._all_done = threading.Event()
        self._worker = dramatiq.Worker(
            broker, queues={"run"}, worker_timeout=100, worker_threads=THREADS
        )
        self._worker.start()
        stack.callback(self._worker.stop)

    def _task(self, value: str) -> None:
        self._done_at.append(perf_counter())
        if len(self._done_at) >= self._count:
            self._all_done.set()

    def prepare(self, seconds: float) -> None:
        self._worker.pause()
        self._count, self._done_at = max(2, round(TASKS_PER_S * seconds)), []
        self._all_done.clear()
        with ThreadPoolExecutor(THREADS) as threads:
            list(threads.map(self._actor.send, [VALUE] * self._count))

    def run(self, seconds: float) -> tuple[int, Round]:
        self._worker.resume()
        if not self._all_done.wait(TASKS_TIMEOUT_S):
            raise RuntimeError(f"{self.results.title}: the worker did not finish")
        return self._count, task_summary(self._done_at)


def task_summary(done_at: Sequence[float]) -> Round:
    """Summarize the times at which a worker completed its tasks, from the first to the last."""
    times = sorted(done_at)
    gaps = [later - earlier for earlier, later in itertools.pairwise(times)]
    return summary(len(gaps), gaps, times[-1] - times[0])


def _dramatiq(servers: Servers, stack: ExitStack) -> list[AppWorkload]:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    from dss.dramatiq import DssBroker

    client = stack.enter_context(sync.connect(servers.dss))
    brokers = {"dss": DssBroker(client), "redis": RedisBroker(url=servers.redis)}

    def send(actor: Any, n: int) -> None:
        actor.send(VALUE)

    workloads: list[AppWorkload] = []
    for system, broker in brokers.items():
        stack.callback(broker.close)
        actor = dramatiq.actor(print, broker=broker, actor_name="unread", queue_name="unread")
        workloads.append(Calls(system, "send", "Dramatiq send", 1, partial(send, actor)))
    return workloads + [_DramatiqTasks(system, broker, stack) for system, broker in brokers.items()]


class _CeleryTasks(AppWorkload):
    """A prefork Celery worker with default settings, which drains a backlog of tasks.

    The latency is the time between two completed tasks.
    """

    def __init__(self, system: str, url: str, folder: Path, stack: ExitStack) -> None:
        from celery import Celery

        from benchmarks.celery_app import LOG_VARIABLE, TASK

        super().__init__(system, "celery", "Celery tasks", PROCESSES)
        self._app = stack.enter_context(Celery(broker=url, set_as_current=False))
        self._send = partial(self._app.send_task, TASK)
        self._log = folder / f"celery-{system}.tasks"
        self._count = 0
        command = [sys.executable, "-m", "celery", "-A", "benchmarks.celery_app", "worker"]
        env = {**clean_environment(), "CELERY_BROKER_URL": url, LOG_VARIABLE: str(self._log)}
        self._worker = ChildProcess(
            [*command, f"--concurrency={PROCESSES}", f"--hostname={system}"],
            folder / f"celery-{system}.log", cwd=Path(__file__).parent.parent, env=env,
        )  # fmt: skip
        stack.callback(self._worker.stop)
        self._wait_for(partial(self._app.control.ping, limit=1))

    def _wait_for(self, condition: Callable[[], object]) -> None:
        end = perf_counter() + TASKS_TIMEOUT_S
        while not condition():
            self._worker.check()
            if perf_counter() > end:
                raise RuntimeError(f"{self.results.title}: the worker does not respond")
            sleep(0.1)

    def prepare(self, seconds: float) -> None:
        self._app.control.cancel_consumer("celery", reply=True, limit=1, timeout=TASKS_TIMEOUT_S)
        self._count = max(2, round(TASKS_PER_S * seconds))
        self._log.write_text("")
        with ThreadPoolExecutor(THREADS) as threads:
            list(threads.map(self._send, [[VALUE]] * self._count))

    def run(self, seconds: float) -> tuple[int, Round]:
        self._app.control.add_consumer("celery")
        self._wait_for(lambda: self._log.read_text().count("\n") >= self._count)
        return self._count, task_summary([float(at) for at in self._log.read_text().split()])

    def pids(self) -> Sequence[int]:
        return [self._worker.pid, *children(self._worker.pid)]


def _celery(servers: Servers, stack: ExitStack) -> list[AppWorkload]:
    urls = {"dss": servers.dss[0].replace("http://", "dss://"), "redis": servers.redis}
    return [_CeleryTasks(system, url, servers.folder, stack) for system, url in urls.items()]


class Application(NamedTuple):
    """An application: the roles of the DSS nodes that it needs, and a factory of its workloads."""

    roles: tuple[str, ...]
    workloads: Callable[[Servers, ExitStack], list[AppWorkload]]


APPLICATIONS = {
    "django": Application(("cache",), _django),
    "lock": Application(("lock",), _locks),
    "write": Application(("cache",), _cache_writes),
    "message": Application(("lock", "queue"), _messages),
    "dramatiq": Application(("lock", "queue"), _dramatiq),
    "celery": Application(("lock", "queue", "cache"), _celery),
}
