"""Decides whether a certificate works on a cluster's links, for the nodes and the operator alike.

OpenSSL verifies the chain, in an in-memory handshake between the contexts that a node uses. This
module itself checks only the names and the dates, and explains OpenSSL's errors. Checking the dates
here lets the caller choose the time.
"""

import contextlib
import hashlib
import ssl
import threading
from datetime import datetime
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from dss.base.errors import ConfigProblem
from dss.base.trust import UNKNOWN_ISSUER
from dss.server.pki.contexts import mutual_context, server_context
from dss.server.pki.names import Names, identity_problem
from dss.server.pki.pem import (
    MALFORMED,
    SECRET_KEYS,
    Bundle,
    Identity,
    Labels,
    fingerprint,
    is_signed_by,
)

CERTIFICATE_VERDICTS_MAX: Final = 2_048
"""The validation results that a process caches. The operator needs four for each cluster with the
user's own certificates, and twelve while that cluster changes its CA.
"""
CERTIFICATE_VERDICT_CHARS_MAX: Final = 1_000
"""The length of such a result, which can quote the subject of every certificate in a chain."""
_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which the `ssl` module has no name."""
_HOST_MISMATCH: Final = 62
"""OpenSSL's verification code for a certificate that does not name the host."""
_WEAK_SIGNATURE: Final = 68
"""The verification code for a weak signature. Older versions of OpenSSL refuse to load one."""
_STRENGTH_ADVICE: Final = "Use ECDSA P-256 or RSA with 2048 bits, and SHA-256, or stronger"
_TOO_WEAK: Final = {
    "EE_KEY_TOO_SMALL": "has a key that is too weak",
    "CA_KEY_TOO_SMALL": "has a CA whose key is too weak",
    "CA_MD_TOO_WEAK": "has a signature that is too weak",
}
_NAME_KINDS: Final[dict[type, str]] = {
    x509.DNSName: "DNS",
    x509.IPAddress: "IP Address",
    x509.UniformResourceIdentifier: "URI",
}

_verdicts: dict[bytes, str] = {}
"""The problem, or "", by the digest of the inputs. The least recently used entry comes first."""
_verdicts_lock = threading.Lock()


class Purpose(NamedTuple):
    """What a certificate is used for."""

    hosts: tuple[str, ...]
    """The names by which others connect to the certificate's owner. Empty if they are unknown."""
    role: str = ""
    """The role of a node, which is both server and client. Empty for Redis, a server only."""


def validate(
    identity: Identity,
    bundle: Bundle,
    purpose: Purpose,
    now: datetime,
    labels: Labels = SECRET_KEYS,
) -> None:
    """Check that peers who trust `bundle` accept `identity` at the time `now`.

    Call this function in a thread, because the handshakes for new content take milliseconds each.

    Raises:
        ConfigProblem: they do not. The message names one file and one problem.
    """
    # The verdict depends on `now` only through the certificates' validity, so that is in the key.
    certificates = [
        [(fingerprint(each), _date_problem(each, now)) for each in file]
        for file in (identity.chain, bundle.values())
    ]
    digest = hashlib.sha256(repr((certificates, identity.key, purpose, labels)).encode()).digest()
    with _verdicts_lock:
        problem = _verdicts.get(digest)
    if problem is None:
        try:
            problem = _problem(identity, bundle, purpose, now, labels)
        except MALFORMED:
            problem = f"or {labels.bundle} has a damaged certificate. Copy the files again"
        except OSError as error:  # not cached, because the cause may be a lack of resources
            raise ConfigProblem(f"{labels.certificate} cannot be loaded: {error}.") from None
        problem = problem[:CERTIFICATE_VERDICT_CHARS_MAX]
    with _verdicts_lock:
        _verdicts.pop(digest, None)
        _verdicts[digest] = problem
        if len(_verdicts) > CERTIFICATE_VERDICTS_MAX:
            del _verdicts[next(iter(_verdicts))]
    if problem:
        raise ConfigProblem(f"{labels.certificate} {problem}.")


def name_problem(identity: Identity, purpose: Purpose) -> str:
    """Return why the certificate's names do not fit `purpose`, or "" if they do."""
    names = [name for name in _names(identity.chain[0]) if purpose.role or name[0] != "URI"]
    problems = (identity_problem(names, host, purpose.role) for host in purpose.hosts)
    return next(filter(None, problems), "")


def _problem(
    identity: Identity, bundle: Bundle, purpose: Purpose, now: datetime, labels: Labels
) -> str:
    """Return the rest of a sentence whose subject is the certificate file, or "" if it is valid."""
    path = _path(identity, bundle, now)
    leaf = path[0]

    def blame(ca: x509.Certificate, problem: str) -> str:
        file = labels.bundle if fingerprint(ca) in bundle else labels.certificate
        return f"depends on the CA {_quoted(ca.subject)} in {file}, which {problem}"

    if problem := (
        _date_problem(leaf, now) or _usage_problem(leaf, purpose) or name_problem(identity, purpose)
    ):
        return problem
    for ca in path[1:]:
        if problem := _date_problem(ca, now):
            return blame(ca, problem)
    try:
        valid = {name: ca for name, ca in bundle.items() if not _date_problem(ca, now)}
        return _handshake_problem(identity, valid, purpose)
    except ssl.SSLCertVerificationError as error:
        failure = f"does not verify against {labels.bundle}: {error.verify_message}"
        if error.verify_code == _WEAK_SIGNATURE:
            return f"{_TOO_WEAK['CA_MD_TOO_WEAK']}. {_STRENGTH_ADVICE}"
        if error.verify_code in UNKNOWN_ISSUER:
            needed = path[-1].subject if fingerprint(path[-1]) in bundle else path[-1].issuer
            return f"{failure}. The bundle needs the certificate of the CA {_quoted(needed)}"
        for ca in path[1:]:
            if problem := _usage_problem(ca, purpose):
                return blame(ca, problem)
    except ssl.SSLError as error:
        if weakness := _TOO_WEAK.get(error.reason):
            return f"{weakness}. {_STRENGTH_ADVICE}"
        failure = f"cannot be used for TLS: {str(error.reason or error).lower().replace('_', ' ')}"
    subjects = ", ".join(_quoted(each.subject) for each in path)
    return f"{failure}. Check the extensions and keys of {subjects} with: openssl x509 -text"


def _handshake_problem(identity: Identity, bundle: Bundle, purpose: Purpose) -> str:
    """Connect to each host in memory. Return a problem with its name, or raise OpenSSL's error."""
    client = mutual_context(ssl.PROTOCOL_TLS_CLIENT, identity, bundle)
    if purpose.role:
        server = mutual_context(ssl.PROTOCOL_TLS_SERVER, identity, bundle)
    else:
        server = server_context(identity)
    for context in (client, server):
        context.verify_flags |= _NO_CHECK_TIME
    for host in purpose.hosts:
        to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
        sides = (
            client.wrap_bio(to_client, to_server, server_hostname=host),
            server.wrap_bio(to_server, to_client, server_side=True),
        )
        try:
            for side in sides * 2:
                with contextlib.suppress(ssl.SSLWantReadError):
                    side.do_handshake()
        except ssl.SSLCertVerificationError as error:
            if error.verify_code != _HOST_MISMATCH:
                raise
            return (
                f"has no name that OpenSSL accepts for {host}: a wildcard needs two labels after "
                "it, and matches no underscore. Add the host as a subject alternative name"
            )
    return ""


def _path(identity: Identity, bundle: Bundle, now: datetime) -> list[x509.Certificate]:
    """Return the certificate and the CAs on which it depends, because OpenSSL does not name them.

    Like OpenSSL, prefer an issuer from the bundle, and among those a valid one.
    """
    path = [identity.chain[0]]
    while fingerprint(last := path[-1]) not in bundle:
        candidates = (*bundle.values(), *identity.chain)
        ranks = {
            ca: (not is_signed_by(last, ca), fingerprint(ca) not in bundle, _date_problem(ca, now))
            for ca in candidates
            if ca.subject == last.issuer and ca not in path
        }
        if not ranks:
            break
        path.append(min(ranks, key=ranks.__getitem__))
    return path


def _date_problem(cert: x509.Certificate, now: datetime) -> str:
    if now > cert.not_valid_after_utc:
        return f"expired on {cert.not_valid_after_utc:%Y-%m-%d %H:%M} UTC. Renew it"
    if now < cert.not_valid_before_utc:
        return f"is not valid until {cert.not_valid_before_utc:%Y-%m-%d %H:%M} UTC. Check the clock"
    return ""


def _usage_problem(cert: x509.Certificate, purpose: Purpose) -> str:
    try:
        usages = cert.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return ""
    if ExtendedKeyUsageOID.SERVER_AUTH not in usages:
        return "lacks the extended key usage serverAuth. Issue it again with that usage"
    if purpose.role and ExtendedKeyUsageOID.CLIENT_AUTH not in usages:
        return (
            "lacks the extended key usage clientAuth. A node both accepts and opens connections, "
            "so its certificate needs serverAuth and clientAuth"
        )
    return ""


def _names(leaf: x509.Certificate) -> Names:
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ()
    return [(_NAME_KINDS[type(n)], str(n.value)) for n in names if type(n) in _NAME_KINDS]


def _quoted(name: x509.Name) -> str:
    return repr(name.rfc4514_string()[:200])
