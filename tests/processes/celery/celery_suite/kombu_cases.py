"""Applies kombu's transport tests to DSS. This module runs inside kombu's source tree."""

import os
import socket
from uuid import uuid4

import kombu
import pytest
from t.integration import common


@pytest.fixture
def connection():
    options = {"global_keyprefix": f"{uuid4().hex}/"}
    with kombu.Connection(os.environ["TEST_BROKER"], transport_options=options) as made:
        yield made


@pytest.fixture
def invalid_connection():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))  # It does not listen, so it refuses connections.
        yield kombu.Connection(f"dss://127.0.0.1:{reserved.getsockname()[1]}")


class test_basics(common.BasicFunctionality):
    pass


class test_exchange_types(common.BaseExchangeTypes):
    pass


class test_time_to_live(common.BaseTimeToLive):
    pass


class test_priority(common.BasePriority):
    pass


class test_message(common.BaseMessage):
    pass


class test_event_loop(common.BaseEventLoop):
    pass


def test_declared_queue__is_fair_only_on_request(connection):
    connection.default_channel.queue_declare("probe")
    opened = connection.connection
    settings = opened.dss.run(lambda _: opened.queues["probe"].settings())
    assert settings["fair"] == bool(os.environ.get("FAIR_QUEUES"))
