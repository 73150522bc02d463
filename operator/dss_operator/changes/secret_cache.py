"""Remembers the values of a cluster's generated Secrets for the lifetime of the operator process.

A deleted or corrupted Secret is then restored with the same values, so the nodes can still
authenticate to each other. Only a rotation replaces the cached values.
"""

from collections.abc import Callable

from dss.deploy.kube import render_secrets, secret_names
from dss.deploy.kube.secrets import ROTATION
from dss.server.config.nodes import TokenSpec
from dss_operator.changes.context import ReconcileContext
from dss_operator.plan.plan import decoded_secret
from dss_operator.state import Object, Observed, owner_uid


class SecretCache:
    """The generated Secrets of one cluster. `new_secret` returns a random value."""

    def __init__(self, cluster: str, new_secret: Callable[[], str]) -> None:
        self._cluster = cluster
        self._new_secret = new_secret
        self.stored: dict[str, dict[str, str]] = {}
        """The values that were read from the API server, by the Secret's name."""
        self._rendered: dict[str, dict[str, str]] = {}
        """The values rendered by the last reconcile, which may not have been stored yet."""

    @property
    def tokens(self) -> dict[str, str]:
        """The generated API tokens, by name."""
        return self.stored.get(f"{self._cluster}-tokens", {})

    @property
    def operator_token(self) -> str:
        return self.tokens.get("operator", "")

    def remember(self, observed: Observed, uid: str) -> None:
        """Cache the observed Secrets, unless an owner other than the DSSCluster `uid` has them."""
        for name in secret_names(self._cluster):
            live = observed.owned.get(("Secret", name))
            if live is not None and owner_uid(live) in ("", uid):
                values = decoded_secret(live)
                known = self.stored.get(name, {})
                rotated = values.get(ROTATION) not in (None, known.get(ROTATION))
                self.stored[name] = values if rotated else values | known

    def render(
        self,
        context: ReconcileContext,
        tokens: list[TokenSpec],
        rotated: dict[str, str],
    ) -> list[Object]:
        """Render the Secrets with the known values, and generate the missing ones.

        `rotated` overrides values in the Secret of the generated tokens.
        """
        # A rotation whose write has failed must not be recorded beside the old token.
        self._rendered.get(f"{self._cluster}-tokens", {}).pop(ROTATION, None)
        known = {
            name: self._rendered.get(name, {}) | self.stored.get(name, {})
            for name in secret_names(self._cluster)
        }
        known[f"{self._cluster}-tokens"] |= rotated
        secrets = render_secrets(context.spec, context.ref, known, self._new_secret, tokens)
        self._rendered = {obj["metadata"]["name"]: decoded_secret(obj) for obj in secrets}
        return secrets

    def is_rotated(self, name: str) -> bool:
        """Return True if the last `render` has rotated the stored Secret `name`."""
        return self._rendered[name].get(ROTATION) != self.stored.get(name, {}).get(ROTATION)

    def clear(self) -> None:
        self.stored.clear()
        self._rendered.clear()
