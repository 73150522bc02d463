"""Real peer links for tests that have no data directory, and therefore no installation."""

from dss.server.transport.links import Links
from dss.server.transport.ports import NO_LINEAGE


class OpenGate:
    """A `Gate` that accepts every peer that knows the cluster secret."""

    def introduce(self, node_id):
        return NO_LINEAGE

    def refusal(self, peer):
        return ""


class OpenLinks(Links):
    def __init__(self, identity, me, bind_host, peers, tls=None, role_of=lambda node_id: None):
        super().__init__(identity, me, bind_host, peers, tls=tls, role_of=role_of)
        self._gate = OpenGate()  # Some tests make handshakes without starting the links.

    async def start(self):
        await super().start(self._gate)
