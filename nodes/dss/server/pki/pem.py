"""Parses and formats PEM certificates and keys. No I/O."""

import base64
import re
import textwrap
from collections.abc import Iterable
from datetime import datetime
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization

from dss.base.errors import ConfigProblem
from dss.base.redaction import repr_without, scrubbed
from dss.base.trust import certificate_blocks

MALFORMED: Final = (
    ValueError,
    UnsupportedAlgorithm,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)
"""The errors of a damaged certificate. `cryptography` parses most fields only on first use."""
_PRIVATE_KEY: Final = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----")
_UNENCRYPTED_KEY: Final = re.compile(
    rb"(-----BEGIN [A-Z ]*PRIVATE KEY-----)([A-Za-z0-9+/=\s]*)(-----END [A-Z ]*PRIVATE KEY-----)"
)
_TRUSTED_FOR_SERVERS: Final = bytes.fromhex("300c300a06082b06010505070301")
"""The DER that `openssl x509 -addtrust serverAuth` appends to a certificate."""

Bundle = dict[str, x509.Certificate]
"""CA certificates by their SHA-256 fingerprint."""


class Labels(NamedTuple):
    """The names by which errors refer to the three files."""

    certificate: str
    key: str
    bundle: str


SECRET_KEYS: Final = Labels("tls.crt", "tls.key", "ca.crt")


class Identity(NamedTuple):
    """A certificate chain and the private key of its first certificate."""

    chain: tuple[x509.Certificate, ...]
    key: str
    paths: tuple[str, str] | None = None
    """The files from which the chain and the key were read, if any."""

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.chain[0])

    @property
    def expires(self) -> datetime:
        return min(each.not_valid_after_utc for each in self.chain)

    def issuers(self, bundle: Bundle) -> set[str]:
        """Return the fingerprints of the CAs in `bundle` that have signed a part of the chain."""
        return {name for name, ca in bundle.items() if any(is_signed_by(c, ca) for c in self.chain)}

    def __repr__(self) -> str:
        return repr_without(self, "key")


def fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex()


def is_signed_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    """Return True if the signature matches. That alone does not make `certificate` valid."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except (*MALFORMED, TypeError, InvalidSignature):
        return False
    return True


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


def parse_bundle(data: str | bytes, labels: Labels = SECRET_KEYS) -> Bundle:
    """Parse a file of CA certificates. Raises ConfigProblem."""
    return {fingerprint(each): each for each in _parse_certificates(labels.bundle, data)}


@scrubbed
def parse_identity(
    certificate: str | bytes, key: str | bytes, labels: Labels = SECRET_KEYS
) -> Identity:
    """Parse a certificate file and a key file, and check that they match. Raises ConfigProblem."""
    chain = _parse_certificates(labels.certificate, certificate)
    data = key.encode() if isinstance(key, str) else key
    if not _PRIVATE_KEY.search(data):
        raise ConfigProblem(f"{labels.key} has no PEM private key (-----BEGIN PRIVATE KEY-----).")
    if found := _UNENCRYPTED_KEY.search(data):  # OpenSSL needs regular line breaks
        data = b"\n".join((found[1], *found[2].split(), found[3], b""))
    try:
        # Validating an RSA key holds the GIL for up to a second, and the handshake tests it anyway.
        private = serialization.load_pem_private_key(
            data, None, unsafe_skip_rsa_key_validation=True
        )
    except TypeError:
        raise ConfigProblem(
            f"{labels.key} is protected by a password. Remove it with: "
            "openssl pkey -in FILE -out NEW"
        ) from None
    except ValueError, UnsupportedAlgorithm:
        raise ConfigProblem(f"{labels.key} has a damaged or unsupported key.") from None
    try:
        matches = private.public_key() == chain[0].public_key()
        len(chain[0].extensions)
    except MALFORMED:
        raise _damaged(labels.certificate) from None
    if not matches:
        raise ConfigProblem(
            f"{labels.key} is not the key of the first certificate in {labels.certificate}. "
            "Replace both files, and put the certificate before those of its CAs."
        )
    return Identity(tuple(chain), data.decode("latin-1"))


def _parse_certificates(label: str, data: str | bytes) -> list[x509.Certificate]:
    blocks = certificate_blocks(label, data.encode() if isinstance(data, str) else data)
    try:
        return x509.load_pem_x509_certificates(blocks.encode())
    except MALFORMED:
        raise _damaged(label) from None


def _damaged(label: str) -> ConfigProblem:
    return ConfigProblem(f"{label} has a damaged certificate. Copy the file again.")
