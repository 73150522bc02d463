"""The trust rules of every TLS link, and the contexts with which clients apply them."""

import contextlib
import os
import re
import ssl
from typing import Any, Final

from dss.base.errors import ConfigProblem, Invalid
from dss.base.limits import MIB

PEM_FILE_BYTES_MAX: Final = MIB
"""The size of a certificate, key or CA file. A system's bundle of public CAs has about 250 KiB."""
VERIFY_FLAGS: Final = ssl.VERIFY_X509_TRUSTED_FIRST | ssl.VERIFY_X509_PARTIAL_CHAIN
"""How every link verifies a chain: it may end at any trusted CA, even at an intermediate one.

These flags replace Python's defaults. Its strict checking rejects some hosted services, whose
certificates lack an Authority Key Identifier.
"""
_CERTIFICATE: Final = re.compile(
    r"-----BEGIN CERTIFICATE-----([A-Za-z0-9+/=\s]*)-----END CERTIFICATE-----", re.ASCII
)
_BEGIN_AS_BASE64: Final = b"LS0tLS1CRUdJ"
_PKCS12: Final = re.compile(rb"0(\x80|\x82..|\x83...)\x02\x01\x03", re.DOTALL)
"""The start of a PKCS#12 file: an ASN.1 sequence whose first item is the version, 3."""
UNKNOWN_ISSUER: Final = (2, 7, 18, 19, 20, 21)
"""OpenSSL's verification codes for a certificate that no trusted CA has signed."""
_EXPIRED: Final = 10


def read_pem(setting: str, path: str) -> bytes:
    """Return the content of a certificate or key file. Raises ConfigProblem."""
    try:
        if os.path.exists(path) and not os.path.isfile(path):
            raise ConfigProblem(f"{setting}: {path} is not a file.")
        with open(path, "rb") as file:
            data = file.read(PEM_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigProblem(f"{setting}: {path} cannot be read: {error.strerror}.") from None
    if len(data) > PEM_FILE_BYTES_MAX:
        raise ConfigProblem(f"{setting}: {path} has more than {PEM_FILE_BYTES_MAX} bytes.")
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        raise ConfigProblem(f"{setting}: {path} is UTF-16 text. Save it as ASCII or UTF-8.")
    if data.lstrip().startswith(_BEGIN_AS_BASE64):
        raise ConfigProblem(
            f"{setting}: {path} is encoded once more, as in a Kubernetes Secret. Decode it with: "
            "base64 -d FILE"
        )
    if _PKCS12.match(data):
        raise ConfigProblem(
            f"{setting}: {path} is a PKCS#12 file. Extract its certificates with: openssl pkcs12 "
            "-in FILE -nokeys, and its key with: openssl pkcs12 -in FILE -nocerts -nodes"
        )
    return data


def certificate_blocks(source: str, data: bytes) -> str:
    """Return the PEM certificates in `data`, without the text around them.

    Raises:
        ConfigProblem: there is none, or one is incomplete. The message starts with `source`.
    """
    text = data.decode("latin-1")
    bodies = ["\n".join(body.split()) for body in _CERTIFICATE.findall(text)]
    requests = text.count("-----BEGIN CERTIFICATE REQUEST")
    if len(bodies) + requests != text.count("-----BEGIN CERTIFICATE"):
        raise ConfigProblem(f"{source} has a damaged certificate. Copy the file again.")
    if not bodies:
        hint = " To convert DER, run: openssl x509 -inform der -in FILE" * data.startswith(b"0\x82")
        hint += " It is a signing request: use the file that the CA returns." * bool(requests)
        raise ConfigProblem(f"{source} has no PEM certificate (-----BEGIN CERTIFICATE-----).{hint}")
    return "".join(
        f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n" for body in bodies
    )


def bundle_context(certificates: str) -> ssl.SSLContext:
    """Return a client's context that trusts only the PEM `certificates`, which may be empty."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags = VERIFY_FLAGS
    if certificates:
        context.load_verify_locations(cadata=certificates)
    return context


def system_context() -> ssl.SSLContext:
    """Return a client's context that trusts the system's CAs, or those in SSL_CERT_FILE.

    Loading the system's CAs blocks for tens of milliseconds.
    """
    context = ssl.create_default_context()
    context.verify_flags = VERIFY_FLAGS
    return context


def client_context(ca_file: str | os.PathLike[str] | None = None) -> ssl.SSLContext | None:
    """Return a context that trusts only `ca_file`, or else DSS_CA_FILE, or else DSS_CA_PEM.

    Return None if none is set, in which case the caller uses `system_context`.

    Raises:
        Invalid: the file is not a readable CA bundle.
    """
    setting = "DSS_CA_FILE" if ca_file is None else "ca_file"
    path = os.environ.get(setting, "").strip() if ca_file is None else os.fspath(ca_file)
    pem = os.environ.get("DSS_CA_PEM", "").strip() if ca_file is None else ""
    try:
        if not path:
            return _checked_context("DSS_CA_PEM", os.fsencode(pem)) if pem else None
        context = _ReloadingContext(ssl.PROTOCOL_TLS_CLIENT)
        context.source = setting, os.path.abspath(os.path.expanduser(path))
        context.reload()
    except ConfigProblem as problem:
        raise Invalid(problem.message) from None
    return context


def _checked_context(source: str, data: bytes) -> ssl.SSLContext:
    try:
        return bundle_context(certificate_blocks(source, data))
    except ssl.SSLError:
        raise ConfigProblem(f"{source} has a damaged certificate. Copy the file again.") from None


class _ReloadingContext(ssl.SSLContext):
    """Verifies each new connection with the bundle's current content, so that a long-running client
    survives a change of CA. While the file is missing or invalid, the previous content applies.
    """

    source: tuple[str, str]
    """The setting's name and the file's path."""
    _data: bytes | None = None
    _current: ssl.SSLContext

    def reload(self) -> None:
        data = read_pem(*self.source)
        if data != self._data:
            self._current, self._data = _checked_context(": ".join(self.source), data), data

    def _newest(self) -> ssl.SSLContext:
        with contextlib.suppress(ConfigProblem):
            self.reload()
        return self._current

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        return self._newest().wrap_bio(*args, **options)

    def wrap_socket(self, *args: Any, **options: Any) -> ssl.SSLSocket:
        return self._newest().wrap_socket(*args, **options)


def is_expired_certificate(error: object) -> bool:
    """Return True if a connection has failed because the server's certificate or CA has expired."""
    return isinstance(error, ssl.SSLCertVerificationError) and error.verify_code == _EXPIRED


def describe_tls_error(error: Exception, ca_setting: str = "DSS_CA_FILE") -> str:
    """Return why a TLS connection failed, and the next step, without OpenSSL's codes."""
    if isinstance(error, ssl.SSLCertVerificationError):
        if error.verify_code in UNKNOWN_ISSUER:
            return f"its certificate is not from a trusted CA: put the cluster's CA in {ca_setting}"
        return f"its certificate is not valid: {error.verify_message.rstrip('.')}"
    reason = getattr(error, "reason", None)
    if reason in ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE"):
        return "it does not speak TLS: use http://, or set TLS on the node"
    return f"TLS failed: {(reason or str(error)).lower().replace('_', ' ')}"
