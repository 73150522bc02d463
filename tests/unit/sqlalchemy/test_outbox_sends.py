"""What a send writes to the outbox, and what it refuses. No cluster takes part."""

import json
import subprocess
import sys
import time

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from dss.client import Invalid, TooLarge, Worker
from dss.client.worker.outbox.rows import decode_message
from dss.sqlalchemy import Outbox, outbox_table


@pytest.fixture
def engine(tmp_path):
    return sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)


@pytest.fixture
def outbox(engine):
    table = outbox_table(sa.MetaData(), "order")  # a reserved word
    table.create(engine)
    return Outbox(Worker(), engine, table)


@pytest.fixture
def ship(outbox):
    return outbox._worker.task("ship", result_ttl=60)(lambda order: None)


def rows_of(outbox):
    with outbox.engine.connect() as connection:
        return connection.execute(outbox._table.select()).all()


def test_row__has_the_stored_format(outbox, engine, ship):
    task = ship.with_options(key="k", delay=5, headers={"dss-outbox-id": "a parent's id"})
    with engine.begin() as connection:
        task_id = outbox.send(connection, task, order=7)
    [row] = rows_of(outbox)
    assert (row.id, row.queue, row.state, row.due_ms) == (task_id, "tasks", "pending", 0)
    assert row.keep_ms == 5_000 + 60_000 + 86_400_000
    assert json.loads(row.message) == {
        "body": {"task": "ship", "args": [], "kwargs": {"order": 7}},
        "dedup_id": task_id, "delay_ms": 5_000, "key": "k",
        "headers": {
            "dss-task-id": task_id, "dss-task": "worker 60000 ship", "dss-outbox-id": task_id,
        },
    }  # fmt: skip


@pytest.mark.parametrize(("headers", "kind"), [({}, "worker"), ({"django-task": "{}"}, "django")])
def test_row_of_0_4_0__is_relayed_with_its_id_as_the_task_id(headers, kind):
    stored = {"body": {"task": "ship"}, "dedup_id": "d", "headers": headers}
    relayed = decode_message(json.dumps(stored)).with_task_id("7" * 32)
    assert relayed.headers == {**headers, "dss-task-id": "7" * 32, "dss-task": f"{kind} 0 ship"}


def test_delay_and_ttl__count_from_the_send():
    message = decode_message(b'{"body":1,"dedup_id":"d","headers":{},"delay_ms":50,"ttl_ms":90}')
    assert (message.arguments(20)["delay_ms"], message.arguments(20)["ttl_ms"]) == (30, 70)
    assert "delay_ms" not in message.arguments(60)
    assert (message.has_expired(89), message.has_expired(90)) == (False, True)


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 10}, {"key": "k" * 257}, {"key": 7}, {"dedup_id": ""},
        {"headers": {"a": 1}}, {"headers": {str(n): "" for n in range(30)}}, {"delay": 10**9},
        {"at": time.time() + 10**9}, {"at": 1, "delay": 1}, {"delay": 9, "ttl": 5}, {"ttl": 0},
        {"queue": "a//b"}, {"queue": "q" * 257}, {"dely": 1}, {"unique_id": "u" * 129},
    ],
    ids=lambda options: " ".join(options),
)  # fmt: skip
def test_invalid_option__is_refused_before_anything_is_written(outbox, engine, ship, options):
    with engine.begin() as connection, pytest.raises(Invalid):
        outbox.send_many(connection, (ship.with_options(**one).prepare(1) for one in ({}, options)))
    assert rows_of(outbox) == []


def test_mistakes__get_an_error_with_the_next_step(outbox, engine, ship, tmp_path):
    other = sa.create_engine(f"sqlite:///{tmp_path}/other.db", poolclass=sa.NullPool)
    with Session(engine) as session, Session(other) as wrong:
        for arguments, text in (
            ((engine, ship, 1), "Session or Connection"),
            ((session, print, 1), "@worker.task"),
            ((session, ship), "missing a required argument"),
            ((session, Worker().task("foreign")(print)), "another worker"),
            ((wrong, ship, 1), "Set outbox.engine"),
        ):
            with pytest.raises(Invalid, match=text):
                outbox.send(*arguments)
        with pytest.raises(TooLarge):
            outbox.send(session, ship, "x" * (2**20 - 100))
        session.commit()
    assert rows_of(outbox) == []


@pytest.fixture
def ingest(outbox):
    return outbox._worker.workflow("ingest")(lambda run: None)


def test_rows_of_a_run_and_its_signal__have_the_stored_format(outbox, engine, ingest):
    with engine.begin() as connection:
        run_id = outbox.send(connection, ingest)
        row_id = outbox.signal(connection, ingest, run_id, "approval", {"by": "ann"})
    run, signal = rows_of(outbox)
    assert (run.message_id, decode_message(run.message).headers["dss-task"]) == (
        None,
        "workflow 0 ingest",
    )
    assert (signal.id, signal.queue, signal.message_id) == (row_id, "signals//tasks", run_id)
    assert json.loads(signal.message) == {
        "id": run_id, "name": "ingest", "signal": "approval", "value_json": '{"by":"ann"}',
        "dedup_id": row_id,
    }  # fmt: skip


def test_invalid_signal__is_refused_before_anything_is_written(outbox, engine, ship, ingest):
    run_id, foreign = "7" * 32, Worker().workflow("foreign")(lambda run: None)
    with engine.begin() as connection:
        for arguments, text in (
            ((ship, run_id, "approval"), "@worker.workflow"),
            ((foreign, run_id, "approval"), "another worker"),
            ((ingest, "0-1", "approval"), "32 hexadecimal digits"),
            ((ingest, None, "approval"), "32 hexadecimal digits"),
            ((ingest, run_id, ""), "a signal's name"),
            ((ingest.with_options(queue="q" * 248), run_id, "approval"), "247 bytes"),
        ):
            with pytest.raises(Invalid, match=text):
                outbox.signal(connection, *arguments)
        with pytest.raises(Invalid, match="dedup_id"):
            outbox.signal(connection, ingest, run_id, "approval", dedup_id="")
        with pytest.raises(TooLarge):
            outbox.signal(connection, ingest, run_id, "approval", '"' * 2**18)
    assert rows_of(outbox) == []


class Order:
    """Stands for a mapped class."""


@pytest.mark.parametrize("key", ["table", "class"])
@pytest.mark.parametrize("has_default", [False, True])
def test_scoped_session_with_binds__uses_the_outboxs_engine(
    outbox, engine, ship, tmp_path, key, has_default
):
    other = sa.create_engine(f"sqlite:///{tmp_path}/other.db") if has_default else None
    binds = {outbox._table if key == "table" else Order: engine}
    session = scoped_session(sessionmaker(other, binds=binds))
    outbox.send(session, ship, "rolled back")
    session.rollback()
    outbox.send(session, ship, 1)
    session.commit()
    session.remove()
    assert len(rows_of(outbox)) == 1


def test_session_has_another_server_or_no_bind__is_refused_without_its_secrets(outbox, ship):
    outbox.engine = sa.create_engine("postgresql://app:secret@orders.invalid/shop")
    for bind in (sa.create_engine("postgresql://app@main.invalid/shop?password=secret"), None):
        with Session(bind) as session, pytest.raises(Invalid, match="session's binds") as raised:
            outbox.send(session, ship, 1)
        assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    "options",
    [{"schema": ""}, {"schema": 7}, {"schema": "a\0"}, {"schema": "s" * 257},
     {"other_engines": "sqlite://"}, {"other_engines": None}],
)  # fmt: skip
def test_invalid_setting__is_refused(outbox, engine, options):
    with pytest.raises(Invalid, match=next(iter(options))):
        Outbox(Worker(), engine, outbox._table, **options)


def test_queue_settings__are_stored_in_the_row_and_cost_no_header_of_the_message(outbox, engine):
    worker = Worker(queue_settings={"tasks": {"visibility": 7}})
    task = worker.task("ship")(print)
    own = Outbox(worker, engine, outbox._table)
    with engine.begin() as connection:
        own.send(connection, task.with_options(headers={str(n): "" for n in range(29)}))
        with pytest.raises(Invalid):
            own.send(connection, task.with_options(headers={str(n): "" for n in range(30)}))
    [row] = rows_of(outbox)
    message = decode_message(row.message)
    assert message.queue_settings() == {"visibility_ms": 7_000}
    assert len(message.arguments(0)["headers"]) == 32


@pytest.mark.parametrize("url", ["sqlite://", "sqlite:///:memory:"])
def test_in_memory_database__is_refused(outbox, ship, url):
    outbox.engine = sa.create_engine(url, poolclass=sa.NullPool)
    with outbox.engine.begin() as connection, pytest.raises(Invalid, match="Use a file"):
        outbox.send(connection, ship, 1)


@pytest.mark.slow
@pytest.mark.smoke
def test_importing_the_client__loads_no_optional_library():
    libraries = {"sqlalchemy", "django", "pydantic", "starlette", "watchfiles", "asyncpg"}
    code = f"import sys, dss.client.sync; sys.exit(' '.join(sys.modules.keys() & {libraries}) or 0)"
    subprocess.run([sys.executable, "-c", code], check=True)
