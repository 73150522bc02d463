"""Validates a node's certificate, key and CA bundle, and builds its TLS contexts from them.

The three files are accepted together or not at all. Each error names one file and one problem.
"""

from __future__ import annotations

import contextlib
import os
import re
import ssl
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from dss.base.errors import ConfigProblem
from dss.base.trust import UNKNOWN_ISSUER, certificate_blocks, read_pem
from dss.pki.names import Names, identity_problem
from dss.topology.nodes import NodeConfig

_USAGES: Final = {
    ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth",
    ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth",
}
_HOST_MISMATCH: Final = 62
"""OpenSSL's verification code for a certificate that does not name the host."""
_PRIVATE_KEY: Final = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----")
_UNENCRYPTED_KEY: Final = re.compile(
    rb"(-----BEGIN [A-Z ]*PRIVATE KEY-----)([A-Za-z0-9+/=\s]*)(-----END [A-Z ]*PRIVATE KEY-----)"
)


class PemFiles(NamedTuple):
    """The contents of TLS_CERT_FILE, TLS_KEY_FILE and TLS_CA_FILE."""

    certificate: bytes
    key: bytes
    authorities: bytes


class _Context(ssl.SSLContext):
    """A context that remembers its bundle. `get_ca_certs` omits certificates that are not CAs."""

    trusted: frozenset[x509.Certificate]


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
        assert isinstance(verified_by, _Context)
        if verified_by.trusted.issubset(self.authorities):
            return True
        for authority in self.authorities:
            with contextlib.suppress(ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
                if authority.public_bytes(serialization.Encoding.DER) != certificate:
                    x509.load_der_x509_certificate(certificate).verify_directly_issued_by(authority)
                return True
        return False


def read_files(config: NodeConfig) -> PemFiles:
    """Read the node's certificate files. Raises ConfigProblem if one cannot be read."""
    return PemFiles(
        read_pem("TLS_CERT_FILE", config.tls_cert_file),
        read_pem("TLS_KEY_FILE", config.tls_key_file),
        read_pem("TLS_CA_FILE", config.tls_ca_file),
    )


def load_certificates(config: NodeConfig, files: PemFiles) -> Certificates:
    """Validate `files` for this node, and build its contexts. Raises ConfigProblem."""
    own = f"TLS_CERT_FILE: {config.tls_cert_file}"
    chain = _parse_certificates(own, files.certificate)
    authorities = _parse_certificates(f"TLS_CA_FILE: {config.tls_ca_file}", files.authorities)
    leaf = chain[0]
    key = _key_block(files.key)
    _check_key(config, key, leaf)
    if problem := _usage_problem(leaf) or identity_problem(
        _names(leaf), config.me.host, config.role
    ):
        raise ConfigProblem(f"{own} {problem}.")
    issuers = [ca for ca in authorities if ca.subject in {each.issuer for each in chain}]
    ca_expiries = [_expiry_ms(each) for each in chain[1:]]
    ca_expiries.append(max(map(_expiry_ms, issuers or authorities)))
    try:
        with _paths_of(config, chain, key) as paths:
            certificates = Certificates(
                http_server=_context(paths, ssl.PROTOCOL_TLS_SERVER, ()),
                peer_server=_context(paths, ssl.PROTOCOL_TLS_SERVER, authorities),
                client=_context(paths, ssl.PROTOCOL_TLS_CLIENT, authorities),
                sha256=_fingerprint(leaf),
                expires_ms=_expiry_ms(leaf),
                ca_sha256=tuple(map(_fingerprint, authorities)),
                ca_expires_ms=min(ca_expiries),
                authorities=tuple(authorities),
            )
        _handshake_in_memory(certificates, config.me.host)
    except ssl.SSLCertVerificationError as error:
        problem = _verification_problem(error, config, chain, authorities)
        raise ConfigProblem(f"{own} {problem}.") from None
    except OSError as error:
        raise ConfigProblem(f"{own} cannot be used with {config.tls_key_file}: {error}.") from None
    return certificates


def _verification_problem(
    error: ssl.SSLCertVerificationError,
    config: NodeConfig,
    chain: Sequence[x509.Certificate],
    authorities: Sequence[x509.Certificate],
) -> str:
    """Return why OpenSSL has rejected `chain`. Its error does not name the certificate at fault."""
    if error.verify_code == _HOST_MISMATCH:
        return (
            f"has no name that OpenSSL accepts for {config.me.host}: a wildcard needs two labels "
            "after it, and matches no underscore. Add the host as a subject alternative name"
        )
    failure = f"does not verify against TLS_CA_FILE {config.tls_ca_file}: {error.verify_message}"
    path = [chain[0]]
    while path[-1] not in authorities:
        # Like OpenSSL, prefer an issuer from the bundle, and among those a valid one.
        candidates = [*sorted(authorities, key=_usage_problem), *chain]
        issuers = [ca for ca in candidates if ca.subject == path[-1].issuer and ca not in path]
        if not issuers:
            break
        path.append(issuers[0])
    if error.verify_code in UNKNOWN_ISSUER:
        needed = path[-1].subject if path[-1] in authorities else path[-1].issuer
        return f"{failure}. The bundle needs the certificate of the CA {needed.rfc4514_string()!r}"
    for ca in path[1:]:
        if problem := _usage_problem(ca):
            setting = "TLS_CA_FILE" if ca in authorities else "TLS_CERT_FILE"
            return (
                f"depends on the CA {ca.subject.rfc4514_string()!r} in {setting}, which {problem}"
            )
    subjects = ", ".join(repr(each.subject.rfc4514_string()) for each in path)
    return f"{failure}. Check the extensions and keys of {subjects} with: openssl x509 -text"


def _parse_certificates(source: str, data: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(certificate_blocks(source, data).encode())
    except ValueError:
        raise ConfigProblem(f"{source} has a damaged certificate. Copy the file again.") from None


def _key_block(data: bytes) -> bytes:
    """Return the PEM key in `data` with regular line breaks, or `data` if it has no such key."""
    found = _UNENCRYPTED_KEY.search(data)
    return b"\n".join((found[1], *found[2].split(), found[3], b"")) if found else data


def _check_key(config: NodeConfig, data: bytes, leaf: x509.Certificate) -> None:
    source = f"TLS_KEY_FILE: {config.tls_key_file}"
    if not _PRIVATE_KEY.search(data.decode("latin-1")):
        raise ConfigProblem(f"{source} has no PEM private key (-----BEGIN PRIVATE KEY-----).")
    try:
        # Validating an RSA key holds the GIL for up to a second, and the handshake tests it anyway.
        key = serialization.load_pem_private_key(data, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise ConfigProblem(
            f"{source} is protected by a password. Remove it with: openssl pkey -in FILE -out NEW"
        ) from None
    except (ValueError, UnsupportedAlgorithm):
        raise ConfigProblem(f"{source} has a damaged or unsupported key.") from None
    if key.public_key() != leaf.public_key():
        raise ConfigProblem(
            f"{source} is not the key of the first certificate in TLS_CERT_FILE "
            f"{config.tls_cert_file}. Replace both files, with the node's own certificate first."
        )


def _usage_problem(cert: x509.Certificate) -> str:
    """Return why `cert` cannot be used now as both a server and a client certificate, or ""."""
    now = datetime.now(UTC)
    if now > cert.not_valid_after_utc:
        return f"expired on {cert.not_valid_after_utc:%Y-%m-%d %H:%M} UTC. Renew it"
    if now < cert.not_valid_before_utc:
        return f"is not valid until {cert.not_valid_before_utc:%Y-%m-%d %H:%M} UTC. Check the clock"
    with contextlib.suppress(x509.ExtensionNotFound):
        usages = cert.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        for usage, name in _USAGES.items():
            if usage not in usages:
                return (
                    f"lacks the extended key usage {name}. A node both accepts and opens "
                    "connections, so its certificate needs serverAuth and clientAuth"
                )
    return ""


def _names(leaf: x509.Certificate) -> Names:
    kinds: dict[type, str] = {
        x509.DNSName: "DNS",
        x509.IPAddress: "IP Address",
        x509.UniformResourceIdentifier: "URI",
    }
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return [(kinds[type(name)], str(name.value)) for name in names if type(name) in kinds]


@contextlib.contextmanager
def _paths_of(
    config: NodeConfig, chain: Sequence[x509.Certificate], key: bytes
) -> Iterator[tuple[str, str]]:
    """Yield the paths from which OpenSSL can load `chain` and `key`, as it accepts only files.

    The configured files may have changed since they were validated, and OpenSSL rejects unusual
    whitespace. So on Linux, it reads a copy in memory.
    """
    if not hasattr(os, "memfd_create") or not os.path.isdir("/proc/self/fd"):
        yield config.tls_cert_file, config.tls_key_file
        return
    with open(os.memfd_create("dss-tls"), "wb") as file:
        file.writelines(each.public_bytes(serialization.Encoding.PEM) for each in chain)
        file.write(key)
        file.flush()
        path = f"/proc/self/fd/{file.fileno()}"
        yield path, path


def _context(
    paths: tuple[str, str], protocol: int, authorities: Sequence[x509.Certificate]
) -> ssl.SSLContext:
    """Return a context with the node's certificate. With `authorities`, it verifies the other side.

    Only the HTTP port accepts TLS 1.2. It asks for no client certificate, which probes lack.
    """
    context = _Context(protocol)
    context.trusted = frozenset(authorities)
    context.load_cert_chain(*paths, password="")
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # asyncio clients never resume a session
    if trusted := b"".join(ca.public_bytes(serialization.Encoding.DER) for ca in authorities):
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.load_verify_locations(cadata=trusted)
    return context


def _handshake_in_memory(certificates: Certificates, host: str) -> None:
    """Connect the node's contexts to each other, so that OpenSSL verifies what a peer would."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = certificates.client.wrap_bio(to_client, to_server, server_hostname=host)
    server = certificates.peer_server.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * 2:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()


def _fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex()


def _expiry_ms(certificate: x509.Certificate) -> int:
    return int(certificate.not_valid_after_utc.timestamp() * 1_000)
