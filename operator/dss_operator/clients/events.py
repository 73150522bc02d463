"""Emits Kubernetes Events for a DSSCluster, and suppresses duplicates.

Events report changes. They are never emitted periodically.
"""

import logging
import secrets
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final, Literal

import msgspec

from dss_operator.clients.kube import CLUSTERS, EVENTS, ApiError, Kube
from dss_operator.state import FIELD_MANAGER, Object, Resource

log = logging.getLogger("dss_operator.events")

DEDUP_WINDOW_S: Final = 300.0
"""An identical Event for the same cluster is emitted at most once in this time. A flapping
condition still shows in its `lastTransitionTime`.
"""
MESSAGE_CHARS_MAX: Final = 1_000
"""The limit on an Event's message. The API server rejects more than 1,024 characters."""

EventType = Literal["Normal", "Warning"]


class Event(msgspec.Struct, frozen=True):
    """A Kubernetes Event to emit. `reason` is a CamelCase code, and `message` is a sentence."""

    type: EventType
    reason: str
    message: str


class EventRecorder:
    """Emits the Events of one cluster. An API error is logged and otherwise ignored."""

    def __init__(self, kube: Kube, identity: str, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._identity = identity
        self._clock = clock
        self._emitted_at: dict[Event, float] = {}

    async def emit(self, resource: Resource, events: list[Event]) -> None:
        """Log and emit each Event, unless it was already emitted within `DEDUP_WINDOW_S`."""
        now = self._clock()
        self._emitted_at = {
            event: at for event, at in self._emitted_at.items() if at > now - DEDUP_WINDOW_S
        }
        for event in events:
            if event in self._emitted_at:
                continue
            self._emitted_at[event] = now
            log.log(
                logging.WARNING if event.type == "Warning" else logging.INFO,
                "%s/%s: %s: %s", resource.namespace, resource.name, event.reason, event.message,
            )  # fmt: skip
            try:
                await self._kube.create(EVENTS, resource.namespace, self._body(resource, event))
            except ApiError as error:
                if not error.namespace_terminating:
                    log.warning("event %s not recorded: %s", event.reason, error)

    def _body(self, resource: Resource, event: Event) -> Object:
        about = {
            "apiVersion": CLUSTERS.api_version,
            "kind": CLUSTERS.kind,
            "name": resource.name,
            "namespace": resource.namespace,
            "uid": resource.uid,
            "resourceVersion": resource.resource_version,
        }
        return event_body(about, event, self._identity)


def event_body(about: Object, event: Event, identity: str) -> Object:
    """Return the Event object for the object reference `about`, from the operator `identity`."""
    at = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    name = f"{about['name'][:200].rstrip('.-')}.{secrets.token_hex(8)}"
    return {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": about["namespace"]},
        "involvedObject": about,
        "type": event.type,
        "reason": event.reason,
        "message": event.message[:MESSAGE_CHARS_MAX],
        "source": {"component": FIELD_MANAGER},
        "reportingComponent": FIELD_MANAGER,
        "reportingInstance": identity[:128],
        "firstTimestamp": at,
        "lastTimestamp": at,
        "count": 1,
    }
