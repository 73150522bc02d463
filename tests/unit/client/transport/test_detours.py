"""Which nodes a refused cache request visits."""

from unittest.mock import Mock

import pytest

from dss.base.errors import Indeterminate, Unavailable
from dss.client.transport import channel, detours
from dss.client.transport.discovery import Nodes
from dss.client.transport.routing import CacheRouting
from helpers.waiting import run

OK = 200, {}


def refusal(code="home_unavailable", **extra):
    return 503, {"code": code, "message": "refused", **extra}


class World:
    """Cache nodes with fixed responses. The client is connected to `a`, and never retries."""

    def __init__(self, monkeypatch, delay_s=0.0, **responses):
        self.now_s, self.visits = 1.0, ""
        self.delay_s, self.responses = delay_s, responses
        for module in (channel, detours):
            monkeypatch.setattr(module, "clock_s", lambda: self.now_s)
        stream = self.stream("a")
        routes = detours.Detours(stream, Mock(others=lambda *_: ["b", "c"]), Mock())
        routes.streams = self
        self.channel = channel.Channel(CacheRouting(stream, stream, routes), Mock(), Mock())

    def stream(self, node):
        async def request(*_):
            self.visits += node
            self.now_s += self.delay_s
            return self.responses[node]

        return Mock(request=request, no_websockets=False)

    async def get(self, node, wait_s):
        return self.stream(node) if node in self.responses else None

    def write(self):
        self.visits = ""
        run(self.channel.call_unchecked("set", {"key": "k"}, lambda *_: False))
        return self.visits


def test_named_home__is_remembered_for_a_while(monkeypatch):
    world = World(monkeypatch, a=refusal(home="c"), b=OK, c=OK)
    assert [world.write(), world.write()] == ["ac", "c"]
    world.now_s += detours.REMEMBER_S
    assert world.write() == "ac"
    world.responses = {"a": OK}
    assert world.write() == "a"


@pytest.mark.parametrize("code", detours.REFUSALS)
def test_no_named_home__tries_the_other_nodes(monkeypatch, code):
    world = World(monkeypatch, a=refusal(code), b=refusal(code), c=OK)
    assert [world.write(), world.write()] == ["abc", "c"]


def test_slow_refusals__each_attempt_visits_only_the_next_node(monkeypatch):
    world = World(monkeypatch, 2.0, **dict.fromkeys("abc", refusal("memory_unavailable")))
    for node in "abca":
        with pytest.raises(Unavailable):
            world.write()
        assert world.visits == node


@pytest.mark.parametrize(
    ("response", "error"), [(refusal(home="b"), Unavailable), ((504, {}), Indeterminate)]
)
def test_loop_or_unknown_outcome__ends_the_detour(monkeypatch, response, error):
    world = World(monkeypatch, a=refusal(), b=response, c=OK)
    with pytest.raises(error):
        world.write()
    assert world.visits == "ab"


def test_home_that_discovery_does_not_list__only_the_given_endpoints_are_tried():
    nodes = Nodes(Mock(), ["https://127.0.0.1:1"])
    assert set(run(nodes.attempts_at("http://127.0.0.1:2", "cache"))) == {"https://127.0.0.1:1"}
