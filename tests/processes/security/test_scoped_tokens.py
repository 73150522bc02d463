"""Scoped tokens on real nodes: the SDK, indirect access, revocation and the audit log."""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import quote

import aiohttp
import pytest
import redis

from dss.client import Forbidden, Unauthenticated, Worker, connect, sync
from helpers.clients.blocking_calls import io_thread_stopped, warm_up
from helpers.clients.raw_stream import RawStream
from helpers.inputs.token_specs import bearer_of, secret_of, token_entry
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_up import Cluster, dss, request
from helpers.waiting import run, until, wait_until

pytestmark = pytest.mark.slow

TOKENS = [
    token_entry("ops", role="admin"),
    token_entry("team", "a/", "c/"),
    token_entry(
        "app", "app/", actions=["lock.acquire", "queue.send", "queue.receive", "cache.write"]
    ),
    token_entry("site", "django:shop:", actions=["cache.write"]),
    token_entry("actors", "shop.", actions=["queue.send", "queue.receive"]),
]


@contextmanager
def guarded_cluster(folder, counts, *options):
    (folder / "tokens.json").write_text(json.dumps(TOKENS))
    env = {"AUTH_TOKENS_FILE": str(folder / "tokens.json"), "DSS_TOKEN": secret_of("ops")}
    cluster = Cluster(folder / "data", counts, env, options)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    with guarded_cluster(tmp_path_factory.mktemp("scopes"), (3, 1, 1)) as cluster:
        yield cluster


def send(cluster, token, method, path, body=None):
    role = re.match("lock|queue|cache", path)[0]
    return request(method, f"{cluster.url(f'{role}-1')}/v1/{path}", body, headers=bearer_of(token))


def logs(cluster):
    return "".join(path.read_text() for path in sorted(cluster.data_dir.glob("logs/*.log")))


def write_tokens(cluster, entries):
    """Replace the token file, and wait until every node has reloaded it."""
    reloads = logs(cluster).count("AUTH_TOKENS: reloaded") + len(cluster.all_names())
    Path(cluster.env["AUTH_TOKENS_FILE"]).write_text(json.dumps(entries))
    wait_until("the reload", lambda: logs(cluster).count("AUTH_TOKENS: reloaded") >= reloads, 60)


@pytest.mark.smoke
def test_sdk__works_with_the_documented_actions_and_is_never_denied(guarded):
    async def main():
        token = secret_of("app")
        async with connect(guarded.endpoints(), token=token, near_cache="1 MB") as client:
            async with client.lock("app/a", wait=5) as held:
                assert held.token > 0
                async for leader in client.election("app/a").observe():
                    assert leader.token == held.token
                    break

            @client.cache.cached("app/price/{item}", ttl=60, tags=["app/prices"])
            async def price(item):
                return len(item)

            assert await price("tea") == 3
            await client.cache.forget("app/prices")
            await client.cache.set("app/k", 1)
            assert [await client.cache.get("app/k") for _ in range(3)] == [1, 1, 1]
            assert [key async for key in client.cache.keys("")] == ["app/k"]
            worker, done = Worker(client, queue="app/tasks"), asyncio.Event()

            @worker.task("finish")
            async def finish():
                done.set()

            await finish.send()
            running = asyncio.create_task(worker.run(signals=False))
            await done.wait()
            running.cancel()
            await asyncio.wait([running])
            assert "access_denied by=app" not in logs(guarded)
            for refused in (
                client.lock("b/a").acquire,
                client.queue("app/tasks").purge,
                client.cache.clear,
                lambda: client.queue("b/a").send(1),
            ):
                with pytest.raises(Forbidden, match="the token 'app' does not allow"):
                    await refused()

    run(main())


def test_worker_without_cache_rights__stores_a_result_that_it_may_not_read(guarded):
    async def main():
        async with connect(guarded.endpoints(), token=secret_of("app")) as client:
            worker = Worker(client, queue="app/with-results")

            @worker.task("stop", result_ttl=60)
            async def stop():
                worker.stop()
                return 42

            task_id = await stop.send()
            await worker.run(signals=False)
            with pytest.raises(Forbidden, match=r"cache\.read on 'dss/results/app/with-results/"):
                await stop.result(task_id, wait=30)
        async with connect(guarded.endpoints(), token=secret_of("ops")) as client:
            worker.client = client
            assert await stop.result(task_id, wait=30) == 42

    run(main())


def test_django_cache__works_within_its_key_prefix(guarded):
    pytest.importorskip("django")
    from django.conf import settings

    from dss.django import cache as backend

    if not settings.configured:
        settings.configure(SECRET_KEY="first")
    options = {"KEY_PREFIX": "shop", "OPTIONS": {"token": secret_of("site")}}
    cache = backend.DssCache(guarded.endpoints(), options)
    try:
        assert cache.get_or_set(240 * "k", 1) == 1
        assert cache.incr(240 * "k") == 2
        cache.clear()
        assert cache.get(240 * "k") is None
    finally:
        while backend._clients:
            backend._clients.popitem()[1].close()


def test_dramatiq__runs_and_retries_an_actor_with_the_documented_actions(guarded):
    dramatiq = pytest.importorskip("dramatiq")
    from dss.dramatiq import DssBroker

    attempts = []
    with sync.connect(guarded.endpoints(), token=secret_of("actors")) as client:
        broker = DssBroker(client, middleware=[dramatiq.middleware.Retries(min_backoff=10)])

        @dramatiq.actor(broker=broker, queue_name="shop.mail")
        def flaky():
            attempts.append(1)
            if len(attempts) == 1:
                raise ConnectionError

        flaky.send()
        worker = dramatiq.Worker(broker, worker_threads=1)
        worker.start()
        try:
            broker.join("shop.mail", timeout=60_000)
        finally:
            worker.stop()
            broker.close()
    assert len(attempts) == 2
    assert "access_denied by=actors" not in logs(guarded)


def test_keys_in_redis__are_listed_and_deleted_only_within_the_scope(tmp_path):
    allowed = {f"{team}/{number}" for team in "ac" for number in range(40)}

    async def main(cluster):
        async with (
            connect(cluster.endpoints(), token=secret_of("ops")) as ops,
            connect(cluster.endpoints(), token=secret_of("team")) as team,
        ):
            await ops.cache.set_many(dict.fromkeys([*allowed, "b/1", "b/a/1"], 1))
            assert {key async for key in team.cache.keys("")} == allowed
            for limit in (1, 7):
                assert set(pages(cluster, f"cache:keys?limit={limit}", "after", "keys")) == allowed
            for prefix in ("a/", "c/"):
                assert await team.cache.delete_prefix(prefix) == 40
            assert {key async for key in ops.cache.keys("")} == {"b/1", "b/a/1"}

    with (
        redis_server(tmp_path) as port,
        guarded_cluster(tmp_path, (1, 1, 1), "--memory", f"redis://127.0.0.1:{port}/0") as cluster,
    ):
        run(main(cluster))
        with redis.Redis(port=port) as store:
            assert store.keys("*b/a/1")


def pages(cluster, path, cursor_name, field):
    """Yield the items of all pages of a list, as the token `team` sees them."""
    cursor = ""
    while cursor is not None:
        page = send(cluster, "team", "GET", path + (cursor and f"&{cursor_name}={cursor}")).body
        yield from page[field]
        cursor = page["next"]


def test_lists__page_through_exactly_the_allowed_names(guarded):
    for name in ("a%2F1", "a%2F2", "a%2F3", "b%2F1", "c%2F1", "c%2F" + 254 * "x", "d%2F1"):
        assert send(guarded, "ops", "PUT", f"queues/{name}", {}).status < 300
        assert send(guarded, "ops", "PUT", f"cache/{name}", {}).status < 300
    allowed = ["a/1", "a/2", "a/3", "c/1", "c/" + 254 * "x"]

    for limit in (1, 2, 3, 100):
        assert list(pages(guarded, f"cache:keys?limit={limit}", "after", "keys")) == allowed
        for sort in ("name", "ready"):
            queues = pages(guarded, f"queues?limit={limit}&sort={sort}", "cursor", "items")
            assert [queue["name"] for queue in queues] == allowed
    assert send(guarded, "team", "GET", "queues").body["total"] == len(allowed)
    assert send(guarded, "team", "GET", "cache:keys?after=b%2F1").status == 422
    assert send(guarded, "team", "POST", "cache:delete-prefix", {"prefix": "a"}).status == 403
    for name in guarded.all_names():
        for path in ("node", "raft/status", "raft/events", "partitions?detail=true", "cache:stats"):
            reply = request("GET", f"{guarded.url(name)}/v1/{path}", headers=bearer_of("team"))
            assert "b/1" not in str(reply.body)


def test_other_queue__is_not_reachable_through_an_own_queue(guarded):
    own, other = "queues/a%2F1", "queues/b%2F1"
    for queue in (own, other):
        send(guarded, "ops", "PUT", queue, {})
    send(guarded, "ops", "POST", f"{other}/messages", {"messages": [{"body": 1}, {"body": 2}]})
    leased, ready = send(guarded, "ops", "GET", f"{other}/messages").body["items"]
    [leased] = send(guarded, "ops", "POST", f"{other}/receive", {}).body["messages"]
    settings, redrive = {"dead_letter_queue": "b/1"}, {"all": True, "to": "b/1"}
    for method, path, body, status in (
        ("PUT", own, settings, 403),
        ("PATCH", own, settings, 403),
        ("POST", f"{own}/dead/redrive", redrive, 403),
        ("POST", f"{own}/withdraw", {"id": ready["id"]}, 404),
        ("POST", f"{own}/dead/drop", {"match": {"source": "b/1"}}, 200),
    ):
        assert send(guarded, "team", method, path, body).status == status, path
    send(guarded, "team", "POST", f"{own}/ack", {"receipt": leased["receipt"]})
    assert send(guarded, "team", "GET", f"{own}/messages?id={ready['id']}").body["items"] == []

    async def on_stream():
        async with aiohttp.ClientSession(headers=bearer_of("team")) as http:
            stream = RawStream(await http.ws_connect(guarded.url("queue-1") + "/v1/queues:stream"))
            return await stream.request_many(
                ("queue.put", {"queue": "a/1", "settings": settings}),
                ("queue.change", {"queue": "a/1", "settings": settings}),
                ("dead.redrive", {"queue": "a/1", **redrive}),
            )

    assert [(status, body["name"]) for status, body in run(on_stream())] == 3 * [(403, "b/1")]
    stats = send(guarded, "ops", "GET", f"{other}/stats").body
    assert (stats["ready"], stats["leased"]) == (1, 1)


def test_audit_log__has_the_same_line_over_http_and_streams_and_no_token(guarded):
    queue, everything = {"queue": "a/audit"}, {"all": True}
    path = "queues/a%2Faudit"
    deletions = {
        "queue_purged": ("POST", f"{path}/purge", None, "purge", queue),
        "messages_withdrawn": ("POST", f"{path}/withdraw", {"ids": ["0-9"]}, "withdraw", queue),
        "dead_letters_dropped": ("POST", f"{path}/dead/drop", everything, "dead.drop", queue),
        "queue_deleted": ("DELETE", path, None, "queue.delete", queue),
        "cache_keys_deleted key": ("DELETE", "cache/a%2Faudit", None, "delete", {"key": "a/audit"}),
        "cache_keys_deleted keys":
            ("POST", "cache:delete", {"keys": ["a/audit"]}, "delete_many", {}),
        "cache_tags_invalidated": ("POST", "cache:forget", {"tags": ["a/audit"]}, "forget", {}),
        "cache_prefix_deleted":
            ("POST", "cache:delete-prefix", {"prefix": "a/audit"}, "delete_prefix", {}),
        "access_denied": ("DELETE", "queues/b%2Faudit", None, "queue.delete", {"queue": "b/audit"}),
    }  # fmt: skip

    async def on_stream(role, op, args):
        url = f"{guarded.url(f'{role}-1')}/v1/{role.replace('queue', 'queues')}:stream"
        async with aiohttp.ClientSession(headers=bearer_of("team")) as http:
            await RawStream(await http.ws_connect(url)).one(op, **args)

    def new_lines(action):
        send(guarded, "ops", "PUT", path, {})
        before = set(logs(guarded).splitlines())
        action()
        lines = [line for line in logs(guarded).splitlines() if line not in before]
        return [
            re.sub(r'.* audit | operation=("[^"]*"|\S*)', "", x) for x in lines if " audit " in x
        ]

    for event, (method, route, body, op, args) in deletions.items():
        role, stream_args = route[:5], args | (body or {})
        [line] = new_lines(lambda: send(guarded, "team", method, route, body))  # noqa: B023
        assert line.startswith(f"{event.split()[0]} by=team address=127.0.0.1 ")
        assert re.search("[ab]/audit.* status=", line)
        assert new_lines(lambda: run(on_stream(role, op, stream_args))) == [line]  # noqa: B023
    [line] = new_lines(lambda: send(guarded, "ops", "DELETE", "locks/a%2Faudit?reason=stuck"))
    assert line.startswith("lock_broken by=ops address=127.0.0.1 lock=a/audit reason=stuck")
    [line] = new_lines(lambda: send(guarded, "stranger", "GET", "locks"))
    assert line.startswith("access_denied by=127.0.0.1 address=127.0.0.1 status=401")
    assert "secret-of" not in logs(guarded)


def test_expiry__ends_a_long_poll_and_stops_the_sdk(guarded):
    def with_expiry(time):
        return [*TOKENS, token_entry("guest", "a/", until=time.isoformat())]

    async def main():
        async with connect(guarded.endpoints(), token=secret_of("guest")) as client:
            queue = client.queue("a/expiry")
            await queue.create()
            receiving = asyncio.create_task(queue.receive(wait=600))
            consumers = "queues/a%2Fexpiry/consumers"
            await until(lambda: send(guarded, "ops", "GET", consumers).body["total"])
            soon = with_expiry(datetime.now(UTC) + timedelta(seconds=4))
            await asyncio.to_thread(write_tokens, guarded, soon)
            with pytest.raises(Unauthenticated, match="'guest' expired at"):
                await receiving

    write_tokens(guarded, with_expiry(datetime.now(UTC) + timedelta(days=1)))
    run(main())
    assert "connections_closed by=guest reason=expired" in logs(guarded)
    assert "'guest' expired at" in send(guarded, "guest", "GET", "queues").body["detail"]


def test_lost_prefix__does_not_leave_the_sdks_locks_held(guarded):
    def state(name):
        return send(guarded, "ops", "GET", f"locks/{quote(name, safe='')}").body

    async def main():
        async with (
            connect(guarded.endpoints(), token=secret_of("mover")) as mover,
            connect(guarded.endpoints(), token=secret_of("ops")) as ops,
            mover.lock("kept/leader"),
        ):
            async with ops.lock("lost/awaited"), mover.lock("lost/held"):
                waiting = asyncio.create_task(mover.lock("lost/awaited", wait=600).acquire())
                await until(lambda: state("lost/awaited")["waiting"])
                narrowed = [*TOKENS, token_entry("mover", "kept/")]
                await asyncio.to_thread(write_tokens, guarded, narrowed)
                with pytest.raises(Forbidden):
                    await waiting
            assert state("lost/held")["state"] == "free"
            async with ops.lock("lost/awaited", wait=30):
                assert state("kept/leader")["state"] == "held"

    write_tokens(guarded, [*TOKENS, token_entry("mover", "kept/", "lost/")])
    run(main())


def test_lost_prefix__does_not_leave_a_calling_threads_wait_behind(guarded):
    def cycle(client, name, wait=5):
        with client.lock(name, wait=wait):
            pass

    def waiting():
        return send(guarded, "ops", "GET", "locks/lost%2Fdirect").body["waiting"]

    write_tokens(guarded, [*TOKENS, token_entry("mover", "kept/", "lost/")])
    with (
        ThreadPoolExecutor(1) as threads,
        sync.connect(guarded.endpoints(), token=secret_of("mover")) as mover,
        sync.connect(guarded.endpoints(), token=secret_of("ops")) as ops,
    ):
        with ops.lock("lost/direct"):
            warm_up(mover, lambda: cycle(mover, "kept/warm-up"))
            with io_thread_stopped(mover):
                waiter = threads.submit(cycle, mover, "lost/direct", 600)
                wait_until("the calling thread waits", waiting)
            write_tokens(guarded, [*TOKENS, token_entry("mover", "kept/")])
            with pytest.raises(Forbidden):
                waiter.result()
        cycle(ops, "lost/direct", 30)
        cycle(mover, "kept/leader")


def test_emptied_file__lets_nobody_in_and_says_so_until_it_is_restored(guarded):
    path = Path(guarded.env["AUTH_TOKENS_FILE"])
    urls = [guarded.url(name) for name in guarded.all_names()]

    def readiness():
        return {request("GET", f"{url}/readyz").status for url in urls}

    def node_status():
        return request("GET", f"{urls[0]}/v1/node", headers=bearer_of("ops")).body

    path.write_text("[{")
    wait_until("the failed reload", lambda: node_status().get("tokens_reload_failed"), 60)
    path.write_text("")
    wait_until("the alarm", lambda: readiness() == {503}, 60)
    assert "dss_auth_tokens 0" in request("GET", f"{urls[0]}/metrics").body.decode()
    assert send(guarded, "ops", "GET", "queues").status == 401
    status = dss(
        "status", env={"DSS_ENDPOINTS": guarded.endpoints(), "DSS_TOKEN": secret_of("ops")}
    )
    assert (status.returncode, "no valid token" in status.stderr) == (1, True)
    write_tokens(guarded, TOKENS)
    assert readiness() == {200}
    assert "tokens_reload_failed" not in node_status()
    assert "unexpected_error" not in logs(guarded)
