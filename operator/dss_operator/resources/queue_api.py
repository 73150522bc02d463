"""The requests with which the operator reads and changes the queues of one cluster."""

import re
from http import HTTPStatus
from typing import Final
from urllib.parse import quote, urlencode

from dss.base.limits import LIST_ITEMS_MAX, QUEUES_MAX
from dss.base.names import has_dot_segment
from dss.deploy.resource_specs import camel_case
from dss_operator.changes.view import ClusterView
from dss_operator.clients.kube import Kube, LeaseNotHeld
from dss_operator.clients.node_client import NodeError
from dss_operator.resources.common import NotReady
from dss_operator.state import Object

NO_TARGET: Final = "the dead-letter queue does not exist. Create a DSSQueue for it"
_INVALID: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_ENTITY)


class Refusal(NotReady):
    """The nodes have refused settings.

    Attributes:
        is_conflict: True if the cause is the state of a queue, and not the settings themselves.
    """

    def __init__(self, message: str, *, is_conflict: bool) -> None:
        super().__init__("Refused", message)
        self.message = message
        self.is_conflict = is_conflict


class QueueApi:
    """Sends the requests of one reconcile, each to the first queue node that serves it."""

    def __init__(self, kube: Kube, view: ClusterView) -> None:
        self._kube = kube
        self._view = view
        self._hosts = [at for member, at in view.addresses.items() if member.startswith("queue-")]
        """The queue nodes that have not been unreachable."""
        self._failure = "none is ready"

    async def get(self, name: str) -> Object:
        """Return a queue's settings, or {} if it does not exist."""
        return await self._call("GET", _path(name))

    async def patch(self, name: str, settings: Object) -> Object:
        """Create a queue or change some of its settings, and return all of them."""
        return await self._call("PATCH", _path(name), settings)

    async def delete(self, name: str) -> None:
        await self._call("DELETE", _path(name))

    async def managers(self) -> dict[str, str]:
        """Return the name of each queue, and what manages it or else ""."""
        queues: dict[str, str] = {}
        cursor = ""
        for _ in range(0, QUEUES_MAX, LIST_ITEMS_MAX):
            query = urlencode({"limit": LIST_ITEMS_MAX, "cursor": cursor})
            page = await self._call("GET", f"/v1/queues?{query}")
            queues |= {queue["name"]: queue.get("managed_by", "") for queue in page["items"]}
            if not (cursor := page["next"]):
                break
        return queues

    async def _call(self, method: str, path: str, body: Object | None = None) -> Object:
        for host in list(self._hosts):
            if method != "GET" and self._kube.lease_remaining_s() <= 0:
                raise LeaseNotHeld(f"{method} {path}")
            try:
                return await self._view.nodes.change(method, host, path, self._view.token, body)
            except NodeError as error:
                if error.no_route and body is None:
                    return {}
                if error.no_route:
                    raise Refusal(NO_TARGET, is_conflict=True) from None
                if error.status == HTTPStatus.CONFLICT:
                    raise Refusal(error.detail, is_conflict=True) from None
                if error.status in _INVALID:
                    raise Refusal(_with_spec_path(error.detail), is_conflict=False) from None
                if error.status == HTTPStatus.TOO_MANY_REQUESTS:
                    raise NotReady("Waiting", error.detail) from None
                self._failure = error.detail or f"the last one {error}"
                if not error.status:  # an HTTP error may concern only this queue
                    self._hosts.remove(host)
        raise NotReady("Waiting", f"waiting for a queue node: {self._failure}")


def _path(name: str) -> str:
    if has_dot_segment(name):
        raise NotReady("Refused", f"the queue name {name!r} has an empty, '.' or '..' segment")
    return f"/v1/queues/{quote(name, safe='')}"


def _with_spec_path(refusal: str) -> str:
    """Replace the HTTP API's name for a refused setting with its path in the resource."""
    return re.sub(r"^field '([\w.]+)'", lambda m: f"spec.settings.{camel_case(m[1])}", refusal)
