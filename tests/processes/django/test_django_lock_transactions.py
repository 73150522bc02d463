"""`cache.lock` inside transactions on PostgreSQL and SQLite."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest
from django import test
from django.core.handlers.base import BaseHandler
from django.db import Error, connections, transaction
from psycopg.conninfo import conninfo_to_dict
from redis.exceptions import LockError, LockNotOwnedError

from dss.client import Invalid
from dss.django import DssCache
from helpers.in_process.django_caches import close_clients
from helpers.processes.sql_servers import postgres_server

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Accessing the database during")]
atomic = partial(transaction.atomic, "postgres")


@pytest.fixture(scope="module")
def databases(tmp_path_factory):
    with postgres_server() as dsn, pytest.MonkeyPatch.context() as patch:
        for alias, engine, name, options in (
            ("postgres", "postgresql", "postgres", conninfo_to_dict(dsn)),
            ("sqlite", "sqlite3", tmp_path_factory.mktemp("sqlite") / "db", {}),
        ):
            own = {"ENGINE": f"django.db.backends.{engine}", "NAME": name, "OPTIONS": options}
            own["ATOMIC_REQUESTS"] = alias == "postgres"
            patch.setitem(connections.settings, alias, connections.settings["default"] | own)
            sql("CREATE TABLE stock AS SELECT 0 AS n", alias)
        sql("ALTER TABLE stock ADD UNIQUE (n) INITIALLY DEFERRED")
        yield


@pytest.fixture
def cache(cluster, databases):
    params = {"KEY_PREFIX": uuid4().hex}
    yield DssCache(cluster.endpoints(), params)
    connections.close_all()
    close_clients()


def sql(text, alias="postgres"):
    with connections[alias].cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchone()[0] if cursor.description else None


def use_lock(cache, **options):
    """Acquire and release the lock, and return True if it is still held."""
    with cache.lock("stock", blocking_timeout=30, **options) as lock:
        pass
    return lock.locked()


def test_opting_out__releases_the_lock_inside_the_transaction(cache, cluster):
    params = {"KEY_PREFIX": cache.key_prefix, "OPTIONS": {"dss_lock_until_commit": False}}
    early = DssCache(cluster.endpoints(), params)
    with atomic():
        assert not use_lock(cache, dss_until_commit=False)
        assert not use_lock(early)
        assert use_lock(early, dss_until_commit=True)


def test_atomic_requests__lose_no_update(cache):
    @BaseHandler().make_view_atomic
    def view():
        with cache.lock("stock", timeout=600):
            sql(f"UPDATE stock SET n = {sql('SELECT n FROM stock') + 1}")
        sql("SELECT pg_sleep(0.02)")

    def request(_):
        view()
        connections.close_all()

    sql("UPDATE stock SET n = 0")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(request, range(20)))
    assert sql("SELECT n FROM stock") == 20


ENDINGS = {
    "commit": lambda: None,
    "exception": lambda: sql("SELECT 1 / 0"),
    "set_rollback": lambda: transaction.set_rollback(True, "postgres"),
    "failed commit": lambda: sql("INSERT INTO stock SELECT n FROM stock"),
    "failed hook": lambda: transaction.on_commit(ENDINGS["exception"], "postgres"),
    "closed connection": lambda: connections["postgres"].close(),
    "lost connection": lambda: sql("SELECT pg_terminate_backend(pg_backend_pid())"),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_lock__outlasts_savepoints_and_is_released_however_the_transaction_ends(cache, ending):
    with suppress(Error), atomic():
        with suppress(Error), atomic():
            use_lock(cache)
            sql("SELECT 1 / 0")
        with pytest.raises(transaction.TransactionManagementError):
            transaction.commit("postgres")
        was_held = cache.lock("stock").locked()
        ENDINGS[ending]()
    assert (was_held, cache.lock("stock").locked()) == (True, False)


def test_several_databases__the_last_commit_releases_the_lock_before_its_hooks(cache):
    lock, seen = cache.lock("stock"), []
    with transaction.atomic("sqlite"):
        transaction.on_commit(lambda: seen.append(lock.locked()), "sqlite")
        with atomic():
            use_lock(cache)
        seen.append(lock.locked())
    assert seen == [True, False]


@pytest.mark.parametrize("alias", ["postgres", "sqlite"])
@pytest.mark.parametrize("ending", ["commit", "rollback", "close"])
def test_without_autocommit__only_a_started_transaction_holds_the_lock(cache, alias, ending):
    transaction.set_autocommit(False, alias)
    assert not use_lock(cache)
    sql("UPDATE stock SET n = 1", alias)
    assert use_lock(cache)
    getattr(connections[alias], ending)()
    assert not cache.lock("stock").locked()


def test_same_transaction__can_acquire_again_and_hold_the_lock_beyond_the_commit(cache):
    lock = cache.lock("stock", blocking=False)
    with atomic(), ThreadPoolExecutor(1) as pool:
        assert use_lock(cache)
        assert use_lock(cache, dss_until_commit=False)
        assert not pool.submit(lock.acquire).result()
        assert lock.acquire()
    assert lock.locked()
    lock.release()
    assert not lock.locked()


def test_transaction_outlasts_the_timeout__keeps_a_lock_that_nobody_waits_for(cache):
    with atomic():
        use_lock(cache, timeout=1)
        time.sleep(2.5)
        assert cache.lock("stock").locked()
    assert not cache.lock("stock").locked()


@pytest.mark.parametrize("alias", ["postgres", "sqlite"])
@pytest.mark.parametrize("acquires_again", [False, True])
def test_waiter_gets_the_lock_after_the_timeout__the_commit_fails(cache, alias, acquires_again):
    sql("UPDATE stock SET n = 0", alias)
    hooks = []

    def write():
        sql("UPDATE stock SET n = 1", alias)
        transaction.on_commit(lambda: hooks.append("ran"), alias)
        use_lock(cache, timeout=1)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(use_lock, cache).result()
        if acquires_again:
            use_lock(cache)

    with pytest.raises(LockNotOwnedError, match="was rolled back"):
        transaction.atomic(alias)(write)()
    with transaction.atomic(alias):
        assert sql("SELECT n FROM stock", alias) == 0
    assert (hooks, cache.lock("stock").locked()) == ([], False)


def test_lock_times_out_in_its_block_and_the_error_is_caught__the_commit_fails(cache):
    def write():
        lock = cache.lock("stock", timeout=0.2)
        with ThreadPoolExecutor(1) as pool, pytest.raises(LockNotOwnedError), lock:
            pool.submit(use_lock, cache).result()

    with pytest.raises(LockNotOwnedError, match="was rolled back"), atomic():
        write()


def test_transactions_take_locks_in_opposite_orders__one_fails_and_the_other_commits(cache):
    barrier = threading.Barrier(2, timeout=60)

    def transfer(names):
        try:
            with atomic():
                with cache.lock("unrelated" + names):
                    pass
                with cache.lock(names[0]):
                    barrier.wait()
                with cache.lock(names[1], blocking_timeout=30):
                    return "committed"
        except LockError as error:
            return str(error).split()[0]
        finally:
            connections.close_all()

    with ThreadPoolExecutor(2) as pool:
        assert sorted(pool.map(transfer, ["ab", "ba"])) == ["Deadlock", "committed"]
    assert not any(cache.lock(name).locked() for name in "ab")


def test_lock_that_the_transaction_has_not_released__is_busy_until_its_timeout(cache):
    with atomic():
        assert cache.lock("stock", timeout=3).acquire()
        assert not cache.lock("stock").acquire(blocking_timeout=0.1)
        with cache.lock("stock") as lock:
            assert lock.owned()
    assert not lock.locked()


def test_transaction_with_many_locks__holds_and_releases_them_all(cache):
    locks = [cache.lock(f"item/{number}", timeout=600) for number in range(1_200)]
    with atomic():
        for lock in locks:
            with lock:
                pass
        assert all(lock.locked() for lock in locks[::100])
    assert not any(lock.locked() for lock in locks[::100])


def test_cache_call_for_a_held_lock__is_refused_if_it_would_see_the_lock_on_redis(cache, cluster):
    params = {"KEY_PREFIX": cache.key_prefix, "OPTIONS": {"IGNORE_EXCEPTIONS": True}}
    like_redis = DssCache(cluster.endpoints(), params)
    with like_redis.lock("import"):
        for method in (like_redis.has_key, like_redis.delete, like_redis.get, like_redis.ttl):
            with pytest.raises(Invalid, match="name of a held lock"):
                method("import")
        assert cache.get("import") is None
    assert not like_redis.has_key("import")


def test_transaction_of_a_django_test_case__holds_no_lock(cache):
    case = type("Case", (test.TestCase,), {"databases": {"sqlite"}})
    atomics = case._enter_atomics()
    try:
        assert not use_lock(cache)
        with transaction.atomic("sqlite"):
            use_lock(cache)
        assert not cache.lock("stock").locked()
    finally:
        case._rollback_atomics(atomics)
