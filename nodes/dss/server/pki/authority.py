"""A small certificate authority: creates a CA, and issues the certificates of nodes.

Keys are ECDSA P-256, which every TLS client supports and which makes handshakes cheap. This module
does no I/O.
"""

import secrets
from collections.abc import Iterable
from datetime import datetime, timedelta
from ipaddress import ip_address
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dss.base.redaction import repr_without, scrubbed
from dss.server.pki.names import ROLE_URI
from dss.server.pki.pem import is_signed_by

CA_LIFETIME: Final = timedelta(days=3_650)
NODE_LIFETIME: Final = timedelta(days=365)
CLOCK_SKEW: Final = timedelta(hours=1)
"""A certificate is valid from this long before its creation, for machines with a late clock."""
_CA_NAME: Final = "DSS CA"


class KeyPair(NamedTuple):
    """A certificate and its private key, both as PEM."""

    certificate: bytes
    key: bytes

    def __repr__(self) -> str:
        return repr_without(self, "key")


class Subject(NamedTuple):
    """What a certificate identifies."""

    name: str
    role: str
    """The node role to which the certificate is limited. Any other word excludes all roles."""
    hosts: tuple[str, ...]
    """DNS names, which may start with `*.`, and IP addresses."""


def create_authority(now: datetime, lifetime: timedelta = CA_LIFETIME) -> KeyPair:
    """Return a new self-signed CA. Its name is unique, so that a bundle can hold several."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"{_CA_NAME} {now:%Y-%m-%d} {secrets.token_hex(4)}")
    builder = _builder(name, name, key, now, now + lifetime, is_ca=True)
    return _to_pem(builder.sign(key, hashes.SHA256()), key)


def issue(
    authority: KeyPair, subject: Subject, now: datetime, lifetime: timedelta = NODE_LIFETIME
) -> KeyPair:
    """Return a new key, and its certificate for use by both servers and clients.

    Raises:
        ValueError: `authority` is not a pair from `create_authority`, or a host is not ASCII.
    """
    issuer, issuer_key = _load(authority)
    key = ec.generate_private_key(ec.SECP256R1())
    usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    issuer_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key())
    builder = (
        _builder(_name(subject.name), issuer.subject, key, now, now + lifetime, is_ca=False)
        .add_extension(x509.SubjectAlternativeName(_alternative_names(subject)), critical=False)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(issuer_id, critical=False)
    )
    return _to_pem(builder.sign(issuer_key, hashes.SHA256()), key)


def renewal_reason(pair: KeyPair, authority: bytes, subject: Subject, now: datetime) -> str:
    """Return why `pair` must be issued again by the CA `authority`, or "" if it is still good."""
    try:
        certificate, _ = _load(pair)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return "it is missing or invalid"
    if not is_issued_by(pair.certificate, authority):
        return "another CA issued it"
    if set(names) != set(_alternative_names(subject)):
        return "its names have changed"
    return "it expires soon" if is_due(pair.certificate, now) else ""


def is_due(certificate: bytes, now: datetime) -> bool:
    """Return True if two thirds of a certificate's lifetime have passed."""
    parsed = x509.load_pem_x509_certificate(certificate)
    issued_at = parsed.not_valid_before_utc + CLOCK_SKEW
    return now >= issued_at + (parsed.not_valid_after_utc - issued_at) * 2 / 3


def is_issued_by(certificate: bytes, authority: bytes) -> bool:
    """Return True if the CA `authority` has signed `certificate`."""
    try:
        return is_signed_by(*map(x509.load_pem_x509_certificate, (certificate, authority)))
    except ValueError:
        return False


def expiry(certificate: bytes) -> datetime:
    """Return when a PEM certificate expires."""
    return x509.load_pem_x509_certificate(certificate).not_valid_after_utc


def dropped_hosts(certificate: bytes, subject: Subject) -> list[str]:
    """Return the hosts that a PEM certificate names, but one for `subject` would not."""
    try:
        extensions = x509.load_pem_x509_certificate(certificate).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, x509.ExtensionNotFound:
        return []
    kept = set(_alternative_names(subject))
    hosts = (name for name in names if isinstance(name, x509.DNSName | x509.IPAddress))
    return [str(name.value) for name in hosts if name not in kept]


def is_own_authority(certificate: bytes) -> bool:
    """Return True if `create_authority` has made a PEM certificate."""
    subject = x509.load_pem_x509_certificate(certificate).subject
    return subject.rfc4514_string().startswith(f"CN={_CA_NAME} ")


@scrubbed
def authority_in(bundle: bytes, key: bytes) -> KeyPair:
    """Return the CA in `bundle` whose private key is `key`. Raises ValueError if there is none."""
    public_key = _load_key(key).public_key()
    for certificate in x509.load_pem_x509_certificates(bundle):
        if certificate.public_key() == public_key:
            return KeyPair(certificate.public_bytes(serialization.Encoding.PEM), key)
    raise ValueError("no certificate matches the key")


def _load(pair: KeyPair) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    certificate, key = x509.load_pem_x509_certificate(pair.certificate), _load_key(pair.key)
    if certificate.public_key() != key.public_key():
        raise ValueError("the certificate does not match the key")
    return certificate, key


@scrubbed
def _load_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(pem, None)
    except TypeError:
        raise ValueError("the key has a password") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("the key is not an ECDSA key")
    return key


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])


def _alternative_names(subject: Subject) -> Iterable[x509.GeneralName]:
    for host in dict.fromkeys(subject.hosts):
        try:
            address = ip_address(host)
        except ValueError:
            yield x509.DNSName(host)
        else:
            yield x509.IPAddress(address)
    yield x509.UniformResourceIdentifier(ROLE_URI + subject.role)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    now: datetime,
    until: datetime,
    *,
    is_ca: bool,
) -> x509.CertificateBuilder:
    usage = x509.KeyUsage(
        digital_signature=not is_ca, key_cert_sign=is_ca, crl_sign=is_ca, content_commitment=False,
        key_encipherment=False, data_encipherment=False, key_agreement=False, encipher_only=False,
        decipher_only=False,
    )  # fmt: skip
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(until)
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _to_pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    return KeyPair(
        certificate.public_bytes(pem), key.private_bytes(pem, pkcs8, serialization.NoEncryption())
    )
