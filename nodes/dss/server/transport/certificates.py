"""Reads a node's certificate, key and CA bundle, and builds its TLS contexts from them.

The three files are accepted together or not at all. Each error names one file and one problem.
"""

import contextlib
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

from cryptography import x509

from dss.base.errors import ConfigProblem
from dss.base.trust import read_pem
from dss.server.config.nodes import NodeConfig
from dss.server.pki import pem
from dss.server.pki.contexts import Context, mutual_context, server_context
from dss.server.pki.validator import Purpose, validate


class PemFiles(NamedTuple):
    """The contents of TLS_CERT_FILE, TLS_KEY_FILE and TLS_CA_FILE."""

    certificate: bytes
    key: bytes
    authorities: bytes


@dataclass(frozen=True, slots=True)
class Certificates:
    """The TLS contexts for one version of a node's certificate files."""

    http_server: ssl.SSLContext
    peer_server: ssl.SSLContext
    client: ssl.SSLContext
    """The context for connections to either port of another node."""
    sha256: str
    expires_ms: int
    ca_sha256: tuple[str, ...]
    ca_expires_ms: int
    """When the first of the CAs that the node's own certificate depends on expires."""
    authorities: tuple[x509.Certificate, ...]

    def still_trusts(self, certificate: bytes, verified_by: ssl.SSLContext) -> bool:
        """Return True if the bundle covers a DER `certificate` that an earlier context verified.

        Its intermediate CAs are unknown. If it needs one, any removal from the bundle withdraws it.
        """
        assert isinstance(verified_by, Context)
        if verified_by.trusted.keys() <= set(self.ca_sha256):
            return True
        with contextlib.suppress(*pem.MALFORMED):
            peer = x509.load_der_x509_certificate(certificate)
            return any(peer == ca or pem.is_signed_by(peer, ca) for ca in self.authorities)
        return False


def read_files(config: NodeConfig) -> PemFiles:
    """Read the node's certificate files. Raises ConfigProblem if one cannot be read."""
    return PemFiles(
        read_pem("TLS_CERT_FILE", config.tls_cert_file),
        read_pem("TLS_KEY_FILE", config.tls_key_file),
        read_pem("TLS_CA_FILE", config.tls_ca_file),
    )


def load_certificates(
    config: NodeConfig, files: PemFiles, for_clients_only: bool = False
) -> Certificates:
    """Validate `files` for this node, and build its contexts. Raises ConfigProblem.

    With `for_clients_only`, the certificate need not identify the node to its peers.
    """
    labels = pem.Labels(
        f"TLS_CERT_FILE: {config.tls_cert_file}",
        f"TLS_KEY_FILE: {config.tls_key_file}",
        f"TLS_CA_FILE: {config.tls_ca_file}",
    )
    identity = pem.parse_identity(files.certificate, files.key, labels)
    identity = identity._replace(paths=(config.tls_cert_file, config.tls_key_file))
    bundle = pem.parse_bundle(files.authorities, labels)
    purpose = Purpose(()) if for_clients_only else Purpose((config.me.host,), config.role)
    validate(identity, bundle, purpose, datetime.now(UTC), labels)
    chain, authorities = identity.chain, tuple(bundle.values())
    issuers = [ca for ca in authorities if ca.subject in {each.issuer for each in chain}]
    ca_expiries = [*map(_expiry_ms, chain[1:]), max(map(_expiry_ms, issuers or authorities))]
    try:
        return Certificates(
            http_server=server_context(identity),
            peer_server=mutual_context(ssl.PROTOCOL_TLS_SERVER, identity, bundle),
            client=mutual_context(ssl.PROTOCOL_TLS_CLIENT, identity, bundle),
            sha256=identity.fingerprint,
            expires_ms=_expiry_ms(chain[0]),
            ca_sha256=tuple(bundle),
            ca_expires_ms=min(ca_expiries),
            authorities=authorities,
        )
    except OSError as error:
        raise ConfigProblem(f"{labels.certificate} cannot be loaded: {error}.") from None


def _expiry_ms(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp() * 1_000)
