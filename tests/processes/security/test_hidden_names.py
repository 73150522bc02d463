"""A credential shows neither session ids nor the names of queues that it does not grant."""

import json
import re
from urllib.parse import urlencode

import pytest

from dss.client.sync import connect
from dss.server.config.metrics_token import metrics_token
from helpers.inputs.token_specs import bearer_of, secret_of, token_entry
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import request
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

ENTRIES = [
    token_entry("app"),
    token_entry("viewer", role="viewer"),
    token_entry("reader", "", actions=["cache.read"]),
    token_entry("split", "django:", "flask:a:", "z", actions=["cache.read"]),
    token_entry("site", "django:shop:", actions=["cache.write"]),
    token_entry("team", "team/", role="viewer", actions=["queue.describe"]),
    token_entry("expired", until="2020-01-01T00:00:00Z"),
]
ID = "k3y0fz9q7w1m5x8c2v6b4n0j7h3g5d1s"
ENGINE = "django:shop:shop:1:django.contrib.sessions.cache"
SESSIONS = [
    f"{ENGINE}{ID}",
    f"{ENGINE}d_db{ID}",
    f"django:shop:shop:1:custom:{ID}",
    f"flask:a:session:{ID}",
    f"flask:a:{ID}",
]
INDEX = "django:shop:#dss-large"
ORDINARY = ["a", INDEX, "django:shop:shop:1:a", "django:shop:shop:1:price", "z"]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hidden")
    made = Serve(folder)
    try:
        made.start(AUTH_TOKENS=json.dumps(ENTRIES), NO_AUTH="1")
        with connect(made.url, token=secret_of("app")) as client:
            client.cache.set_many(dict.fromkeys([*SESSIONS, *ORDINARY], 1))
            for name in ("team/mail", "payroll"):
                client.queue(name).create()
                client.queue(name).send("letter")
        yield made
    finally:
        made.kill()


def get(server, token, path, **query):
    return request("GET", f"{server.url}{path}?{urlencode(query)}", headers=bearer_of(token))


def listed(server, token, **query):
    """Return the keys of all pages, and the cursors between them."""
    keys, cursors = [], [""]
    while cursors[-1] is not None:
        page = get(server, token, "/v1/cache:keys", after=cursors[-1], **query).body
        keys += page["keys"]
        cursors.append(page["next"])
    return sorted(keys), cursors


@pytest.mark.parametrize("limit", [1, 2, 1_000])
@pytest.mark.parametrize("token", ["viewer", "reader", "split"])
def test_read_only_token__lists_all_keys_except_sessions(server, token, limit):
    keys, cursors = listed(server, token, limit=limit)
    assert keys == (ORDINARY[1:] if token == "split" else ORDINARY)
    assert ID[:17] not in str(cursors)


def test_token_that_may_write_sessions__lists_them(server):
    assert listed(server, "app")[0] == sorted([*SESSIONS, *ORDINARY])
    assert listed(server, "site", prefix=ENGINE)[0] == sorted(SESSIONS[:2])
    assert SESSIONS[0] in listed(server, "site")[0]


@pytest.mark.parametrize("start", [ENGINE, "flask:a:"])
@pytest.mark.parametrize("argument", ["prefix", "after"])
def test_viewer__gets_the_same_response_for_a_right_and_a_wrong_guess(server, start, argument):
    replies = [
        get(server, "viewer", "/v1/cache:keys", limit=1, **{argument: start + guess})
        for guess in ("0", ID[0], "zz")
    ]
    assert replies[0].body == replies[1].body == replies[2].body
    assert replies[0].status == (403 if argument == "prefix" else 200)


def test_index_of_large_values__needs_write_access(server):
    readers = {"viewer": 403, "reader": 403, "site": 200, "app": 200}
    assert {
        name: get(server, name, "/v1/cache:value", key=INDEX).status for name in readers
    } == readers
    batch = {"keys": [INDEX]}
    url = f"{server.url}/v1/cache:get"
    assert request("POST", url, batch, headers=bearer_of("reader")).status == 403


def test_audit_log__shortens_the_keys_of_sessions(server):
    assert get(server, "team", "/v1/cache:value", key=SESSIONS[0]).status == 403
    missing = {"keys": [f"{key}x" for key in SESSIONS]}
    request("POST", f"{server.url}/v1/cache:delete", missing, headers=bearer_of("app"))
    wait_until("the audit line", lambda: "cache_keys_deleted" in server.log())
    assert "django.contrib.session…" in server.log()
    assert ID[:17] not in server.log()


def queues_in(server, path, headers):
    reply = request("GET", server.url + path, headers=headers)
    assert reply.status == 200
    return sorted(set(re.findall(r'queue="([^"]*)"', reply.body.decode())))


@pytest.mark.parametrize("path", ["/metrics", "/nodes/queue-1/metrics"])
def test_metrics__name_only_the_queues_that_the_token_may_describe(server, path):
    aliases = queues_in(server, path, {})
    assert [re.sub(r"\d+", "", alias) for alias in aliases] == ["hidden//"] * 2
    for token in ("unknown", "expired", "site"):
        assert queues_in(server, path, bearer_of(token)) == aliases
    alias, name = queues_in(server, path, bearer_of("team"))
    assert (alias in aliases, name) == (True, "team/mail")
    assert queues_in(server, path, bearer_of("viewer")) == ["payroll", "team/mail"]


def test_metrics_token__names_the_queues_and_grants_nothing_else(server):
    [file] = server.data.glob("*secret*")
    headers = {"Authorization": f"Bearer {metrics_token(file.read_text().strip())}"}
    assert queues_in(server, "/metrics", headers) == ["payroll", "team/mail"]
    assert request("GET", f"{server.url}/v1/queues", headers=headers).status == 401


def test_routes_without_a_token__name_no_queue(server):
    paths = ("/healthz", "/readyz", "/metrics", "/docs", "/v1/node", "/v1/queues", "/nothing")
    for node in ("", "/nodes/lock-1", "/nodes/queue-1", "/nodes/cache-1"):
        for path in paths:
            assert "payroll" not in str(request("GET", server.url + node + path).body)
