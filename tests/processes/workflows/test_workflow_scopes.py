"""A bearer token's scope applies to the children, the signals and the steps of a run."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from uuid import uuid4

import pytest

from dss.client import Forbidden, TaskFailed, sync
from dss.testing import run_until_empty
from helpers.inputs.token_specs import secret_of, token_entry
from helpers.processes.dss_up import Cluster

pytestmark = pytest.mark.slow

WORKS = {"actions": ["queue.*"], "prefixes": ["own/"]}
SENDS = {"actions": ["queue.send"], "prefixes": ["other/"]}
READS = {"actions": ["cache.read"], "prefixes": ["dss/results/other/"]}
TOKENS = [
    token_entry("ops", role="admin"),
    token_entry("only-sends", allow=[WORKS, SENDS]),
    token_entry("only-reads", allow=[WORKS, READS]),
    token_entry("sends-and-reads", allow=[WORKS, SENDS, READS]),
    token_entry("describes", "own/", actions=["queue.describe"]),
    token_entry("peeks", "own/", actions=["queue.peek"]),
    token_entry("signals", "own/", actions=["queue.send"]),
]


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("scopes")
    (folder / "tokens.json").write_text(json.dumps(TOKENS))
    env = {"AUTH_TOKENS_FILE": str(folder / "tokens.json"), "DSS_TOKEN": secret_of("ops")}
    cluster = Cluster(folder / "data", (1, 1, 1), env)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def client_of(guarded):
    with ExitStack() as clients:
        yield lambda token: clients.enter_context(
            sync.connect(guarded.endpoints(), token=secret_of(token))
        )


@contextmanager
def running(worker):
    with ThreadPoolExecutor() as pool:
        stopped = pool.submit(worker.run, signals=False)
        try:
            yield
        finally:
            worker.stop()
    stopped.result()


class Application:
    """A workflow with one child in its own queue, and then one in another team's."""

    def __init__(self, client_of):
        self.client_of = client_of
        self.own, self.other = f"own/{uuid4().hex}", f"other/{uuid4().hex}"
        self.ops = client_of("ops")
        self.ops.queue(self.other).create()

    def worker_of(self, token):
        worker = sync.Worker(self.client_of(token), queue=self.own)
        double = worker.task("double")(lambda number: 2 * number)

        @worker.workflow("flow", result_ttl=60)
        def flow(run):
            calls = [double.prepare(1), double.with_options(queue=self.other).prepare(2)]
            return run.gather("both", calls)

        return worker, flow

    def sent(self):
        return [self.ops.queue(name).stats()["sent"] for name in (self.own, self.other)]


@pytest.mark.parametrize(
    ("token", "action"), [("only-reads", "queue.send"), ("only-sends", "cache.read")]
)
def test_child_outside_the_scope__nothing_is_sent_until_a_worker_has_the_right(
    client_of, token, action
):
    application = Application(client_of)
    worker, flow = application.worker_of(token)
    run_id = flow.send()
    run_until_empty(worker, check=False)
    _, observed = application.worker_of("ops")
    with pytest.raises(TaskFailed, match=f"'{token}' does not allow {action}"):
        observed.result(run_id)
    assert (flow.status(run_id).attempts, application.sent()) == (1, [1, 0])

    worker, _ = application.worker_of("sends-and-reads")
    application.ops.queue(application.own).redrive()
    other = sync.Worker(application.ops, queue=application.other)
    other.task("double")(lambda number: 2 * number)
    with running(worker), running(other):
        assert observed.result(run_id, wait=60) == [2, 4]
    assert application.sent() == [2, 1]


def test_steps_need_peek__and_a_signal_needs_send(client_of):
    worker = sync.Worker(client_of("ops"), queue=f"own/{uuid4().hex}")

    @worker.workflow("flow", result_ttl=60)
    def flow(run):
        run.step("confidential step", int)
        return run.signal("confidential signal")

    def assert_hidden(state):
        queue = client_of("describes").queue(worker.queue)
        for status in (queue.status(run_id), next(queue.watch(run_id))):
            assert (status.state, status.steps) == (state, ())
            assert "confidential" not in status.to_json()
        steps = client_of("peeks").queue(worker.queue).status(run_id).steps
        assert [step.name for step in steps] == ["confidential step", "confidential signal"]

    run_id = flow.send()
    run_until_empty(worker)
    assert_hidden("waiting")
    with pytest.raises(Forbidden, match=r"queue\.send"):
        client_of("peeks").queue(worker.queue).signal(run_id, "confidential signal", "refused")
    client_of("signals").queue(worker.queue).signal(run_id, "confidential signal", "accepted")
    run_until_empty(worker)
    assert flow.result(run_id) == "accepted"
    assert_hidden("succeeded")
