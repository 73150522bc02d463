"""Polls the nodes' `/readyz` and Raft status, for the progress lines and table of `dss up`."""

import asyncio
import json
from collections.abc import Sequence
from typing import Any

import aiohttp
import msgspec

from dss.base.ids import LOCK_GROUP
from dss.local.partition_summary import summarize_partitions

_TIMEOUT = aiohttp.ClientTimeout(total=2)
"""The timeout for one probe. A local node that takes longer is treated as not ready."""


class NodeView(msgspec.Struct, frozen=True):
    """The latest probe result for one node. `problem` is why it is not ready, or "" if it is."""

    name: str
    role: str
    url: str
    problem: str = "not probed yet"
    groups: tuple[dict[str, Any], ...] = ()
    """The Raft groups from the node's `GET /v1/raft/status`. Empty for cache nodes."""

    @property
    def ready(self) -> bool:
        return not self.problem

    def state(self) -> str:
        """Return the text for this node's `state` column in the table that `dss up` prints."""
        if self.problem:
            return self.problem
        if self.role == "lock":
            return next(
                (str(g["role"]) for g in self.groups if g["group_id"] == LOCK_GROUP), "ready"
            )
        if self.role == "queue":
            return summarize_partitions(self.name, self.groups)
        return "ready"


async def probe_all(session: aiohttp.ClientSession, nodes: Sequence[NodeView]) -> list[NodeView]:
    """Query the readiness of all nodes concurrently, and return the result for each."""
    return list(await asyncio.gather(*(_probe(session, node) for node in nodes)))


async def _probe(session: aiohttp.ClientSession, node: NodeView) -> NodeView:
    try:
        status, body = await _get(session, f"{node.url}/readyz")
        if status != 200:
            return msgspec.structs.replace(node, problem=_reason(status, body))
        groups: tuple[dict[str, Any], ...] = ()
        if node.role != "cache":
            status, body = await _get(session, f"{node.url}/v1/raft/status")
            if status == 200 and isinstance(body, dict):
                groups = tuple(body["groups"])
        return msgspec.structs.replace(node, problem="", groups=groups)
    except TimeoutError:  # must come first: aiohttp's timeouts are also ClientErrors
        return msgspec.structs.replace(node, problem="not responding")
    except aiohttp.ClientError:
        return msgspec.structs.replace(node, problem="not listening yet")


async def _get(session: aiohttp.ClientSession, url: str) -> tuple[int, Any]:
    async with session.get(url, timeout=_TIMEOUT) as response:
        text = await response.text()
        try:
            return response.status, json.loads(text)
        except ValueError:
            return response.status, text


def _reason(status: int, body: Any) -> str:
    """Extract a one-line reason from a failed `/readyz` response."""
    if isinstance(body, dict):
        for member in ("detail", "message", "reason", "title"):
            if body.get(member):
                return str(body[member]).splitlines()[0]
    if isinstance(body, str) and body.strip():
        return body.strip().splitlines()[0][:200]
    return f"not ready (HTTP {status})"


def leader_line(lock_nodes: Sequence[NodeView]) -> str | None:
    """Return text such as `leader lock-2, term 1`, or None if the lock nodes have no leader."""
    leading = [
        (int(group["term"]), node.name)
        for node in lock_nodes
        for group in node.groups
        if group["group_id"] == LOCK_GROUP and group["role"] == "leader"
    ]
    if not leading:
        return None
    term, name = max(leading)  # a deposed leader may still claim an older term
    return f"leader {name}, term {term}"


def partitions_led(queue_nodes: Sequence[NodeView]) -> int:
    """Return the number of partitions that have a leader."""
    led = {
        int(group["group_id"])
        for node in queue_nodes
        for group in node.groups
        if group["role"] == "leader"
    }
    return len(led)
