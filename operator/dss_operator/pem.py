"""Parses and validates PEM certificates for the operator. No I/O.

The checks are those that a node makes when it loads its files, so that the operator never gives a
pod files with which it could not start.
"""

from __future__ import annotations

import base64
import contextlib
import textwrap
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import pairwise
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.x509.oid import ExtendedKeyUsageOID

from dss.pki.names import ROLE_URI
from dss.topology.kube.tls import BUNDLE, CERTIFICATE, KEY
from dss.topology.model import ROLES

CERTIFICATES_MAX: Final = 16
"""The most certificates in a user's chain or bundle. Every reconcile verifies their signatures."""

_TRUSTED_FOR_SERVERS: Final = bytes.fromhex("300c300a06082b06010505070301")
"""The DER that `openssl x509 -addtrust serverAuth` appends to a certificate."""

Bundle = dict[str, x509.Certificate]
"""CA certificates by their SHA-256 fingerprint."""


class Unusable(Exception):
    """A certificate, key or bundle is invalid. The message names the Secret key and the problem."""


class Identity(NamedTuple):
    """A certificate chain and the private key of its first certificate."""

    chain: tuple[x509.Certificate, ...]
    key: str

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.chain[0])

    @property
    def expires(self) -> datetime:
        return min(each.not_valid_after_utc for each in self.chain)

    def issuers(self, bundle: Bundle) -> set[str]:
        """Return the fingerprints of the CAs in `bundle` that have signed a part of the chain."""
        return {name for name, ca in bundle.items() if any(_signed(c, ca) for c in self.chain)}


def fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex()


def to_pem(certificates: Iterable[x509.Certificate]) -> str:
    return "".join(each.public_bytes(serialization.Encoding.PEM).decode() for each in certificates)


def to_anchors(certificates: Iterable[x509.Certificate]) -> str:
    """Return CAs in OpenSSL's TRUSTED CERTIFICATE format.

    Redis has no option to accept a chain that ends at an intermediate CA, but OpenSSL ends a chain
    at any certificate that is marked as trusted.
    """
    text = ""
    for each in certificates:
        der = each.public_bytes(serialization.Encoding.DER) + _TRUSTED_FOR_SERVERS
        body = textwrap.fill(base64.b64encode(der).decode(), 64)
        text += f"-----BEGIN TRUSTED CERTIFICATE-----\n{body}\n-----END TRUSTED CERTIFICATE-----\n"
    return text


def parse_bundle(text: str) -> Bundle:
    """Parse the content of ca.crt. Raises Unusable."""
    return {fingerprint(each): each for each in _parse_certificates(BUNDLE, text)}


def parse_identity(certificate: str, key: str) -> Identity:
    """Parse the contents of tls.crt and tls.key, and check that they match. Raises Unusable."""
    chain = _parse_certificates(CERTIFICATE, certificate)
    try:
        # Validating an RSA key would block the event loop for up to a second.
        private = serialization.load_pem_private_key(
            key.encode(), None, unsafe_skip_rsa_key_validation=True
        )
        matches = private.public_key() == chain[0].public_key()
    except TypeError:
        raise Unusable(f"{KEY} is protected by a password") from None
    except (ValueError, UnsupportedAlgorithm):
        raise Unusable(f"{KEY} is missing, or is not a PEM private key") from None
    if not matches:
        raise Unusable(f"{KEY} is not the key of the first certificate in {CERTIFICATE}")
    return Identity(tuple(chain), key)


def verify(identity: Identity, bundle: Bundle, now: datetime) -> None:
    """Check that the chain is valid now, and leads to a valid CA in `bundle`. Raises Unusable."""
    for each in identity.chain:
        if problem := _validity_problem(each, now):
            raise Unusable(f"{CERTIFICATE} {problem}")
    if not all(_signed(each, issuer) for each, issuer in pairwise(identity.chain)):
        raise Unusable(f"{CERTIFICATE} is not a chain: each certificate must precede its CA's")
    problems = [_validity_problem(bundle[name], now) for name in identity.issuers(bundle)]
    if not problems:
        issuer = identity.chain[-1].issuer.rfc4514_string()[:200]
        raise Unusable(f"{BUNDLE} lacks the CA that issued {CERTIFICATE}, {issuer}")
    if all(problems):
        raise Unusable(f"the CA in {BUNDLE} {problems[0]}")


def check_purpose(identity: Identity, component: str, hosts: Sequence[str]) -> None:
    """Check that a certificate has the names and usages that a component needs. Raises Unusable."""
    extensions = identity.chain[0].extensions
    try:
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        raise Unusable(f"{CERTIFICATE} has no DNS names: it needs {hosts[0]}") from None
    dns = {name.lower() for name in names.get_values_for_type(x509.DNSName)}
    for host in hosts:
        if not dns & {host, f"*.{host.partition('.')[2]}"}:
            raise Unusable(f"{CERTIFICATE} lacks the DNS name {host}")
    usages = {"serverAuth": ExtendedKeyUsageOID.SERVER_AUTH}
    if component in ROLES:
        usages["clientAuth"] = ExtendedKeyUsageOID.CLIENT_AUTH
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
        if ROLE_URI + component not in uris and any(uri.startswith(ROLE_URI) for uri in uris):
            raise Unusable(f"{CERTIFICATE} is for another role: it lacks {ROLE_URI}{component}")
    with contextlib.suppress(x509.ExtensionNotFound):
        given = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        for name, usage in usages.items():
            if usage not in given:
                raise Unusable(f"{CERTIFICATE} lacks the extended key usage {name}")


def _parse_certificates(name: str, text: str) -> list[x509.Certificate]:
    try:
        certificates = x509.load_pem_x509_certificates(text.encode())
        for each in certificates:
            len(each.extensions)  # extensions are parsed on first use
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension):
        raise Unusable(f"{name} is missing, or is not a PEM certificate") from None
    return certificates


def _validity_problem(certificate: x509.Certificate, now: datetime) -> str:
    if now > certificate.not_valid_after_utc:
        return f"expired on {certificate.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    if now < certificate.not_valid_before_utc:
        return f"is not valid until {certificate.not_valid_before_utc:%Y-%m-%d %H:%M} UTC"
    return ""


def _signed(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
        return issuer.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.ExtensionNotFound):
        return False
