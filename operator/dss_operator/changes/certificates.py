"""Reads the certificates that the pods have now, and decides which ones they should get.

The desired certificates come from the operator's own CA, or from the user's Secrets. ca_rotation.py
moves the pods from the one set to the other.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from datetime import datetime
from typing import Final, NamedTuple

from dss.base.errors import ConfigProblem
from dss.deploy.kube.secrets import ROTATION
from dss.deploy.kube.tls import (
    BUNDLE,
    CERTIFICATE,
    KEY,
    authority_name,
    components,
    identity_name,
    issued_hosts,
    required_hosts,
)
from dss.deploy.model import ROLES
from dss.server.pki import authority, pem
from dss.server.pki.pem import Bundle, Identity
from dss.server.pki.validator import Purpose, validate
from dss_operator.changes.context import ReconcileContext
from dss_operator.clients.events import Event
from dss_operator.clients.kube import SECRETS, Kube
from dss_operator.plan.plan import decoded_secret
from dss_operator.state import Object, Observed

CA_KEY: Final = "ca.key"
CERTIFICATES_MAX: Final = 16
"""The most certificates in a user's chain or bundle. Every reconcile parses them."""


class Certificates(NamedTuple):
    """The trusted CAs, and each component's certificate."""

    bundle: Bundle
    identities: dict[str, Identity]


def _stored_values(observed: Observed, name: str) -> dict[str, str]:
    return decoded_secret(observed.owned.get(("Secret", name), {}))


def mounted_certificates(observed: Observed, cluster: str, parts: tuple[str, ...]) -> Certificates:
    """Return the contents of the Secrets that the components `parts` mount, except damaged ones.

    The Secrets have different bundles if the operator stopped between two writes. The result has
    the CAs of all of them.
    """
    found = Certificates({}, {})
    for component in parts:
        values = _stored_values(observed, identity_name(cluster, component))
        with contextlib.suppress(ConfigProblem):
            found.bundle.update(pem.parse_bundle(values.get(BUNDLE, "")))
        with contextlib.suppress(ConfigProblem):
            identity = pem.parse_identity(values.get(CERTIFICATE, ""), values.get(KEY, ""))
            found.identities[component] = identity
    return found


async def user_certificates(context: ReconcileContext, kube: Kube) -> Certificates | None:
    """Read the Secrets in `spec.tls`. If any is unusable, report why and return None.

    May raise ApiError.
    """
    names = {part: context.spec.tls.secret_of(part) for part in components(context.spec)}
    secrets = {
        name: await kube.get(SECRETS, context.ref.namespace, name)
        for name in dict.fromkeys(names.values())
    }
    found, problems = await asyncio.to_thread(_validate_secrets, context, names, secrets)
    context.findings.degraded += [
        ("CertificatesUnusable", f"Secret {name} of spec.tls is not used: {problem}")
        for name, problem in problems.items()
    ]
    return None if problems else found


def _validate_secrets(
    context: ReconcileContext, names: Mapping[str, str], secrets: Mapping[str, Object | None]
) -> tuple[Certificates, dict[str, str]]:
    """Return the certificates in the Secrets, and the problem of each unusable Secret, by name.

    Every pod gets the CAs of all the Secrets, so each certificate must verify against those.
    """
    found = Certificates({}, {})
    problems: dict[str, str] = {}
    for component, name in names.items():
        try:
            found.identities[component], bundle = _parse_secret(secrets[name])
            found.bundle.update(bundle)
        except ConfigProblem as error:
            problems[name] = error.message.removesuffix(".")
    for component, identity in found.identities.items():
        hosts = tuple(required_hosts(context.spec, context.ref, component))
        if problem := certificate_problem(component, identity, found.bundle, hosts, context.time):
            problems.setdefault(names[component], problem)
    return found, problems


def _parse_secret(secret: Object | None) -> tuple[Identity, Bundle]:
    if secret is None:
        raise ConfigProblem("it does not exist")
    values = decoded_secret(secret)
    if missing := [key for key in (CERTIFICATE, KEY, BUNDLE) if not values.get(key)]:
        raise ConfigProblem(f"{missing[0]} is missing, empty or not PEM text")
    identity = pem.parse_identity(values[CERTIFICATE], values[KEY])
    bundle = pem.parse_bundle(values[BUNDLE])
    if max(len(bundle), len(identity.chain)) > CERTIFICATES_MAX:
        raise ConfigProblem(f"expected at most {CERTIFICATES_MAX} certificates in each key")
    # Nodes accept a bundle that has the certificate itself instead of its CA, but Redis does not.
    if identity.fingerprint in bundle and not identity.issuers(bundle):
        raise ConfigProblem(f"{BUNDLE} has {CERTIFICATE} itself. Add the CA that issued it")
    return identity, bundle


def certificate_problem(
    component: str, identity: Identity, bundle: Bundle, hosts: tuple[str, ...], now: datetime
) -> str:
    """Return why a component's pods cannot use `identity` with `bundle`, or "". This blocks."""
    purpose = Purpose(hosts, component if component in ROLES else "")
    try:
        # The pods' file is sorted, and the order decides between CAs of the same name.
        validate(identity, dict(sorted(bundle.items())), purpose, now)
    except ConfigProblem as problem:
        return problem.message.removesuffix(".")
    return ""


def issued_certificates(
    context: ReconcileContext, mounted: Certificates, request: str
) -> tuple[dict[str, str], Certificates | None]:
    """Return the values of the Secret that holds the operator's CA, and the certificates from it.

    If the CA is new, return None instead of certificates. Nothing may depend on a CA until a later
    reconcile has found it stored.

    Args:
        request: the `dss.io/rotate-ca` annotation. A new value asks for a new CA.
    """
    values, now = _stored_values(context.observed, authority_name(context.ref.name)), context.time
    try:
        ca = authority.authority_in(values[BUNDLE].encode(), values[CA_KEY].encode())
    except KeyError, ValueError:
        return _new_authority(context, request, "there was none"), None
    bundle = pem.parse_bundle(ca.certificate.decode())
    # One rotation finishes before the next one starts, which bounds the size of the bundle.
    if mounted.bundle.keys() == bundle.keys() or now > authority.expiry(ca.certificate):
        if request not in ("", values.get(ROTATION)):
            return _new_authority(context, request, "the annotation requested one"), None
        if authority.is_due(ca.certificate, now):
            return _new_authority(context, request, "the previous one was due for renewal"), None
    identities = {}
    for component in components(context.spec):
        hosts = issued_hosts(context.spec, context.ref, component)
        subject = authority.Subject(f"{context.ref.name}-{component}", component, hosts)
        identities[component] = _renewed(mounted.identities.get(component), ca, subject, now)
    return values, Certificates(bundle, identities)


def _new_authority(context: ReconcileContext, request: str, reason: str) -> dict[str, str]:
    ca = authority.create_authority(context.time)
    event = Event("Normal", "NewCA", f"created a CA, because {reason}")
    context.findings.events_if_applied.append(event)
    values = {BUNDLE: ca.certificate.decode(), CA_KEY: ca.key.decode()}
    return values | ({ROTATION: request} if request else {})


def _renewed(
    current: Identity | None, ca: authority.KeyPair, subject: authority.Subject, now: datetime
) -> Identity:
    """Return `current` if its issuer, names and lifetime are still good, or else a new identity."""
    if current is not None:
        pair = authority.KeyPair(pem.to_pem(current.chain).encode(), current.key.encode())
        if not authority.renewal_reason(pair, ca.certificate, subject, now):
            return current
    pair = authority.issue(ca, subject, now)
    return pem.parse_identity(pair.certificate.decode(), pair.key.decode())
