"""`cache.lock` inside transactions on PostgreSQL and SQLite."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from uuid import uuid4

import pytest
from django import test
from django.core.handlers.base import BaseHandler
from django.db import Error, connections, transaction
from psycopg.conninfo import conninfo_to_dict

from dss.django import DssCache
from helpers.in_process.django_caches import close_clients
from helpers.processes.sql_servers import postgres_server
from helpers.waiting import wait_until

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
    params = {"KEY_PREFIX": uuid4().hex, "OPTIONS": {"dss_lock_until_commit": True}}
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


def test_without_the_option__a_release_in_a_transaction_warns_once(cache, cluster, caplog):
    default = DssCache(cluster.endpoints(), {"KEY_PREFIX": cache.key_prefix})
    with default.lock("stock"), atomic():
        pass
    with atomic():
        assert not use_lock(default, dss_until_commit=False)
        assert not caplog.messages
        assert not any(use_lock(default) for _ in range(3))
    [message] = caplog.messages
    assert message.startswith(__file__)
    assert "transaction on the database 'postgres'" in message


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


def test_timeout__still_ends_the_hold_and_the_commit_only_logs_it(cache, caplog):
    with atomic():
        use_lock(cache, timeout=2)
        wait_until("the lock times out", lambda: not cache.lock("stock").locked(), 60)
    assert "timed out or was lost before its transaction ended" in caplog.text


def test_transaction_of_a_django_test_case__holds_no_lock(cache):
    case = type("Case", (test.TestCase,), {"databases": {"sqlite"}})
    atomics = case._enter_atomics()
    try:
        assert not use_lock(cache)
    finally:
        case._rollback_atomics(atomics)
