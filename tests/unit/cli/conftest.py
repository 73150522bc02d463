"""Fixtures for the tests of the `dss` command."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from helpers.fakes.http_node import Node


@pytest.fixture
def serve() -> Iterator[Callable[..., Node]]:
    """Yield a function that starts a fake node. All nodes are stopped after the test."""
    nodes: list[Node] = []

    def start(replies: dict[str, Any]) -> Node:
        nodes.append(Node(replies))
        return nodes[-1]

    yield start
    for node in nodes:
        node.shutdown()
        node.server_close()
