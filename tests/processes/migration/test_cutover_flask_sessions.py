"""A rolling move of Flask-Session from a real Redis to DSS, and back.

The rule: processes in two neighbouring steps agree on every login and logout.
"""

import copy
from concurrent.futures import ThreadPoolExecutor, wait
from itertools import pairwise
from uuid import uuid4

import pytest
import redis
from flask import Flask, request, session
from flask_session import Session

from dss.base.errors import Conflict, Invalid
from dss.flask import DssCache, MirroredSessions
from helpers.processes.backing_stores import redis_server
from helpers.processes.free_ports import free_port

pytestmark = pytest.mark.slow


class Site:
    def __init__(self, store, format_name):
        self.app, self.store = Flask("shop"), store
        kind = "redis" if isinstance(store, redis.Redis) else "cachelib"
        self.app.config.update(
            {f"SESSION_{kind.upper()}": store}, SESSION_TYPE=kind, TESTING=True,
            SESSION_SERIALIZATION_FORMAT=format_name, SESSION_REFRESH_EACH_REQUEST=False,
        )  # fmt: skip
        Session(self.app)

        @self.app.route("/", methods=["GET", "POST", "DELETE"])
        def account():
            if request.method == "POST":
                session["user"] = "known"
            elif request.method == "DELETE":
                session.clear()
            return session.get("user", "")

    def call(self, method, cookie=""):
        client = self.app.test_client(use_cookies=False)
        return client.open(method=method, headers={"Cookie": cookie})

    def login(self):
        return self.call("POST").headers["Set-Cookie"].partition(";")[0]

    def synchronize(self, **options):
        with self.app.app_context():
            return self.store.synchronize(**options)


@pytest.fixture
def steps(request, cluster, tmp_path):
    cache = DssCache("secret", key_prefix=uuid4().hex, endpoints=cluster.endpoints())
    with redis_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as server:
        there = MirroredSessions(primary=server, mirror=cache)
        back = MirroredSessions(primary=cache, mirror=server)
        format_name = getattr(request, "param", "msgpack")
        yield [Site(store, format_name) for store in (server, there, back, cache)]
    cache._client.close()


@pytest.mark.parametrize("steps", ["msgpack", "json"], indirect=True)
def test_there_and_back__keeps_logins_logouts_and_ttls(steps):
    server, users = steps[0].store, {steps[0].login(): "known"}
    [first_key] = server.keys()
    server.expire(first_key, 5_000)
    server.sadd("session:visitors", "one")
    for old, new in pairwise([*steps, *reversed(steps[:-1])]):
        for first, second in ((old, new), (new, old)):
            users |= {first.login(): "known", (ended := first.login()): ""}
            second.call("DELETE", ended)
            for site in (first, second):
                assert {cookie: site.call("GET", cookie).text for cookie in users} == users
        if old in (steps[0], steps[-1]):
            assert new.synchronize(delete=True)["deleted"] >= 1
    assert 4_000 < server.ttl(first_key) < 5_005
    assert server.exists("session:visitors")


def test_a_copy_in_the_wrong_direction__logs_nobody_out(steps):
    cookie = steps[0].login()
    with pytest.raises(Invalid, match="delete=True"):
        steps[2].synchronize()
    assert steps[1].synchronize() == {"copied": 1}
    assert steps[3].call("GET", cookie).text == "known"


@pytest.mark.parametrize("step", [1, 2])
def test_other_data_with_the_same_prefix__is_neither_changed_nor_copied(steps, step):
    server, cache, cookie = steps[0].store, steps[3].store, steps[step].login()
    [key] = server.keys()
    session_id = key.decode().removeprefix("session:")
    others = {
        f"session:admin:{session_id}": server.get(key),
        f"session:admin_{session_id}": server.get(key),
        "session:count": b"not a session",
        b"session:\xff": b"1",
    }
    server.mset(others)
    foreign = copy.copy(cache)
    foreign._signing_keys = [b"another application"]
    foreign.set("session:theirs", {"user": 7})
    assert steps[step].synchronize(delete=True) == {"copied": 1, "skipped": 5}
    assert server.mget(others) == list(others.values())
    assert (foreign.get("session:theirs"), server.dbsize()) == ({"user": 7}, 5)
    assert [site.call("GET", cookie).text for site in steps] == ["known"] * 4


def test_a_wrong_secret_key__logs_nobody_out(steps):
    cookie = steps[2].login()
    steps[3].store._signing_keys = [b"wrong"]
    with pytest.raises(Invalid, match="SECRET_KEY"):
        steps[2].synchronize(delete=True)
    assert steps[0].call("GET", cookie).text == "known"


def test_a_session_that_the_mirror_does_not_keep__fails_the_copy(steps):
    steps[0].login()
    steps[1].store._mirror.set = lambda *_: True  # as if it were evicted at once
    with pytest.raises(Conflict, match="1 sessions still differ"):
        steps[1].synchronize()


def test_a_logout_during_the_copy__stays_in_effect(steps):
    cookie, mirror = steps[0].login(), steps[1].store._mirror
    with ThreadPoolExecutor(1) as pool:

        def set_after_logout(*args):
            wait([pool.submit(steps[1].call, "DELETE", cookie)], 0.5)  # It blocks on the lock.
            return steps[3].store.set(*args)

        mirror.set = set_after_logout
        steps[1].synchronize()
    assert [site.call("GET", cookie).text for site in steps] == [""] * 4


@pytest.mark.parametrize("call", [("get",), ("set", {}), ("delete",)], ids=lambda call: call[0])
def test_an_outage__does_not_reveal_the_session_id(call):
    cache = DssCache("secret", endpoints=f"http://127.0.0.1:{free_port()}", cache_wait=0.05)
    session_id = "aB3_-" * 8 + "xYz"
    with cache._client, pytest.raises(redis.ConnectionError) as caught:
        getattr(cache, call[0])(f"session:{session_id}", *call[1:])
    assert session_id not in f"{caught.value} {vars(caught.value)}"


def test_two_stores_of_one_kind__are_refused(steps):
    for site in (steps[0], steps[-1]):
        with pytest.raises(Invalid, match="needs one"):
            MirroredSessions(primary=site.store, mirror=site.store)
