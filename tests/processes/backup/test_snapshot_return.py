"""Volumes return to a snapshot, or are empty: no message id or fencing token is issued twice."""

import json
import re
import shutil
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from dss.base.ids import FIRST_PARTITION_GROUP, LOCK_GROUP
from dss.client import sync
from dss.server.storage.lineage import read_lineage
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import dss, request
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess
from helpers.waiting import wait_until

pytestmark = [pytest.mark.processes, pytest.mark.slow]

ROLLED_BACK = "rolled back to an older copy"


class Site:
    """An installation that remembers every id and token that it has issued."""

    def __init__(self, folder):
        self.folder, self.data = folder, folder / "data"
        self.ids, self.lock_token, self.delivery_token = set(), 0, 0

    def is_ready(self):
        return all(request("GET", f"{url}/readyz", timeout=5).status == 200 for url in self.urls())

    def reasons(self):
        return "\n".join(str(request("GET", f"{url}/readyz", timeout=5)) for url in self.urls())

    def wait(self, what, condition):
        try:
            return wait_until(what, condition, 90)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.reasons()}") from None

    def start(self):
        self.launch()
        self.wait("the start", self.is_ready)

    def wait_until_listening(self, role):
        self.wait(f"the {role} node", lambda: request("GET", f"{self.url(role)}/readyz").status)

    def wait_for_advice(self, pattern):
        return self.wait(f"the advice {pattern!r}", lambda: re.search(pattern, self.reasons()))[0]

    def try_lock(self):
        """Request a lock once. Return the response, after checking the token of a grant."""
        url = self.url("lock")
        reply = request("POST", f"{url}/v1/sessions", {"ttl_ms": 60_000})
        if reply.status != 201:
            return reply
        session = reply.body["session"]
        reply = request("POST", f"{url}/v1/locks/{session}/acquire", {"session": session})
        if reply.status == 200:
            assert reply.body["token"] > self.lock_token
            self.lock_token = reply.body["token"]
        return reply

    def lock(self):
        self.wait("a lock", lambda: self.try_lock().status == 200)

    def send(self, client, body):
        sent = client.queue("jobs").send(body)
        assert sent not in self.ids
        self.ids.add(sent)

    def work(self, *, has_new_tokens=True):
        """Take a lock, process a message, and leave another one in the queue."""
        if not has_new_tokens:
            self.lock_token = self.delivery_token = 0
        self.lock()
        with sync.connect(",".join(self.urls())) as client:
            client.queue("jobs").create()
            self.send(client, "job")
            [message] = client.queue("jobs").receive(wait=30)
            assert message.token > self.delivery_token
            self.delivery_token = message.token
            client.queue("jobs").ack(message)
            self.send(client, "job")

    def snapshot(self, name, *, is_running):
        """Copy all volumes at one instant."""
        if is_running:
            self.send_signal(signal.SIGSTOP)
        else:
            self.stop()
        shutil.copytree(self.data, self.folder / name)
        self.send_signal(signal.SIGCONT) if is_running else self.start()

    def return_to(self, name, volumes="*"):
        for source in (self.folder / name).glob(volumes):
            if source.is_dir():
                shutil.rmtree(self.data / source.name, ignore_errors=True)
                shutil.copytree(source, self.data / source.name)


class ServeSite(Site):
    def __init__(self, folder, env):
        super().__init__(folder)
        self.server, self.env = Serve(folder), env

    def url(self, role):
        return self.server.url

    def urls(self):
        return [self.server.url]

    def launch(self):
        self.server.launch(**self.env)

    def launch_after(self, role):
        self.launch()

    def send_signal(self, number):
        self.server.process.send_signal(number)

    def stop(self, number=signal.SIGTERM):
        self.send_signal(number)
        self.server.process.wait(60)

    def recover(self, *options):
        done = dss("recover", f"--data-dir={self.data}", *options, env=self.env)
        assert done.returncode == 0, done.stderr


class ClusterSite(Site):
    def __init__(self, folder, env, counts=(3, 3, 2)):
        super().__init__(folder)
        self.nodes = NodeProcesses(self.data, counts, env)

    def url(self, role):
        return self.nodes.urls(role)[-1]

    def urls(self):
        return self.nodes.endpoints().split(",")

    def launch(self, *names):
        for name in names or self.nodes.all_names():
            if not self.nodes.pid(name):
                self.nodes.start_node(name)

    def launch_after(self, role):
        """Launch the witnesses first, because the other nodes wait only five seconds for them."""
        self.launch(*self.nodes.names(role))
        self.wait_until_listening(role)
        self.launch()

    def send_signal(self, number):
        self.nodes.send(self.nodes.all_names(), number)

    def stop(self, number=signal.SIGTERM):
        self.nodes.stop(number)

    def recover(self, *options):
        names = self.nodes.names("lock") + self.nodes.names("queue")
        envs = [self.nodes.env_of(name) for name in names]
        reports = self.folder / "survivors.jsonl"
        lines = [dss("recover", "--node", "--report", env=env).stdout for env in envs]
        reports.write_text("".join(lines))
        for env in envs:
            done = dss("recover", "--node", f"--survivors={reports}", *options, env=env)
            assert done.returncode == 0, done.stderr


@pytest.fixture
def make_site(tmp_path):
    """Return a function that creates a site. Its `redis` is not among its volumes."""
    with ExitStack() as stack:

        def make(kind, store, *counts):
            env, redis = {"PARTITIONS": "1"}, None
            if store == "external Redis":
                redis = stack.enter_context(RedisProcess(tmp_path / "redis", ()))
                env["MEMORY_URL"] = f"redis://{redis.address}/0"
            elif store == "external SQLite":
                env["MEMORY_URL"] = f"sqlite://{tmp_path}/elsewhere/memory.db"
            site = (ServeSite if kind == "serve" else ClusterSite)(tmp_path, env, *counts)
            site.redis = redis
            site.start()
            stack.callback(site.stop, signal.SIGKILL)
            return site

        yield make


def wait_until_redis_has_the_tokens(site):
    tokens = {LOCK_GROUP: site.lock_token, FIRST_PARTITION_GROUP: site.delivery_token}
    record = {str(group): token for group, token in tokens.items() if token}

    def has_tokens():
        [key] = site.redis.call("KEYS", "*:tokens") or [""]
        return record in map(json.loads, site.redis.call("HVALS", key))

    site.wait("the record in Redis", has_tokens)


@pytest.mark.parametrize(
    ("kind", "store", "is_running", "remedy"),
    [
        pytest.param("serve", "external Redis", False, "recover", marks=pytest.mark.smoke),
        ("serve", "external Redis", True, "put back"),
        ("serve", "external SQLite", True, "recover"),
        ("cluster", "external Redis", True, "recover"),
        ("cluster", "external Redis", False, "put back"),
    ],
)
def test_store_survives__nothing_is_granted_until_the_remedy(
    make_site, kind, store, is_running, remedy
):
    site = make_site(kind, store)
    site.work()
    site.snapshot("older", is_running=is_running)
    for _ in range(3):
        site.work()
    if is_running and site.redis:
        wait_until_redis_has_the_tokens(site)
    site.stop(signal.SIGKILL if is_running and site.redis else signal.SIGTERM)
    shutil.copytree(site.data, site.folder / "latest")
    site.return_to("older")
    site.launch_after("cache")
    # `try_lock` fails on a repeated token, from the first request that the node responds to.
    site.wait("the refusal", lambda: ROLLED_BACK in str(site.try_lock().body))
    assert site.wait_for_advice("run dss recover")
    site.wait_until_listening("queue")
    jobs = f"{site.url('queue')}/v1/queues/jobs"
    assert request("POST", f"{jobs}/messages", {"body": "job"}).status == 503
    assert not request("POST", f"{jobs}/receive", {}).body.get("messages")
    site.stop()
    site.recover() if remedy == "recover" else site.return_to("latest")
    site.start()
    site.work()
    assert (site.lock_token < 2**31) == (remedy == "put back")


@pytest.mark.parametrize("kind", ["serve", "cluster"])
def test_nothing_survives__ids_are_new_and_a_forced_recovery_raises_the_tokens(make_site, kind):
    site = make_site(kind, "SQLite")
    site.work()
    site.snapshot("older", is_running=True)
    site.work()
    for has_new_tokens in (False, True):
        site.stop()
        for file in site.data.glob("memory.db*"):
            file.unlink()
        for file in (site.folder / "older").glob("memory.db*"):
            shutil.copy(file, site.data)
        site.return_to("older")
        if has_new_tokens:
            site.recover("--force")
        site.start()
        site.work(has_new_tokens=has_new_tokens)


def test_only_lock_tokens_would_repeat__every_node_refuses_and_no_waiter_is_served(make_site):
    def post(path, **body):
        return request("POST", f"{site.url('lock')}/v1/{path}", body)

    site = make_site("cluster", "external Redis", (1, 1, 1))
    site.work()
    holder, waiter = (post("sessions", ttl_ms=600_000).body["session"] for _ in range(2))
    token = post("locks/report/acquire", session=holder).body["token"]
    wait = {"session": waiter, "wait_ms": 30_000}
    with ThreadPoolExecutor() as pool:
        pool.submit(post, "locks/report/acquire", **wait)
        url = f"{site.url('lock')}/v1/locks/report"
        site.wait("the waiter", lambda: request("GET", url).body["waiters"])
        site.snapshot("older", is_running=True)
        site.lock()
        wait_until_redis_has_the_tokens(site)
        site.stop(signal.SIGKILL)
    site.return_to("older")
    site.launch()
    site.wait("both refusals", lambda: site.reasons().count(ROLLED_BACK) == 2)
    jobs = f"{site.url('queue')}/v1/queues/jobs"
    replies = [
        post("locks/report/release", session=holder, token=token),
        request("POST", f"{jobs}/messages", {"body": "job"}),
        request("POST", f"{jobs}/receive", {}),
    ]
    assert {(reply.status, ROLLED_BACK in str(reply.body)) for reply in replies} == {(503, True)}
    assert post(f"sessions/{holder}/keepalive").status == 200


@pytest.mark.parametrize(("counts", "victim"), [((3, 0, 0), "lock-3"), ((1, 1, 0), "queue-1")])
def test_foreign_directory_is_stopped__the_healthy_nodes_grant_locks(make_site, counts, victim):
    site = make_site("cluster", "SQLite", counts)
    volumes = [site.data / name for name in site.nodes.all_names()]
    for copy in ("foreign", "own"):
        site.wait("the ids", lambda: all(read_lineage(one).installation for one in volumes))
        site.stop()
        site.data.rename(site.folder / copy)
        if copy == "own":
            shutil.copytree(site.folder / copy, site.data)
        site.start()
    site.nodes.kill(victim)
    site.return_to("foreign", victim)
    site.launch()
    site.wait_for_advice("belongs to installation")
    site.nodes.kill(victim)
    site.url = lambda role: site.nodes.url("lock-1")
    site.lock()


def test_only_the_lock_volume_returns__the_queue_node_is_the_witness(make_site):
    site = make_site("cluster", "SQLite", (1, 1, 0))
    site.work()
    site.snapshot("older", is_running=True)
    site.lock()
    queue_node = site.data / "queue-1"
    site.wait("its record", lambda: read_lineage(queue_node).tokens[LOCK_GROUP] == site.lock_token)
    site.stop(signal.SIGKILL)
    site.return_to("older", "lock-1")
    site.launch_after("queue")
    site.wait("the refusal", lambda: ROLLED_BACK in str(site.try_lock().body))


def test_cache_starts_late__locks_work_without_it_and_stop_once_it_reports(make_site):
    site = make_site("cluster", "external Redis", (1, 0, 1))
    site.snapshot("older", is_running=False)
    for _ in range(5):
        site.lock()
    wait_until_redis_has_the_tokens(site)
    site.stop()
    site.return_to("older")
    site.launch("lock-1")
    site.lock_token = 0
    site.lock()
    site.launch()
    site.wait_for_advice(ROLLED_BACK)
    assert site.try_lock().status == 503


@pytest.mark.parametrize("kind", ["serve", "cluster"])
def test_ordinary_restarts__tokens_stay_consecutive(make_site, kind):
    site = make_site(kind, "external Redis")
    for count, number in enumerate([signal.SIGTERM, signal.SIGKILL, signal.SIGKILL], 1):
        site.work()
        assert (site.lock_token, site.delivery_token) == (count, count)
        site.stop(number)
        site.start()


def test_record_in_the_store_is_damaged__it_is_ignored_and_replaced(make_site):
    site = make_site("serve", "external Redis")
    site.lock()
    wait_until_redis_has_the_tokens(site)
    [key] = site.redis.call("KEYS", "*:tokens")
    [installation] = site.redis.call("HKEYS", key)
    for damage in (b"\xff", f'{{"{LOCK_GROUP}": {2**53}}}'):
        site.stop()
        site.redis.call("HSET", key, installation, damage)
        site.start()
        site.lock()
        site.wait(
            "the repair", lambda d=damage: site.redis.call("HSTRLEN", key, installation) != len(d)
        )
        wait_until_redis_has_the_tokens(site)


@pytest.mark.parametrize("is_queue_node_late", [False, True])
def test_lock_volume_is_empty__no_lock_is_granted_beside_the_old_queues(
    make_site, is_queue_node_late
):
    site = make_site("cluster", "SQLite", (1, 1, 0))
    site.work()
    site.nodes.kill("lock-1")
    volume = (site.data / "lock-1").rename(site.folder / "unmounted")
    if is_queue_node_late:
        site.nodes.kill("queue-1")
        site.launch("lock-1")
        # Nothing shows yet that this is not a new cluster.
        site.wait("the new cluster", lambda: site.nodes.leader_of(["lock-1"]))
        site.wait("its id", lambda: read_lineage(site.data / "lock-1").installation)
    site.launch()
    advice = "belongs to installation" if is_queue_node_late else "queues of an existing cluster"
    for _ in range(2):
        site.wait(
            "the refusal", lambda: advice in str(request("GET", f"{site.url('lock')}/readyz"))
        )
        assert site.try_lock().status == 503
        site.nodes.kill("lock-1")
        site.launch()
        site.wait("a response", lambda: site.try_lock().status == 503)
    site.nodes.kill("lock-1")
    shutil.rmtree(site.data / "lock-1")
    volume.rename(site.data / "lock-1")
    site.start()
    site.work()


@pytest.mark.parametrize("remedy", ["adopt", "stop the cache"])
def test_all_volumes_are_empty__locks_wait_until_the_old_store_is_given_up(make_site, remedy):
    site = make_site("cluster", "external Redis", (1, 1, 1))
    site.lock()
    wait_until_redis_has_the_tokens(site)
    site.stop()
    shutil.rmtree(site.data)
    site.launch_after("cache")
    site.wait("the refusal", lambda: "tokens would start from 1" in str(site.try_lock().body))
    jobs = f"{site.url('queue')}/v1/queues/jobs"
    site.wait("the queue", lambda: request("PUT", jobs, {}).status in (200, 201))

    def refusal():
        """The queue node gives another reason until it has heard from the cache node."""
        reply = request("POST", f"{jobs}/messages", {"body": "job"})
        assert reply.status == 503
        return str(reply.body)

    site.wait("the queue's refusal", lambda: "would start from 1" in refusal())
    if remedy == "adopt":
        command = site.wait_for_advice(r"store adopt \w+").split()
        done = dss(*command, f"--endpoints={site.nodes.endpoints()}")
        assert done.returncode == 0, done.stderr
    else:
        site.nodes.kill("cache-1")
    site.lock_token = 0
    site.lock()
