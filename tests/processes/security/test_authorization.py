"""Every route and stream operation of real nodes, with every kind of token.

The operations come from the nodes: the routes from `/openapi.json`, and a stream's operations from
its error for an unknown one. An operation that is missing from the tables here fails the test.
"""

import json
import re
from itertools import product
from urllib.parse import quote

import aiohttp
import msgspec
import pytest

from helpers.clients.raw_stream import RawStream
from helpers.inputs.token_specs import bearer_of, token_entry
from helpers.processes.dss_up import Cluster, request
from helpers.waiting import run

pytestmark = pytest.mark.slow

NODE_ROLES = ("lock", "queue", "cache")
PUBLIC = ("GET /healthz", "GET /readyz")
ANY, ADMIN = "any token", "an admin token without a scope"
GRANTED_BY = {
    "lock.read": ["lock.read", "lock.acquire", "lock.break"],
    "lock.acquire": ["lock.acquire"],
    "lock.break": ["lock.break"],
    "queue.describe": [
        f"queue.{a}" for a in ["describe", "peek", "create", "send", "receive", "manage"]
    ],
    "queue.peek": ["queue.peek", "queue.manage"],
    "queue.create": ["queue.create", "queue.send", "queue.receive", "queue.manage"],
    "queue.send": ["queue.send"],
    "queue.receive": ["queue.receive"],
    "queue.manage": ["queue.manage"],
    "cache.read": ["cache.read", "cache.write"],
    "cache.write": ["cache.write"],
}
"""The actions that allow each action, as docs/reference/access-control.md lists them."""
TOKENS = {
    entry["name"]: entry
    for entry in (
        *(token_entry(role, role=role) for role in ("viewer", "client", "admin")),
        *(
            token_entry(f"scoped-{role}", "own/", role=role)
            for role in ("viewer", "client", "admin")
        ),
        *(token_entry(action, "own/", role="admin", actions=[action]) for action in GRANTED_BY),
        token_entry("expired", role="admin", until="2020-01-01T00:00:00Z"),
    )
}
REJECTED = (None, "wrong", "expired")

# NAME stands for a name inside or outside the scope. It follows an allowed name in each batch.
NAME = "NAME"
SESSION = {"session": 32 * "0"}
HOLD = SESSION | {"token": 1}
HEARTBEAT = {"worker": "w", "framework": "worker", "slots": 1}
DELIVERY = {"id": "0-1", "deliveries": 1}
RESULTS = "cache.read on dss/results/, which no scope here has"
TASK = {"id": "0-1", "by": "message"}
SCHEDULE = {"name": "a"}
NEW_SCHEDULE = SCHEDULE | {"cron": "@yearly", "body_text": "1"}
SCHEDULE_CHANGES = ("pause", "resume", "run", "delete")
RECEIPT = {"receipt": "0-1-1"}
SIGNAL = {"id": "a", "signal": "b"}
BATCH = ["own/first", NAME]
ON_ANY_NAME = (
    "POST /v1/locks/{name}/release", "POST /v1/locks/{name}/cancel",
    "/v1/locks:stream release", "/v1/locks:stream cancel",
)  # fmt: skip
"""The operations that need their action, but not on the name in the request."""
SETTLEMENTS = ("ack", "nack", "reject", "release", "extend")

# fmt: off
ROUTES = {
    **{f"GET /v1/{path}": (ANY, None) for path in (
        "cluster", "node", "raft/status", "raft/events", "ring", "partitions", "cache:stats",
        "locks:stream", "queues:stream", "cache:stream", "store")},
    "POST /v1/store/adopt": (ADMIN, {"installation": "a"}),
    "POST /v1/store/promote": (ADMIN, {"server": "a"}),
    "POST /v1/raft/backoff": (ADMIN, {"group_id": 999}),
    "POST /v1/raft/transfer": (ADMIN, {"group_id": 999}),
    "POST /v1/raft/events": (ADMIN, {"member": "x", "boot_id": "x", "by": "x", "reason": ""}),
    "POST /v1/raft/groups/{group_id}/mark": (ADMIN, {"backup": "a", "step": "end"}),
    "GET /v1/raft/groups/{group_id}/state": (ADMIN, None),
    "GET /v1/raft/groups/{group_id}/payloads": (ADMIN, None),
    "DELETE /v1/raft/groups/{group_id}/hold": (ADMIN, None),
    "GET /v1/raft/members": (ADMIN, None),
    "POST /v1/raft/members": (ADMIN, {"node_id": "lock-1"}),
    "DELETE /v1/raft/members/{node_id}": (ADMIN, None),
    "GET /v1/queue-nodes": (ADMIN, None),
    "POST /v1/queue-nodes": (ADMIN, {"node_id": "queue-1"}),
    "POST /v1/queue-nodes/{node_id}/remove": (ADMIN, {}),
    "POST /v1/queue-nodes/{node_id}/replace": (ADMIN, None),

    "POST /v1/sessions": ("lock.acquire", {}),
    "GET /v1/sessions/{session}": ("lock.acquire", None),
    "DELETE /v1/sessions/{session}": ("lock.acquire", None),
    "POST /v1/sessions/{session}/keepalive": ("lock.acquire", None),
    "POST /v1/locks:acquire": ("lock.acquire", SESSION | {"locks": BATCH}),
    **{f"POST /v1/locks/{{name}}/{op}": ("lock.acquire", SESSION) for op in ("acquire", "cancel")},
    **{f"POST /v1/locks/{{name}}/{op}": ("lock.acquire", HOLD)
       for op in ("release", "upgrade", "downgrade", "confirm")},
    "DELETE /v1/locks/{name}": ("lock.break", None),
    "POST /v1/locks/{name}/break": ("lock.break", {"tokens": [1]}),
    **{f"GET /v1/locks{path}": ("lock.read", None) for path in (
        "/{name}", "/{name}/explain", "/{name}/history", "?prefix=NAME", ":events?prefix=NAME",
        ":waits")},
    "POST /v1/locks/{name}/verify": ("lock.read", {"token": 1}),

    **{f"GET /v1/queues{path}": ("queue.describe", None)
       for path in (
           "?prefix=NAME", "/{name}", "/{name}/stats", "/{name}/history", "/{name}/consumers"
       )},
    **{f"GET /v1/queues/{{name}}/{path}": ("queue.peek", None)
       for path in ("messages", "keys", "key?key=a", "overrides", "dead", "dead/reasons")},
    "PUT /v1/queues/{name}": ("queue.manage", {}),
    "PATCH /v1/queues/{name}": ("queue.create", {}),
    "PATCH /v1/queues/{name}?settings": ("queue.manage", {"paused": False}),
    "DELETE /v1/queues/{name}": ("queue.manage", None),
    "POST /v1/queues/{name}/messages": ("queue.send", {"body": 1}),
    "POST /v1/queues/{name}/receive": ("queue.receive", {"wait_ms": 0}),
    **{f"POST /v1/queues/{{name}}/{op}": ("queue.receive", RECEIPT) for op in SETTLEMENTS},
    "POST /v1/queues/{name}/restore": (ADMIN, msgspec.msgpack.encode({"id": "x"})),
    "POST /v1/queues/{name}/pause": ("queue.receive", {"duration_ms": 1}),
    "POST /v1/queues/{name}/resume": ("queue.manage", None),
    "PATCH /v1/queues/{name}/key": ("queue.manage", {"key": "a"}),
    "POST /v1/queues/{name}/key/purge": ("queue.manage", {"key": "a"}),
    "POST /v1/queues/{name}/purge": ("queue.manage", None),
    "GET /v1/queues/{name}/preview?operation=purge": ("queue.manage", None),
    "PUT /v1/queues/{name}/schedule": ("queue.send", NEW_SCHEDULE),
    **{f"POST /v1/queues/{{name}}/schedule/{op}": ("queue.send", SCHEDULE)
       for op in SCHEDULE_CHANGES},
    **{f"GET /v1/queues{path}": ("queue.describe", None) for path in (
        "/{name}/schedule?name=a", "/{name}/schedules", ":schedules?queue_prefix=NAME")},
    "GET /v1/queues:workers?queue=NAME": ("queue.describe", None),
    **{f"GET /v1/queues:{one}?queue=NAME": ("queue.peek", None) for one in ("running", "finished")},
    "POST /v1/queues/{name}/runs/signal": ("queue.send", SIGNAL),
    "POST /v1/queues/{name}/runs/read": ("queue.receive", RECEIPT),
    "POST /v1/queues/{name}/runs/record": ("queue.receive", RECEIPT | {"writes": 0}),
    "POST /v1/queues/{name}/heartbeat": ("queue.receive", HEARTBEAT),
    "POST /v1/queues/{name}/interrupt": ("queue.manage", DELIVERY),
    "GET /v1/queues/{name}/tasks/status?id=0-1&by=message": ("queue.describe", None),
    "GET /v1/queues/{name}/tasks/history": ("queue.peek", None),
    **{f"POST /v1/queues/{{name}}/tasks/{op}": ("queue.manage", TASK)
       for op in ("cancel", "rerun")},
    "POST /v1/queues/{name}/tasks/cancel-many": ("queue.manage", {"name": "none"}),
    "GET /v1/queues/{name}/tasks/result?id=0-1": (RESULTS, None),
    "POST /v1/queues/{name}/promote": ("queue.manage", {"ids": ["0-1"]}),
    "POST /v1/queues/{name}/withdraw": ("queue.manage", {"id": "0-1"}),
    "POST /v1/queues/{name}/dead/redrive": ("queue.manage", {"all": True}),
    "POST /v1/queues/{name}/dead/drop": ("queue.manage", {"all": True}),

    **{f"{method} /v1/cache{path}": (action, None)
       for method, action in (("GET", "cache.read"), ("HEAD", "cache.read"),
                              ("PUT", "cache.write"), ("DELETE", "cache.write"))
       for path in ("/{key}", ":value?key=NAME")},
    "PUT /v1/cache:value?key=own%2Ftagged&tag=NAME": ("cache.write", None),
    "DELETE /v1/cache:value?key=NAME&claim=1": ("cache.write", None),
    **{f"GET /v1/cache{path}": ("cache.read", None)
       for path in ("/{key}/line", ":line?key=NAME", ":keys?prefix=NAME")},
    "POST /v1/cache:get": ("cache.read", {"keys": BATCH}),
    "POST /v1/cache:wait": ("cache.read", {"keys": dict.fromkeys(BATCH, 0), "wait_ms": 1}),
    "POST /v1/cache:set": ("cache.write", {"items": [{"key": k, "value": "1"} for k in BATCH]}),
    "POST /v1/cache:set?tags":
        ("cache.write", {"items": [{"key": "own/tagged", "value": "1", "tags": BATCH}]}),
    "POST /v1/cache:incr": ("cache.write", {"key": f"{NAME}-counter"}),
    "POST /v1/cache:touch": ("cache.write", {"key": NAME}),
    "POST /v1/cache:claim": ("cache.write", {"key": NAME, "wait_ms": 0}),
    "POST /v1/cache:check-tag": ("cache.read", {"tag": NAME, "generation": 1}),
    "POST /v1/cache:forget": ("cache.write", {"tags": BATCH}),
    "POST /v1/cache:delete": ("cache.write", {"keys": BATCH}),
    "POST /v1/backups/holds": (ADMIN, {"delta": 0}),
    "POST /v1/backups/copies": (ADMIN, {"after": 0, "through": 1}),
    "POST /v1/cache:export": (ADMIN, {"keys": BATCH}),
    "POST /v1/cache:delete-prefix": ("cache.write", {"prefix": NAME}),
}
"""The action that each request needs, and its body."""

LOCK, QUEUE, KEY = {"name": NAME}, {"queue": NAME}, {"key": NAME}
STREAMS = {
    "/v1/locks:stream": [
        ("session.create", "lock.acquire", {}),
        *((f"session.{op}", "lock.acquire", SESSION)
          for op in ("keepalive", "end", "get", "watch")),
        *((op, "lock.acquire", LOCK | SESSION) for op in ("acquire", "cancel")),
        *((op, "lock.acquire", LOCK | HOLD)
          for op in ("release", "upgrade", "downgrade", "confirm")),
        ("acquire_many", "lock.acquire", SESSION | {"locks": BATCH}),
        *((op, "lock.read", LOCK) for op in ("get", "explain", "history")),
        ("verify", "lock.read", LOCK | {"token": 1}),
        *((op, "lock.read", {"prefix": NAME}) for op in ("list", "events")),
        ("waits", "lock.read", {}),
        ("events.stop", "lock.read", {"subscription": 1}),
    ],
    "/v1/queues:stream": [
        ("queue.put", "queue.manage", QUEUE),
        ("queue.change", "queue.create", QUEUE),
        ("queue.change", "queue.manage", QUEUE | {"settings": {"paused": False}}),
        ("queue.list", "queue.describe", {"prefix": NAME}),
        *((f"queue.{op}", "queue.describe", QUEUE) for op in ("get", "stats", "consumers")),
        *((op, "queue.peek", QUEUE) for op in ("peek", "queue.keys", "dead.list", "dead.reasons")),
        ("send", "queue.send", QUEUE | {"body_json": "1"}),
        ("receive", "queue.receive", QUEUE | {"wait_ms": 0}),
        ("cancel", "queue.receive", {"request": 1}),
        *((op, "queue.receive", QUEUE | RECEIPT) for op in SETTLEMENTS),
        ("pause", "queue.receive", QUEUE | {"duration_ms": 1}),
        ("schedule.set", "queue.send", QUEUE | NEW_SCHEDULE),
        *((f"schedule.{op}", "queue.send", QUEUE | SCHEDULE) for op in SCHEDULE_CHANGES),
        ("schedule.get", "queue.describe", QUEUE | SCHEDULE),
        ("schedule.list", "queue.describe", QUEUE),
        ("queue.overrides", "queue.peek", QUEUE),
        ("run.signal", "queue.send", QUEUE | SIGNAL),
        ("run.read", "queue.receive", QUEUE | RECEIPT),
        ("run.record", "queue.receive", QUEUE | RECEIPT | {"writes": 0}),
        ("key.stats", "queue.peek", QUEUE | {"key": "a"}),
        *((op, "queue.manage", QUEUE | {"key": "a"}) for op in ("key.change", "key.purge")),
        ("resume", "queue.manage", QUEUE),
        ("heartbeat", "queue.receive", QUEUE | HEARTBEAT),
        ("interrupt", "queue.manage", QUEUE | DELIVERY),
        ("task.status", "queue.describe", QUEUE | TASK),
        ("task.history", "queue.peek", QUEUE),
        *((op, "queue.manage", QUEUE | TASK) for op in ("task.cancel", "task.rerun")),
        ("task.cancel_many", "queue.manage", QUEUE | {"name": "none"}),
        ("task.result", RESULTS, QUEUE | TASK),
        ("promote", "queue.manage", QUEUE | {"ids": ["0-1"]}),
        ("withdraw", "queue.manage", QUEUE | {"id": "0-1"}),
        *((op, "queue.manage", QUEUE | {"all": True}) for op in ("dead.redrive", "dead.drop")),
        *((op, "queue.manage", QUEUE) for op in ("purge", "queue.delete")),
    ],
    "/v1/cache:stream": [
        *((op, "cache.read", KEY) for op in ("get", "near_get")),
        ("get_many", "cache.read", {"keys": BATCH}),
        ("wait", "cache.read", {"keys": dict.fromkeys(BATCH, 0), "wait_ms": 1}),
        ("keys", "cache.read", {"prefix": NAME}),
        ("near_renew", "cache.read", {"fresh": True}),
        ("near_gone", "cache.read", {"number": 1}),
        ("node", "cache.read", {}),
        ("check_tag", "cache.read", {"tag": NAME, "generation": 1}),
        ("check_tag", "cache.write", {"tag": NAME, "generation": 0}),
        ("homes", "cache.read", {}),
        ("set", "cache.write", KEY | {"value": "1"}),
        ("set", "cache.write", {"key": "own/tagged", "value": "1", "tags": BATCH}),
        ("set_many", "cache.write", {"items": [{"key": key, "value": "1"} for key in BATCH]}),
        *((op, "cache.write", KEY) for op in ("incr", "touch", "delete")),
        ("claim", "cache.write", KEY | {"wait_ms": 0}),
        ("claim", "cache.write", {"key": "own/tagged", "wait_ms": 0, "tags": BATCH}),
        ("claim_back", "cache.write", KEY | {"claim": "1"}),
        ("forget", "cache.write", {"tags": BATCH}),
        ("delete_many", "cache.write", {"keys": BATCH}),
        ("delete_prefix", "cache.write", {"prefix": NAME}),
    ],
}
# fmt: on


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    env = {"AUTH_TOKENS": json.dumps(list(TOKENS.values())), "DSS_TOKEN": "secret-of-admin"}
    cluster = Cluster(tmp_path_factory.mktemp("authorization"), (1, 1, 1), env)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def expected(token, action, *, writes, is_foreign):
    """Return 401, 403 or "allowed"."""
    if token in REJECTED:
        return 401
    role, scope = TOKENS[token]["role"], TOKENS[token].get("allow")
    if (writes and role == "viewer") or (action in (ADMIN, "lock.break") and role != "admin"):
        return 403
    if scope is None or action == ANY:
        return "allowed"
    if action in (ADMIN, RESULTS) or is_foreign:
        return 403
    return "allowed" if scope[0]["actions"][0] in ("*", *GRANTED_BY[action]) else 403


def outcome(status):
    """A 422 is a mistake in this test's request, which could hide a missing check."""
    return status if status in (401, 403, 422) or status >= 500 else "allowed"


def with_name(args, name):
    def to_bytes(fields):
        return {k: v.encode() if k in ("value", "body_json") else v for k, v in fields.items()}

    return json.loads(json.dumps(args).replace(NAME, name), object_hook=to_bytes)


def names_for(text):
    return ("own/a", "other/a") if re.search("NAME|{name}|{key}", text) else ("own/a",)


def routes_of(cluster, role):
    paths = request("GET", cluster.url(f"{role}-1") + "/openapi.json").body["paths"]
    return {
        f"{method.upper()} {path}"
        for path, methods in paths.items()
        for method, operation in methods.items()
        # Other nodes check the token on the membership routes, and then respond with 421.
        if role in operation["x-roles"] or path.startswith("/v1/raft/members")
    }


@pytest.mark.smoke
def test_table__lists_exactly_the_routes_of_the_nodes(guarded):
    served = set().union(*(routes_of(guarded, role) for role in NODE_ROLES))
    assert served == {line.partition("?")[0] for line in (*ROUTES, *PUBLIC)}


async def try_route(http, base, line):
    """Yield a description of each wrong result of one request, over all tokens and names."""
    (method, template), (action, body) = line.split(), ROUTES[line]
    writes = method not in ("GET", "HEAD") or template.endswith(":stream")
    for name in names_for(f"{template}{body}"):
        path = re.sub("NAME|{name}|{key}", quote(name, safe=""), template)
        url = base + re.sub(r"{\w+}", "999", path)
        data = json.dumps(body).replace(NAME, name) if isinstance(body, dict) else body
        for token in (None, "wrong", *TOKENS):
            headers = bearer_of(token) if token else {}
            async with http.request(method, url, data=data, headers=headers) as response:
                is_foreign = name != "own/a" and line not in ON_ANY_NAME
                wanted = expected(token, action, writes=writes, is_foreign=is_foreign)
                if outcome(response.status) != wanted:
                    yield f"{line} on {name} with {token}: {response.status}, expected {wanted}"


@pytest.mark.smoke
@pytest.mark.parametrize("role", NODE_ROLES)
def test_every_route__allows_exactly_the_documented_tokens(guarded, role):
    base, served = guarded.url(f"{role}-1"), routes_of(guarded, role)

    async def main():
        async with aiohttp.ClientSession() as http:
            lines = [line for line in ROUTES if line.partition("?")[0] in served]
            return [wrong for line in lines async for wrong in try_route(http, base, line)]

    assert run(main(), 300) == []
    for line in PUBLIC:
        assert request("GET", base + line.split()[1]).status == 200


def test_console_proxy__gives_a_token_no_more_than_the_destination_does(guarded):
    lines = ("GET /v1/locks/{name}", "POST /v1/queues/{name}/purge", "POST /v1/cache:delete")

    async def main():
        async with aiohttp.ClientSession() as http:
            return [
                wrong
                for role, line in zip(NODE_ROLES, lines, strict=True)
                async for wrong in try_route(
                    http, f"{guarded.url('cache-1')}/ui/api/roles/{role}", line
                )
            ]

    assert run(main(), 300) == []


@pytest.mark.smoke
@pytest.mark.parametrize(("role", "path"), list(zip(NODE_ROLES, STREAMS, strict=True)))
def test_every_stream_operation__allows_exactly_the_documented_tokens(guarded, role, path):
    async def try_stream(http, token):
        try:
            headers = bearer_of(token) if token else {}
            ws = await http.ws_connect(guarded.url(f"{role}-1") + path, headers=headers)
        except aiohttp.WSServerHandshakeError as refusal:
            assert refusal.status == expected(token, ANY, writes=True, is_foreign=False)  # noqa: PT017
            return
        async with ws:
            stream = RawStream(ws)
            known = (await stream.one("unknown"))[1]["message"].partition("known: ")[2]
            assert set(known.split(", ")) == {op for op, _, _ in STREAMS[path]}
            for op, action, args in STREAMS[path]:
                for name in names_for(str(args)):
                    [(status, _)] = await stream.request_many((op, with_name(args, name)))
                    is_foreign = name != "own/a" and f"{path} {op}" not in ON_ANY_NAME
                    wanted = expected(token, action, writes=True, is_foreign=is_foreign)
                    if outcome(status) != wanted:
                        yield f"{op} on {name} with {token}: {status}, expected {wanted}"

    async def main():
        async with aiohttp.ClientSession() as http:
            tokens = (None, "wrong", *TOKENS)
            return [wrong for token in tokens async for wrong in try_stream(http, token)]

    assert run(main(), 300) == []


@pytest.mark.smoke
def test_status_of_a_task__shows_its_contents_only_to_a_token_that_may_peek(guarded):
    base, queue = guarded.url("queue-1"), "own/contents"

    def call(method, path, body=None, token="admin"):
        url = f"{base}/v1/queues/{quote(queue, safe='')}{path}"
        reply = request(method, url, body, headers=bearer_of(token))
        assert reply.status < 300, reply
        return reply.body

    def received():
        message = {"body": {"task": "secret", "args": ["secret"]}, "key": "secret"}
        call("POST", "/messages", message)
        return call("POST", "/receive", {"visibility_ms": 600_000})["messages"][0]

    call("PUT", "", {"history_ms": 600_000})
    failure = {"reason": "Secret: secret", "report": {"traceback": "secret"}}
    settlements = {
        "ack": failure | {"outcome": "failed"},
        "reject": failure,
        "nack": failure | {"delay_ms": 600_000},
        "release": {"reason": "secret", "delay_ms": 600_000},
    }
    ids = []
    for op, fields in settlements.items():
        message = received()
        call("POST", f"/{op}", {"receipt": message["receipt"], **fields})
        ids.append(message["id"])
    ids.append(received()["id"])
    attempt = {"id": ids[-1], "deliveries": 1, "running_ms": 1, "progress_json": '"secret"'}
    call("POST", "/heartbeat", HEARTBEAT | {"running": [attempt | {"name": "secret"}]})

    async def over_stream(token, args):
        async with (
            aiohttp.ClientSession(headers=bearer_of(token)) as http,
            http.ws_connect(f"{base}/v1/queues:stream") as ws,
        ):
            return (await RawStream(ws).one("task.status", **args))[1]

    for task_id, token in product(ids, (token for token in GRANTED_BY if "queue" in token)):
        args = {"queue": queue, "id": task_id, "notifications": True}
        for status in (
            call("GET", f"/tasks/status?id={task_id}&notifications=true", token=token),
            run(over_stream(token, args)),
        ):
            may_peek = token in GRANTED_BY["queue.peek"]
            assert status["state"] in ("failed", "waiting", "running")
            assert ("secret" in str(status).lower(), "notifications" in status) == (may_peek,) * 2
