"""Reports a node's TLS state in `GET /v1/node` and in the metrics."""

from collections.abc import Callable

import msgspec

from dss.server.api.common.plaintext import PlaintextClient, PlaintextClients
from dss.server.observe.metrics import Registry


class NodeTls(msgspec.Struct, kw_only=True):
    """The certificate that the node uses, and the connections that do not use TLS."""

    mode: str
    """`allow` or `require`."""
    sha256: str
    """The SHA-256 fingerprint of the node's certificate."""
    expires_ms: int
    """The Unix time at which the node's certificate expires, in ms."""
    ca_sha256: list[str]
    """The SHA-256 fingerprints of the CAs that the node trusts."""
    ca_expires_ms: int
    """The Unix time at which the first CA in the certificate's chain expires, in ms."""
    problem: str | None
    """Why the node has not loaded the files that are now on disk. Null if it has."""
    plaintext_peers: list[str]
    """The ids of the nodes that are connected to this one without TLS."""
    plaintext_clients: list[PlaintextClient]
    """Up to 100 clients that are connected without TLS, or were in the last minute."""


def report(clients: PlaintextClients, plaintext_peers: list[str]) -> NodeTls:
    """Return the node's current TLS state."""
    tls = clients.tls
    certificates = tls.certificates
    return NodeTls(
        mode="require" if tls.required else "allow",
        sha256=certificates.sha256,
        expires_ms=certificates.expires_ms,
        ca_sha256=list(certificates.ca_sha256),
        ca_expires_ms=certificates.ca_expires_ms,
        problem=tls.problem or None,
        plaintext_peers=plaintext_peers,
        plaintext_clients=clients.recent(),
    )


def register_metrics(
    registry: Registry, clients: PlaintextClients, plaintext_peers: Callable[[], list[str]]
) -> None:
    """Register the metrics that only a node with TLS exports."""
    tls = clients.tls
    registry.gauge(
        "dss_tls_expiry_timestamp_seconds",
        "When the node's certificate, or the first CA in its chain, expires.",
        lambda: {
            ("node",): tls.certificates.expires_ms / 1_000,
            ("ca",): tls.certificates.ca_expires_ms / 1_000,
        },
        ("certificate",),
    )
    registry.gauge(
        "dss_tls_reload_failed",
        "1 if the certificate files are invalid, so the node uses earlier ones.",
        lambda: int(bool(tls.problem)),
    )
    registry.gauge(
        "dss_tls_plaintext_users",
        "The peers and recent clients that connect without TLS.",
        lambda: {
            ("peer",): len(plaintext_peers()),
            ("client",): len(clients.recent()),
        },
        ("kind",),
    )
