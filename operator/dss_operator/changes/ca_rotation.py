"""Moves the pods to new certificates without a moment of distrust between any two of them. No I/O.

A certificate from the same CA replaces its predecessor at once. A change of CA has three steps:

1. The new CA joins the bundle, in the pods' Secrets and in the clients' ConfigMap.
2. Once every node trusts the new CA, and clients have had `spec.tls.caOverlap` to load it, the pods
   get their new certificates.
3. Once every pod presents its new certificate, the old CA leaves the bundle.

The steps are the same whether the operator replaces its own CA, the user's issuer changes, or the
user switches between the two. Each step follows from the stored files and the pods' reports.
"""

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Final, NamedTuple

from dss.base.errors import ConfigProblem
from dss.deploy.kube.names import ClusterRef, service_host
from dss.server.pki.pem import Bundle
from dss_operator.changes.certificates import Certificates, certificate_problem

EXPIRY_MARGIN: Final = timedelta(minutes=10)
"""A certificate that is this close to its expiry is replaced without waiting for anyone."""


class Loaded(NamedTuple):
    """The files that one running pod uses. Both fields are empty if the pod does not respond."""

    certificate: str = ""
    """The fingerprint of the pod's certificate."""
    trusted: frozenset[str] = frozenset()
    """The fingerprints of the CAs that a node trusts. Redis does not report them."""


def retained_certificates(
    ref: ClusterRef, mounted: Certificates, desired: Certificates, now: datetime
) -> Certificates:
    """Return the part of `mounted` that can stay in use until a change of CA ends. This blocks.

    Raises:
        ConfigProblem: the pods cannot trust the old and the new CAs at the same time.
    """
    bundle, soon = mounted.bundle | desired.bundle, now + EXPIRY_MARGIN
    if bundle.keys() == desired.bundle.keys() and mounted.identities == desired.identities:
        return mounted

    def problem(part: str, owner: Certificates, trusted: Bundle, time: datetime) -> str:
        hosts = (service_host(ref, part),)
        return certificate_problem(part, owner.identities[part], trusted, hosts, time)

    usable = [c for c in mounted.identities if not problem(c, mounted, mounted.bundle, soon)]
    old = {part: mounted.identities[part] for part in usable}
    if mounted.bundle and mounted.bundle.keys() != desired.bundle.keys():
        conflicts = [problem(part, mounted, bundle, now) for part in old]
        conflicts += [problem(part, desired, bundle, now) for part in desired.identities]
        if conflict := next(filter(None, conflicts), ""):
            if old != mounted.identities:  # the repair of a broken cluster must not wait
                return Certificates({}, {})
            raise ConfigProblem(
                "The certificates of spec.tls are not used, because a new CA conflicts with a "
                f"current one. Give the new CA another name. With both CAs, {conflict}"
            )
    return Certificates(mounted.bundle, old)


def next_certificates(
    mounted: Certificates,
    desired: Certificates,
    loaded: Mapping[str, Loaded],
    overlap_ends: datetime,
    now: datetime,
) -> tuple[Certificates, str]:
    """Return the files that the pods get now, and what a change of CA is waiting for, if anything.

    Args:
        mounted: the result of `retained_certificates`.
        loaded: what each running pod with TLS reports, by ID, such as `lock-1` or `redis-1`.
        overlap_ends: when the clients have had enough time to load the CAs in `desired`.
    """
    bundle = mounted.bundle | desired.bundle
    unaware = [
        pod
        for pod, files in loaded.items()
        if not pod.startswith("redis-") and not files.trusted >= desired.bundle.keys()
    ]
    waiting = ""
    if unaware:
        waiting = f"waiting for {', '.join(unaware)} to trust the new CA"
    elif loaded and now < overlap_ends:
        waiting = f"clients have until {overlap_ends:%Y-%m-%d %H:%M:%S} UTC to load the new CA"
    identities = dict(desired.identities)
    for component, new in desired.identities.items():
        old = mounted.identities.get(component)
        if waiting and old and not old.issuers(bundle) & new.issuers(bundle):
            identities[component] = old
    if identities != desired.identities:
        return Certificates(bundle, identities), waiting
    expected = {component: identity.fingerprint for component, identity in identities.items()}
    behind = [
        pod
        for pod, files in loaded.items()
        if files.certificate != expected.get(pod.rpartition("-")[0])
    ]
    if behind and bundle.keys() != desired.bundle.keys():
        waiting = f"waiting for {', '.join(behind)} to present the new certificate"
        return Certificates(bundle, identities), waiting
    return desired, ""
