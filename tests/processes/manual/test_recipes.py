"""The recipes do what their page says. The tests replace only the application's own functions."""

import threading
from contextlib import contextmanager
from types import SimpleNamespace
from uuid import uuid4

import psycopg
import pytest

from dss.cli.main import main
from dss.client import sync
from dss.testing import run_until_empty
from helpers.manual.examples import ROOT, examples
from helpers.processes.sql_servers import postgres_server, postgres_starting_up, stop_postgres
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def database_url(tmp_path):
    return f"sqlite:///{tmp_path}/recipes.db"


@pytest.fixture
def page(cluster, database_url, monkeypatch):
    """Execute the page's examples as one module."""
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.setenv("DATABASE_URL", database_url)
    monkeypatch.setenv("QUEUE", f"recipes-{uuid4().hex}")
    module = SimpleNamespace(__name__="recipes")
    for example in examples(ROOT / "docs/guides/recipes.md"):
        exec(compile("\n" * example.line + example.text, example.page, "exec"), vars(module))
    with module.client:
        module.metadata.create_all(module.engine)
        yield module
    module.engine.dispose()


@contextmanager
def running(worker):
    thread = threading.Thread(target=worker.run, kwargs={"signals": False})
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


def new_number():
    return uuid4().int % 2**31


@pytest.mark.parametrize("end", ["success", "exception", "crash", "expiry", "purge"])
def test_final_failure__is_acted_on_once(page, end):
    apologies, attempts = [], []
    page.apologize = lambda report, reason: apologies.append(reason)

    def write(*_):
        attempts.append(end)
        if end == "exception":
            raise OSError("the disk is full")

    page.print = write
    exports = page.client.queue(f"exports-{uuid4().hex}")
    if end not in ("success", "exception"):  # No worker receives from that queue.
        exports.create(max_deliveries=1)
        page.export = page.export.with_options(queue=exports.name)
    if end == "expiry":
        brief = page.export.with_options(ttl=0.2)
        page.export.with_options = lambda **_: brief
    run_id = page.export_or_apologize.send(7)
    if end in ("success", "exception"):
        run_until_empty(page.worker, skip="backoffs", check=False)
    else:
        with running(page.worker):
            wait_until("the child is sent", lambda: exports.stats()["sent"], 60)
            if end == "crash":
                assert exports.receive(1, visibility=1)
            elif end == "purge":
                exports.purge()
            wait_until("the run has ended", lambda: page.worker.status(run_id).ended_at, 60)
    assert page.worker.status(run_id).state == "succeeded"
    assert len(attempts) == {"success": 1, "exception": 3}.get(end, 0)
    assert len(apologies) == (end != "success")
    assert end != "exception" or "the disk is full" in apologies[0]


def test_debounce__runs_once_after_a_burst_and_again_for_a_change_meanwhile(page):
    document, rebuilds = new_number(), []
    queue = page.client.queue(page.worker.queue)
    page.QUIET = 600

    def rebuild(_):
        rebuilds.append(document)
        if len(rebuilds) == 1:
            page.note_change(document)

    def deliver(*, is_quiet):
        if is_quiet:
            page.client.cache.delete(f"changing/{document}")
        [waiting] = queue.peek(state="delayed")
        assert main(["queue", "run-now", queue.name, waiting.id]) == 0
        run_until_empty(page.worker, delayed=False)

    page.rebuild_index = rebuild
    for _ in range(3):
        for _ in range(5):
            page.note_change(document)
        deliver(is_quiet=False)
    assert rebuilds == []
    for count in (1, 2):
        deliver(is_quiet=True)
        assert len(rebuilds) == count
    assert queue.stats()["delayed"] == 0


def test_debounce_by_the_clock__ends_with_the_last_change(page):
    document, changes, indexed = new_number(), [], []
    page.QUIET = 0.2
    page.rebuild_index = lambda _: indexed.append(len(changes))
    with running(page.worker):
        for change in range(100):
            changes.append(change)
            page.note_change(document)
        wait_until("the last change is indexed", lambda: indexed[-1:] == [100], 60)


class Crash(BaseException):
    pass


@pytest.mark.parametrize("failure", [None, Crash, sync.Unavailable])
def test_invalidation__survives_a_failure_after_the_commit(page, monkeypatch, failure):
    def fail(_):
        raise failure("after the commit")

    user = new_number()
    with page.engine.begin() as connection:
        connection.execute(page.users.insert().values(id=user, role="admin"))
    assert page.role_of(user) == "admin"
    with monkeypatch.context() as patch, page.suppress(Crash):
        if failure:
            patch.setattr(page.role_of, "forget", fail)
        page.set_role(user, "guest")
    assert page.role_of(user) == ("admin" if failure else "guest")
    run_until_empty(page.worker)
    assert page.role_of(user) == "guest"


class TestDatabaseOutage:
    @pytest.fixture
    def folder(self):
        with postgres_server() as dsn:
            yield psycopg.conninfo.conninfo_to_dict(dsn)["host"]

    @pytest.fixture(params=["psycopg", "psycopg2"])
    def database_url(self, request, folder):
        return f"postgresql+{request.param}://postgres@/postgres?host={folder}"

    @pytest.fixture
    def attempts(self, page):
        """Record each execution's attempt number, and its error or the cause of its snooze."""
        seen = []
        page.SNOOZE = 0.05

        @page.worker.around_task
        def record(call):
            try:
                yield
            except BaseException as error:
                cause = error.__cause__ if isinstance(error, sync.Snooze) else error
                seen.append((call.message.tries, str(cause)))
                raise
            seen.append((call.message.tries, ""))

        return seen

    def test_restart__uses_no_attempt(self, page, folder, attempts):
        page.SNOOZES_MAX = 100_000
        stop_postgres(folder)  # The engine's pool keeps a broken connection.
        page.add_user.send(7)
        with running(page.worker):
            wait_until("a new connection has failed", lambda: len(attempts) > 1, 60)
            with postgres_starting_up(folder) as finish:
                wait_until("it starts up", lambda: "system is starting up" in attempts[-1][1], 60)
                finish()
                wait_until("the task has succeeded", lambda: not attempts[-1][1], 60)
                with page.engine.connect() as connection:
                    assert connection.execute(page.users.select()).all() == [(7, "guest")]
        assert {tries for tries, _ in attempts} == {1}

    @pytest.mark.parametrize("is_outage", [True, False])
    def test_long_outage_or_other_error__uses_the_retries(self, page, folder, attempts, is_outage):
        page.SNOOZES_MAX = 3
        page.worker._outboxes.clear()  # run_until_empty would fail to read the outbox.
        if is_outage:
            stop_postgres(folder)
        else:
            page.users.drop(page.engine)
        task_id = page.add_user.send(7)
        run_until_empty(page.worker, skip="all", check=False)
        assert page.add_user.status(task_id).state == "failed"
        tries = [*range(1, page.add_user.retry_policy.retries + 2)]
        assert [number for number, _ in attempts] == [1] * 3 * is_outage + tries
