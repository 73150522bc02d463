"""The queue client against nodes of an older release that lack some operations or fields."""

import pytest

from dss.base.errors import Conflict, Invalid
from dss.client.queues.queue import Queue
from dss.client.transport.channel import Channel
from helpers.fakes.stream_node import FakeNode, run_with_fake_node

UNKNOWN = (422, {"code": "invalid", "message": "unknown op 'x'; known: send"})
ADVICE = "the node is older than this client: upgrade the nodes first"


def test_unknown_operation__names_the_remedy_and_is_not_replaced() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.responses = [UNKNOWN]
        with pytest.raises(Conflict, match=ADVICE) as raised:
            await Queue(channel, "q").release("1-1-1")
        assert raised.value.code == "feature_level"
        assert [op for op, _ in node.requests] == ["release"]

    run_with_fake_node(scenario)


def test_unknown_route__does_not_pass_for_a_missing_message() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        node.handshake_status = 400
        node.responses = [
            (404, {"code": "not_found", "detail": "no route POST /v1/queues/q/withdraw"})
        ]
        with pytest.raises(Conflict, match=ADVICE):
            await Queue(channel, "q").withdraw("1-1")

    run_with_fake_node(scenario)


def test_unknown_field__may_be_the_callers_error_or_need_an_upgrade() -> None:
    async def scenario(node: FakeNode, channel: Channel) -> None:
        message = "field 'x': Object contains unknown field `x`"
        node.responses = [(422, {"code": "invalid", "message": message, "field": "x"})]
        with pytest.raises(Invalid, match=f"field 'x'.* If that name is correct, {ADVICE}"):
            await Queue(channel, "q").create(x=6)

    run_with_fake_node(scenario)
