"""A send on a database server: which table it writes to, and what it does not wait for."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
import sqlalchemy as sa
from outbox_lab import create_tables, query, table
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

from dss.client import Invalid, Worker
from dss.sqlalchemy import Outbox
from helpers.processes.sql_servers import postgres_server
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow


def engine_of(url, **options):
    return sa.create_engine(url, poolclass=sa.NullPool, **options)


def sender(engine, **options):
    """Return a function that sends in a transaction of an engine, after some statements."""
    worker = Worker()
    task, outbox = worker.task("ship")(print), Outbox(worker, engine, table, **options)

    def send(*statements, through=engine):
        with Session(through) as session, session.begin():
            for statement in statements:
                session.execute(sa.text(statement))
            outbox.send(session, task)

    return send


def add_copy(url, schema):
    query(url, f'CREATE SCHEMA "{schema}"')
    table.create(engine_of(url).execution_options(schema_translate_map={None: schema}))


def count(url, schema):
    return len(query(url, f'SELECT id FROM "{schema}".dss_outbox'))


@pytest.fixture
def url(new_database):
    return new_database("postgresql+psycopg")


def test_only_a_tenant_has_the_table__sends_fail_until_the_default_schema_has_it(url):
    send, switch = sender(engine_of(url)), "SET LOCAL search_path = acme, public"
    with pytest.raises(Invalid, match="run its migrations"):
        send()
    add_copy(url, "acme")
    with pytest.raises(Invalid, match=r"'acme' has one.*pass schema="):
        send(switch)
    create_tables(url)
    send(switch)
    assert (count(url, "public"), count(url, "acme")) == (1, 0)


@pytest.mark.parametrize(
    ("path", "schema"),
    [
        ("absent,Shop,public", "shop"), ('"Big,""Shop""",public', 'Big,"Shop"'),
        ("$user,public", "postgres"),
    ],
)  # fmt: skip
def test_search_path_of_the_connections_options__selects_the_schema(url, path, schema):
    create_tables(url)
    engine = engine_of(url, connect_args={"options": f"-csearch_path={path}"})
    with engine.begin() as connection:
        connection.execute(sa.schema.CreateSchema(schema))
        table.to_metadata(sa.MetaData(), schema=schema).create(connection)
    sender(engine)("SET LOCAL search_path = public")
    assert (count(url, "public"), count(url, schema.replace('"', '""'))) == (0, 1)


@pytest.mark.parametrize("is_first", [True, False], ids=["two tables", "unknown to the engine"])
def test_connect_event_hides_the_schema__a_send_needs_the_setting(url, is_first):
    add_copy(url, "shop")
    if is_first:
        create_tables(url)
    engine = engine_of(url)

    @sa.event.listens_for(engine, "connect", insert=is_first)
    def use_schema(connection, _):
        connection.execute("SET search_path = shop")
        connection.commit()

    with pytest.raises(Invalid, match="pass schema="):
        sender(engine)()
    sender(engine, schema="shop")()
    assert count(url, "shop") == 1


@pytest.mark.parametrize(
    ("driver", "is_oracle"),
    [("postgresql+psycopg", False), ("mysql+pymysql", False), ("mysql+pymysql", True)],
)
def test_hook_leads_to_another_table_with_rows__a_send_needs_the_setting(
    new_database, driver, is_oracle
):
    """0.4.0 has used the hook's table, so the default one would strand its rows."""
    url = new_database(driver, is_oracle)
    create_tables(url)
    if driver.startswith("mysql"):
        other = new_database(driver, is_oracle)
        create_tables(other)
        schema = sa.make_url(other).database
        switch = f"USE {schema}"
    else:
        schema, switch = "shop", "SET search_path = shop"
        add_copy(url, schema)
    engine = engine_of(url)

    @sa.event.listens_for(engine, "connect")
    def use_schema(connection, _):
        connection.cursor().execute(switch)
        connection.commit()

    sender(engine, schema=schema)()
    with pytest.raises(Invalid, match=f"finds that of '{schema}'.*pass schema="):
        sender(engine)()
    assert not query(url, "SELECT id FROM dss_outbox")


def test_table_has_moved__only_one_send_fails(url):
    create_tables(url)
    send = sender(engine_of(url))
    send()
    query(url, "CREATE SCHEMA postgres; ALTER TABLE dss_outbox SET SCHEMA postgres")
    with pytest.raises(sa.exc.ProgrammingError):
        send()
    send()
    assert count(url, "postgres") == 2


def test_engine_may_reach_another_table__it_is_refused_unless_it_is_declared(url, tmp_path):
    create_tables(url)
    parsed = sa.make_url(url)
    (tmp_path / "pooler").symlink_to(parsed.query["host"])
    engine = engine_of(url)
    where = parsed.set(drivername="postgresql").render_as_string()
    doubtful = [
        engine_of(url, connect_args={"host": str(tmp_path / "pooler")}),
        engine_of(url, connect_args={"options": "-csearch_path=acme,public"}),
        engine_of(url, creator=lambda: psycopg.connect(where)),
    ]
    for other in doubtful:
        with pytest.raises(Invalid, match="other_engines"):
            sender(engine)(through=other)
        sender(engine, other_engines=[other])(through=other)
    sender(engine)(through=engine_of(parsed.set(drivername="postgresql+psycopg2", port=5432)))
    assert count(url, "public") == len(doubtful) + 1


def test_engine_has_options_that_select_no_schema__it_needs_no_declaration(url):
    create_tables(url)
    relayed = create_async_engine(
        url.replace("psycopg", "asyncpg"), connect_args={"server_settings": {"jit": "off"}}
    )
    sender(relayed)(through=engine_of(url, connect_args={"options": "-cstatement_timeout=60s"}))
    assert count(url, "public") == 1


def test_mysql_settings_name_two_databases__a_send_needs_the_setting(new_database):
    named, used = (new_database("mysql+pymysql") for _ in range(2))
    for url in (named, used):
        create_tables(url)
    name = sa.make_url(used).database
    engine = engine_of(named, connect_args={"database": name})
    with pytest.raises(Invalid, match="pass schema="):
        sender(engine)()
    sender(engine, schema=name)()
    assert len(query(used, "SELECT id FROM dss_outbox")) == 1


@pytest.mark.parametrize("is_oracle", [False, True])
@pytest.mark.parametrize("has_copy", [False, True])
def test_first_send_in_a_mysql_tenant__does_not_fix_the_transactions_snapshot(
    new_database, is_oracle, has_copy
):
    url, tenant = (new_database("mysql+pymysql", is_oracle) for _ in range(2))
    for database in (url, tenant):
        create_tables(database)
    if not has_copy:
        query(tenant, "DROP TABLE dss_outbox")
    engine, worker = engine_of(url), Worker()
    with engine.begin() as connection:
        connection.exec_driver_sql(f"USE {sa.make_url(tenant).database}")
        Outbox(worker, engine, table).send(connection, worker.task("ship")(print))
        query(tenant, "INSERT INTO orders VALUES ('later')")
        assert connection.exec_driver_sql("SELECT id FROM orders").all() == [("later",)]
    assert len(query(url, "SELECT id FROM dss_outbox")) == 1


def test_slow_commits__senders_wait_for_no_lock_and_their_notifications_for_no_standby():
    """The standby never responds, so each commit that needs it waits until it is cancelled."""
    settings = {"synchronous_standby_names": "absent", "synchronous_commit": "local"}
    waits = "SELECT wait_event FROM pg_stat_activity WHERE wait_event IN ('SyncRep', 'object')"
    with ThreadPoolExecutor(4) as pool, postgres_server(**settings) as dsn:
        folder = conninfo_to_dict(dsn)["host"]
        names = ("postgres", "template1")
        urls = [f"postgresql+psycopg://postgres@/{name}?host={folder}" for name in names]
        for url in urls:
            create_tables(url)
        with psycopg.connect(dsn, autocommit=True) as admin:
            admin.execute("LISTEN dss_outbox")
            statement = "SET synchronous_commit = on"
            sends = [pool.submit(sender(engine_of(url)), statement) for url in urls * 2]
            wait_until("all commit", lambda: len(admin.execute(waits).fetchall()) == 4, 60)
            assert admin.execute(waits).fetchall() == [("SyncRep",)] * 4
            admin.execute(waits.replace("SELECT wait_event", "SELECT pg_cancel_backend(pid)"))
            for send in sends:
                send.result(60)
            assert list(admin.notifies(timeout=60, stop_after=1))


def test_notification_fails__the_application_sees_its_commit_succeed(url, monkeypatch):
    monkeypatch.setattr("dss.sqlalchemy.notifications.NOTIFY", "SELECT 1 / 0")
    create_tables(url)
    engine = sa.create_engine(url, pool_size=1)
    send = sender(engine)
    send()
    send()
    engine.dispose()
    assert count(url, "public") == 2


def test_connection_never_commits_because_of_autocommit__it_still_notifies(url):
    create_tables(url)
    engine, worker = engine_of(url, isolation_level="AUTOCOMMIT"), Worker()
    with engine.connect() as listener, engine.connect() as connection:
        listener.exec_driver_sql("LISTEN dss_outbox")
        Outbox(worker, engine, table).send(connection, worker.task("ship")(print))
        assert list(listener.connection.driver_connection.notifies(timeout=60, stop_after=1))
