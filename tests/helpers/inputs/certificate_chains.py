"""Certificate chains as other CAs issue them, with chosen keys, extensions and lifetimes.

No certificate has a key identifier, so Python's strict checking would reject all of them.
"""

from datetime import UTC, datetime
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

SERVER_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
CLIENT_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
_KEY_USAGES = (
    "digital_signature content_commitment key_encipherment data_encipherment key_agreement "
    "key_cert_sign crl_sign encipher_only decipher_only"
)


def key_usage(only: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{name: name == only for name in _KEY_USAGES.split()})


def rsa_key(bits: int) -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(65_537, bits)


class Issued:
    """A certificate and its key. Without an `issuer`, the certificate is self-signed."""

    def __init__(self, name, issuer, *extensions, key=None, years=(2020, 2099)):
        self.issuer, self.key = issuer, key or ec.generate_private_key(ec.SECP256R1())
        self.name, signer = x509.Name.from_rfc4514_string(f"CN={name}"), issuer or self
        builder = x509.CertificateBuilder(
            signer.name, self.name, self.key.public_key(), x509.random_serial_number(),
            *(datetime(year, 1, 1, tzinfo=UTC) for year in years),
        )  # fmt: skip
        for extension in extensions:
            is_critical = isinstance(extension, x509.UnrecognizedExtension)
            builder = builder.add_extension(extension, is_critical)
        signed = builder.sign(signer.key, hashes.SHA256())
        self.pem = signed.public_bytes(serialization.Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        pem, pkcs8 = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
        return self.key.private_bytes(pem, pkcs8, serialization.NoEncryption())

    def files(self, *trusted: Issued) -> dict[str, bytes]:
        """Return the chain without its root, the key, and `trusted` or by default the root."""
        chain, last = b"", self
        while last.issuer:
            chain, last = chain + last.pem, last.issuer
        bundle = b"".join(each.pem for each in trusted or [last])
        return {"tls.crt": chain or self.pem, "tls.key": self.key_pem, "ca.crt": bundle}


def ca(name, issuer=None, *extensions, path_length=None, **options) -> Issued:
    return Issued(name, issuer, x509.BasicConstraints(True, path_length), *extensions, **options)


def intermediate(*extensions, **options) -> Issued:
    return ca("team", ca("root"), *extensions, **options)


def leaf(issuer, hosts, *extensions, **options) -> Issued:
    names = [x509.IPAddress(ip_address(h)) if h[0].isdigit() else x509.DNSName(h) for h in hosts]
    return Issued("dss", issuer, x509.SubjectAlternativeName(names), *extensions, **options)
