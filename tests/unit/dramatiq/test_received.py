"""The message proxy that `DssBroker` passes to Dramatiq's middleware."""

from unittest.mock import Mock

import pytest

pytest.importorskip("dramatiq", reason="the extra `dramatiq` is not installed")

import dramatiq

from dss.client import Message
from dss.dramatiq.consumer import Received


def test_middleware_replaces_the_message__the_proxy_shows_the_new_fields() -> None:
    sent = dramatiq.Message("q", "actor", (1,), {}, {})
    proxy = Received(Mock(), "q", Message(id="0-1", receipt="0-1-1", body_bytes=sent.encode()))
    for message in (sent, dramatiq.Message("r", "other", (2,), {"a": 3}, {"b": 4})):
        if message is not sent:
            proxy._message = message
        assert {name: getattr(proxy, name) for name in message.asdict()} == message.asdict()


def test_middleware_sets_the_arguments__they_survive_a_replaced_message():
    sent = dramatiq.Message("q", "actor", ("sealed",), {}, {})
    proxy = Received(Mock(), "q", Message(id="0-1", receipt="0-1-1", body_bytes=sent.encode()))
    proxy.args, proxy.kwargs = ("opened",), {"user": 1}
    proxy._message = proxy._message.copy(options={"trace": "1"})
    assert (proxy.args, proxy.kwargs) == (("opened",), {"user": 1})
