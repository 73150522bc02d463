"""Takes a cache request to another node if the first cannot reach the key's home or the store.

Such a refusal means that the request had no effect. What follows depends on what it names:

* A `home`: the request goes to that node.
* A `home` and a `tag_check`: the client checks the tag at that node, and repeats the request with
  the result (services/cache/tags.py). A result is never reused, because it would miss a `forget`.
* Nothing: the request goes to each other node in turn. After QUICK_S, the remaining nodes are left
  to the next attempt, so a failure that all nodes share takes about as long as at one node.

The whole detour counts as one attempt, so it also works while the circuit breaker is open.
"""

from collections.abc import Callable
from typing import Any, Final

from dss.base.errors import DssError, Unavailable
from dss.base.limits import CACHE_TAGS_MAX
from dss.base.slots import slot_of
from dss.client.clock import clock_s
from dss.client.errors import error_of
from dss.client.transport.base import LateResponseHandler, Response, Transport
from dss.client.transport.discovery import Nodes
from dss.client.transport.health import CONNECT_S
from dss.client.transport.http import HttpTransport
from dss.client.transport.node_streams import NodeStreams
from dss.client.transport.stream import Stream

REFUSALS: Final = ("home_unavailable", "memory_unavailable")
REMEMBER_S: Final = 5.0
"""How long requests for the same hash slot start at the node to which a detour has led."""
QUICK_S: Final = 0.25
_SCANS: Final = ("keys", "delete_prefix")


class Detours:
    """The connections and the remembered nodes that one client's detours share.

    Attributes:
        routes: by hash slot or by the name of a scan, a node's id and when to forget it. The
            dict is never replaced, because `CacheRouting` shares it.
    """

    def __init__(self, default: Stream, nodes: Nodes, open_stream: Callable[[str], Stream]) -> None:
        self.routes: dict[int | str, tuple[str, float]] = {}
        self.streams = NodeStreams("cache", nodes, open_stream)
        self._default = default
        self._nodes = nodes
        self._until_s = 0.0

    def remembered(self, op: str, args: dict[str, Any]) -> str:
        """Return the node at which a request should start, or "" for the default. Thread-safe."""
        now_s = clock_s()
        if now_s >= self._until_s:
            self.routes.clear()
        node_id, until_s = self.routes.get(_subject(op, args), ("", 0.0))
        return node_id if now_s < until_s else ""

    def remember(self, op: str, args: dict[str, Any], node_id: str) -> None:
        """Start similar requests at this node, or with "" at the default node."""
        subject = _subject(op, args)
        if node_id and subject != "":
            self._until_s = clock_s() + REMEMBER_S
            self.routes[subject] = node_id, self._until_s
        else:
            self.routes.pop(subject, None)

    def after(self, node_id: str) -> list[str]:
        """Return all other nodes in the order in which to try them. "" is the default node."""
        ids = ["", *self._nodes.others("cache", self._default.endpoint)]
        at = ids.index(node_id) if node_id in ids else 0
        return ids[at + 1 :] + ids[:at]


class Detour:
    """The `Transport` for one attempt of one request.

    Args:
        default: the channel's stream, or its HTTP transport while WebSockets are refused.
        started_s: when the attempt started, on `clock_s()`.
        refusal: the default node's refusal, if the attempt started there.
    """

    def __init__(
        self,
        detours: Detours,
        default: Transport,
        started_s: float,
        refusal: DssError | None = None,
    ) -> None:
        self._detours = detours
        self._default = default
        self._transport = default
        self._started_s = started_s
        self._refusal = refusal
        self._node_id = ""
        self._visited = set() if refusal is None else {""}

    async def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Response:
        """Send the request from node to node until one executes it. See `Transport.request`."""
        refusal = self._refusal
        if op == "forget" and len(args["tags"]) > 1:  # The tags may have different homes.
            return await self._forget_each(args["tags"])
        if refusal is None:
            await self._start_at(self._detours.remembered(op, args))
        while True:
            if refusal is not None and "tag_check" in refusal.extra:
                args = await self._with_tag_state(args, refusal)
            elif refusal is not None and not await self._move_on(op, args, refusal):
                raise refusal
            try:
                response = await self._transport.request(op, args, on_late_response)
                if response[0] < 500:
                    return response
                raise error_of(*response)
            except DssError as error:
                if error.status >= 500 and "tag_check" not in error.extra:
                    self._detours.remember(op, args, "")
                if error.code in REFUSALS:
                    refusal = error
                elif refusal is None or "tag_check" in refusal.extra or not _is_down(error):
                    raise

    async def _start_at(self, first: str) -> None:
        for node_id in (first, *self._detours.after(first)):
            if await self._move(node_id, QUICK_S):
                return

    async def _move_on(self, op: str, args: dict[str, Any], refusal: DssError) -> bool:
        """Choose the next node after a refusal. Return False if this attempt must fail."""
        home = refusal.extra.get("home")
        for node_id in [home] if home else self._detours.after(self._node_id):
            if node_id in self._visited:
                continue
            wait_s = CONNECT_S if home else self._started_s + QUICK_S - clock_s()
            if wait_s <= 0 or await self._move(node_id, wait_s):
                self._detours.remember(op, args, node_id)
                return wait_s > 0
        return False

    async def _move(self, node_id: str, wait_s: float) -> bool:
        self._visited.add(node_id)
        transport = await self._transport_to(node_id, wait_s)
        if transport is not None:
            self._node_id = node_id
            self._transport = transport
        return transport is not None

    async def _transport_to(self, node_id: str, wait_s: float) -> Transport | None:
        if not node_id:
            return self._default
        if isinstance(self._default, HttpTransport):
            return self._default.to_node(node_id)
        return await self._detours.streams.get(node_id, wait_s)

    async def _with_tag_state(self, args: dict[str, Any], refusal: DssError) -> dict[str, Any]:
        """Add the state of the tag that a node could not read, or else raise its refusal."""
        states = args.get("tag_states", ())
        home = await self._transport_to(refusal.extra["home"], CONNECT_S)
        if home is None or "key" not in args or len(states) >= 2 * CACHE_TAGS_MAX:
            raise refusal
        try:
            status, body = await home.request("check_tag", refusal.extra["tag_check"])
        except DssError as error:
            raise refusal from error
        if status != 200:
            raise refusal from error_of(status, body)
        return {**args, "tag_states": [*states, body["state"]]}

    async def _forget_each(self, tags: list[str]) -> Response:
        for tag in tags:
            detour = Detour(self._detours, self._default, self._started_s)
            response = await detour.request("forget", {"tags": [tag]})
            if response[0] >= 400:
                break
        return response


def _is_down(error: DssError) -> bool:
    """Return True for an error that says less about the request than an earlier refusal."""
    return error.code == Unavailable.code


def _subject(op: str, args: dict[str, Any]) -> int | str:
    """Return what requests with the same best node have in common, or "" if there is nothing."""
    key = args.get("key")
    return slot_of(key) if type(key) is str else op if op in _SCANS else ""
