"""Replaces a generated token when the annotation `dss.io/rotate-NAME-token` gets a new value.

The nodes get the new token first, and the Secret gets it once all ready nodes accept it. Until then
it exists only in memory, so a restarted operator begins again with another token.
"""

import zlib
from collections.abc import Callable, Mapping

from dss.deploy.kube.secrets import ROTATION, TOKENS, sha256_of
from dss.server.config.nodes import TokenSpec
from dss_operator.changes.context import ReconcileContext
from dss_operator.clients.events import Event
from dss_operator.clients.node_client import NodeClient, all_accept


class TokenRotation:
    """Rotates the generated tokens of one cluster."""

    def __init__(self, nodes: NodeClient, new_secret: Callable[[], str]) -> None:
        self._nodes = nodes
        self._new_secret = new_secret
        self._pending: dict[str, tuple[str, str]] = {}
        """The name and new value of a token, for each request that is not stored as fulfilled."""
        self.values: dict[str, str] = {}
        """The values to change in the Secret of the generated tokens."""
        self.current: dict[str, str] = {}
        """The hash of each generated token that has the annotation, by name."""

    @property
    def pending(self) -> list[TokenSpec]:
        return [
            TokenSpec(f"next.{name}", sha256_of(token), TOKENS[name])
            for name, token in self._pending.values()
        ]

    async def advance(
        self, context: ReconcileContext, annotations: Mapping[str, str], stored: Mapping[str, str]
    ) -> None:
        """Take the next step of each requested rotation. `stored` has the Secret's values."""
        requests = {
            f"{name}={zlib.crc32(value.encode()):x}": name
            for name in TOKENS
            if context.spec.auth.enabled
            and (value := annotations.get(f"dss.io/rotate-{name}-token"))
        }
        fulfilled = dict(each.partition("=")[::2] for each in stored.get(ROTATION, "").split())
        previous, self._pending, self.values = self._pending, {}, {}
        for request, name in requests.items():
            checksum = request.partition("=")[2]
            if name in stored and fulfilled.get(name) != checksum:
                _, token = self._pending[request] = previous.get(request) or (
                    name,
                    self._new_secret(),
                )
                context.findings.in_progress.append(("NewTokens", f"rotating the {name} token"))
                if not await all_accept(self._nodes, context.addresses().values(), token):
                    continue
                self.values[name] = token
                message = f"Secret {context.ref.name}-tokens has a new {name} token"
                context.findings.events_if_applied.append(Event("Normal", "TokenRotated", message))
            fulfilled[name] = checksum
            self.values[ROTATION] = " ".join(map("=".join, sorted(fulfilled.items())))
        tokens = {**stored, **self.values}
        self.current = {n: sha256_of(tokens[n]) for n in requests.values() if n in tokens}
