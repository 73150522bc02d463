"""Keeps established links in step with the cluster secret and the certificates.

A link is authenticated once, so a withdrawn secret or CA would otherwise stay usable for as long as
the link lasts. When a node's credentials change, each of its links is therefore *renewed*: replaced
by a new connection, without losing or reordering a message (see `Link._take_over`). A link that
rests on withdrawn credentials, and cannot be renewed, is closed.

Only the node with the higher id dials a renewal, so that two renewals never cross. The other node
requests one.
"""

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from dss.base.tasks import PeriodicTimer, TaskSet
from dss.server.common.periodic import aligned_delay_s
from dss.server.transport.link import Link, describe_error

if TYPE_CHECKING:
    from dss.server.transport.links import Links

log = logging.getLogger("dss.transport")

SECRET_OVERLAP_S: Final = 600.0
"""How long a node accepts the previous cluster secret at most, while it waits for all other nodes
to load the new one. Kubernetes takes a minute or two to update a mounted Secret.
"""
RENEW: Final = "link.renew"
CHECK_INTERVAL_S: Final = 1.0
WITHDRAWN_CHECKS_MAX: Final = 10
"""A link with withdrawn credentials is closed if it has not been renewed after this many checks."""


class Renewals:
    """Renews or closes the links of `links` whose credentials are outdated."""

    def __init__(self, links: Links) -> None:
        self._links = links
        self._timer = PeriodicTimer(self._check, lambda: aligned_delay_s(CHECK_INTERVAL_S))
        self._dials = TaskSet()
        self._overlap_ends_s = 0.0
        links.on_cast(RENEW, lambda peer, _: self._renew(peer.node_id, upgrade_only=False))

    def start(self) -> None:
        self._timer.start()

    async def stop(self) -> None:
        self._timer.stop()
        await self._dials.stop()

    def use_secret(self, secret: bytes) -> bool:
        """Rotate to `secret`, and return True if it differs from the current one.

        The previous secret stays valid until every member is connected with the new one, but for
        SECRET_OVERLAP_S at most.
        """
        links = self._links
        if secret == links.identity.secret:
            return False
        links.identity = links.identity.with_secret(secret)
        self._overlap_ends_s = links.loop.time() + SECRET_OVERLAP_S
        return True

    def _check(self) -> None:
        links = self._links
        self._end_overlap()
        for node_id, link in list(links.up.items()):
            if self._has_wrong_role(link):
                link.close(f"{node_id} has become a member with another role than its certificate")
                continue
            if withdrawn := self._withdrawn(link):
                link.withdrawn_checks += 1
                if link.withdrawn_checks > WITHDRAWN_CHECKS_MAX:
                    link.close(f"{withdrawn} has been withdrawn")
                    continue
            is_outdated = bool(withdrawn) or self._is_outdated(link)
            if node_id > links.identity.node_id:
                if is_outdated:
                    links.cast(node_id, RENEW, b"")
            elif is_outdated or (links.tls is not None and link.tls_context is None):
                self._renew(node_id, upgrade_only=not is_outdated)

    def _end_overlap(self) -> None:
        links = self._links
        identity = links.identity
        if identity.previous_secret is None:
            return
        rotated = {node for node, link in links.up.items() if link.secret == identity.secret}
        if rotated >= links.known or links.loop.time() >= self._overlap_ends_s:
            links.identity = msgspec.structs.replace(identity, previous_secret=None)
            log.info("CLUSTER_SECRET: the previous secret is no longer accepted")

    def _has_wrong_role(self, link: Link) -> bool:
        """Return True if the membership contradicts the role that the peer's certificate proved.

        Any node may connect under an id that is not a member's. If a node of another role then
        joins with that id, the link would receive the messages for it.
        """
        if link.tls_context is None or link.peer is None:
            return False
        return self._links.role_of(link.node_id) not in (None, link.peer.role)

    def _is_outdated(self, link: Link) -> bool:
        """Return True if this node's credentials have changed since the link's handshake."""
        if link.offered_secret != self._links.identity.secret:
            return True
        if self._links.tls is None or link.tls_context is None:
            return False
        current = self._links.tls.certificates
        return link.tls_context not in (current.client, current.peer_server)

    def _withdrawn(self, link: Link) -> str:
        """Return which credential the link may rest on although it is no longer valid, or ""."""
        if link.secret not in self._links.identity.secrets:
            return "the link's CLUSTER_SECRET"
        if self._links.tls is None or link.tls_context is None or not self._is_outdated(link):
            return ""
        current = self._links.tls.certificates
        is_trusted = current.still_trusts(link.peer_certificate, link.tls_context)
        return "" if is_trusted else "the CA of the peer's certificate"

    def _renew(self, node_id: str, *, upgrade_only: bool) -> None:
        """Start to renew the link to `node_id`. With `upgrade_only`, the new one must use TLS."""
        old = self._links.up.get(node_id)
        if old is None or old.predecessor is not None or self._dials.is_running(node_id):
            return
        if node_id not in self._links.known or not self._timer.is_running:
            return
        may_be_plain = old.tls_context is None and not upgrade_only
        self._dials.spawn(self._dial(old, may_be_plain), node_id)

    async def _dial(self, old: Link, may_be_plain: bool) -> None:
        try:
            factory = partial(Link, self._links, old.node_id, renews=old)
            link = await self._links.dial(old.node_id, factory, may_be_plain=may_be_plain)
            await link.established
        except (OSError, ValueError) as error:
            log.debug("renewing the link to %s failed: %s", old.node_id, describe_error(error))
