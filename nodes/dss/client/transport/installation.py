"""Decides which installation a client belongs to, from what its configured endpoints report.

A *reset* moves the client to another installation. It needs positive evidence: an endpoint that had
the client's installation now has another, and no endpoint still reports the client's. An outage is
not evidence, so a client whose endpoints name two installations never alternates between them.

What the client remembers, and what corrects it after a reset:

| State | Correction |
|---|---|
| Discovered nodes and their health | `Nodes` drops them. |
| Connections, pools, routes, the near cache | `on_reset` ends each stream, and they end with it. |
| Sessions, held locks, receipts | Their ids are random, so the new nodes refuse them. |
| An observer's highest token and event cursor | `Election.observe` restarts. |
| Declared queues | The task APIs create a queue whenever they find it missing. |
| Applied `queue_settings`, Celery's bindings | They are stored again when `resets` has changed. |
| Queue settings, revocations, unsupported features | They expire within a minute. |
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager

from dss.base.installation import differ
from dss.base.redaction import redact_url

_log = logging.getLogger("dss.client")


class Installation:
    """A client's installation. Its methods take the ids that endpoints have reported, by URL.

    Attributes:
        id: "" until an endpoint has reported an id.
        resets: how often the client has moved to another installation.
        on_reset: the callbacks for such a move.
    """

    def __init__(self) -> None:
        self.id = ""
        self.resets = 0
        self.on_reset: set[Callable[[], None]] = set()
        self._latest: dict[str, str] = {}
        """The id that each endpoint has reported last."""
        self._members: set[str] = set()
        """The endpoints that have ever reported the client's installation."""

    def successor(self, reported: Mapping[str, str]) -> str:
        """Return the installation that has replaced the client's, or "" if none has."""
        if self.id in reported.values():
            return ""
        return next((new for url, new in reported.items() if url in self._members), "")

    def update(self, reported: Mapping[str, str]) -> None:
        """Join the first endpoint's installation, stay in the current one, or reset."""
        old, new = self.id, self.successor(reported)
        self.id = new or old or next(iter(reported.values()), "")
        for url, theirs in reported.items():
            if differ(self.id, theirs) and self._latest.get(url) != theirs:
                _log.warning(
                    "endpoint %s belongs to installation %s, but this client stays with %s. "
                    "List the endpoints of only one installation",
                    redact_url(url), theirs, self.id,
                )  # fmt: skip
        self._latest |= reported
        members = {url for url, theirs in self._latest.items() if theirs == self.id}
        self._members = members if new else self._members | members
        if new:
            _log.warning(
                "the cluster was reset or restored: installation %s has replaced %s. This client "
                "continues with the new one, without its locks and leases", new, old,
            )  # fmt: skip
            self._reset()

    def move_to(self, installation: str, endpoints: Iterable[str]) -> None:
        """Reset to the installation of other endpoints. Its id is "" if it is not known yet."""
        self.id = installation
        self._latest = dict.fromkeys(endpoints, installation) if installation else {}
        self._members = set(self._latest)
        self._reset()

    def _reset(self) -> None:
        self.resets += 1
        for callback in list(self.on_reset):
            callback()

    @contextmanager
    def watch(self, callback: Callable[[], None]) -> Iterator[None]:
        """Call `callback` after each reset during the block."""
        self.on_reset.add(callback)
        try:
            yield
        finally:
            self.on_reset.discard(callback)
