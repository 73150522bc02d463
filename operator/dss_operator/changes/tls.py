"""The TLS step of a reconcile: polls the pods, and renders the certificates and `status.tls`.

The rules are in tls_mode.py, certificates.py and ca_rotation.py. A cluster without TLS is not
polled, and gets no objects from this module.
"""

import asyncio
import contextlib
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from dss.base.errors import ConfigProblem
from dss.deploy.kube import ClusterRef
from dss.deploy.kube.names import peer_host, service_host, tls_mode_of
from dss.deploy.kube.redis import mounts_identity
from dss.deploy.kube.tls import (
    ANCHORS,
    BUNDLE,
    CERTIFICATE,
    KEY,
    REDIS_TLS_PORT,
    authority_name,
    bundle_config_map,
    bundle_name,
    components,
    identity_name,
    tls_secret,
    tls_secret_names,
)
from dss.deploy.model import ROLES
from dss.server.pki import pem
from dss_operator.changes.ca_rotation import Loaded, next_certificates, retained_certificates
from dss_operator.changes.certificates import (
    Certificates,
    issued_certificates,
    mounted_certificates,
    user_certificates,
)
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.tls_mode import (
    MODES,
    Reports,
    next_mode,
    plaintext_clients,
    plaintext_nodes,
    pod_modes,
    tls_reports,
)
from dss_operator.clients.events import Event
from dss_operator.clients.kube import Kube
from dss_operator.clients.node_client import NodeClient, NodeError, Trust
from dss_operator.observe.members import is_idle, pods_by_member
from dss_operator.observe.observe import uses_tls
from dss_operator.observe.redis_pair import FIRST, redis_pods
from dss_operator.state import Object, Observed

CA_ADDED_AT: Final = "dss.io/ca-added-at"
"""The annotation on the clients' ConfigMap with the Unix time at which a CA was last added."""
CLIENTS_LISTED_MAX: Final = 20


class TlsStep(NamedTuple):
    """The result of the TLS step."""

    ref: ClusterRef
    """The cluster's reference, with the TLS settings for which to render the other objects."""
    objects: list[Object]
    redis_is_current: bool = True
    """False while the first Redis server does not present its desired certificate."""


def trust_of(observed: Observed, ref: ClusterRef) -> Trust:
    """Return how the operator verifies the pods that speak TLS."""
    pods = {
        peer_host(ref, member.partition("-")[0], int(member.rpartition("-")[2])): pod
        for member, pod in pods_by_member(observed).items()
    }
    names = {_address(pod): name for name, pod in pods.items() if tls_mode_of(pod) != "off"}
    for redis in redis_pods(observed, ref.name).values() if names else ():
        names[_address(redis)] = service_host(ref, "redis")
    bundle = mounted_certificates(observed, ref.name, ROLES).bundle
    return Trust(pem.to_pem(bundle.values()), names)


async def reconcile_tls(
    context: ReconcileContext, kube: Kube, nodes: NodeClient, ca_request: str
) -> TlsStep:
    """Take the next steps towards `spec.tls`. May raise ApiError.

    Args:
        ca_request: the `dss.io/rotate-ca` annotation.
    """
    spec, ref, observed = context.spec, context.ref, context.observed
    if redis := observed.owned.get(("StatefulSet", f"{ref.name}-redis")):
        ref = replace(ref, redis_predates_tls=not mounts_identity(redis["spec"]["template"]))
    if not spec.tls.enabled and not uses_tls([*observed.owned.values(), *observed.pods.values()]):
        context.findings.tls = {}
        return TlsStep(ref, _remaining_objects(context))
    reports = await _poll(context, nodes)
    mounted = mounted_certificates(observed, ref.name, components(spec))
    objects = []
    if spec.tls.secret_of("lock"):
        desired = await user_certificates(context, kube)
    else:
        ca, desired = issued_certificates(context, mounted, ca_request)
        objects.append(tls_secret(ref, authority_name(ref.name), ca))
    if desired is not None:
        try:
            retained = await asyncio.to_thread(
                retained_certificates, ref, mounted, desired, context.time
            )
        except ConfigProblem as conflict:
            context.findings.degraded.append(("CertificatesUnusable", conflict.message))
            desired = None
    added_at = _ca_added_at(context, desired or mounted)
    certificates, rotation = mounted, ""
    loaded = await _loaded(context, nodes, reports)
    if desired is not None:
        overlap_ends = datetime.fromtimestamp(added_at + spec.tls.ca_overlap_s, UTC)
        certificates, rotation = next_certificates(
            retained, desired, loaded, overlap_ends, context.time
        )
        _report_changes(context, mounted, certificates)
    objects += _render(ref, certificates, added_at)
    complete = desired is not None and mounted.identities.keys() >= set(components(spec))
    presented = {pod: own.certificate for pod, own in loaded.items() if pod.startswith("redis-")}
    redis_has_tls = bool(presented) and all(presented.values())
    newest = desired.identities.get("redis") if desired else None
    is_current = newest is not None and presented.get(FIRST) == newest.fingerprint
    mode = next_mode(context, reports, has_certificates=complete, redis_has_tls=redis_has_tls)
    pods = pod_modes(observed)
    context.findings.tls = _status(context, mounted, reports, rotation)
    context.findings.degraded += [
        ("CertificatesUnusable", f"{member} keeps its previous certificate: {tls['problem']}")
        for member, tls in tls_reports(reports).items()
        if tls["problem"]
    ]
    https, tls_only = mode != "off" and "off" not in pods, pods | {mode} == {"require"}
    context.findings.https = https
    return TlsStep(replace(ref, tls_mode=mode, https=https, tls_only=tls_only), objects, is_current)


def _remaining_objects(context: ReconcileContext) -> list[Object]:
    """Keep the clients' ConfigMap until the TLS Secrets have been pruned.

    The observer looks for those Secrets only while the ConfigMap exists.
    """
    ref, owned = context.ref, context.observed.owned
    live = owned.get(("ConfigMap", bundle_name(ref.name)))
    if live and any(("Secret", name) in owned for name in tls_secret_names(ref.name)):
        return [bundle_config_map(ref, (live.get("data") or {}).get(BUNDLE, ""))]
    return []


def _address(pod: Object) -> str:
    return str((pod.get("status") or {}).get("podIP") or "")


async def _poll(context: ReconcileContext, nodes: NodeClient) -> Reports:
    async def fetch(pod: Object) -> dict[str, Any] | NodeError:
        try:
            return await nodes.get(_address(pod), "/v1/node", context.token)
        except NodeError as error:
            return error

    pods = {m: pod for m, pod in sorted(pods_by_member(context.observed).items()) if _address(pod)}
    return dict(zip(pods, await asyncio.gather(*map(fetch, pods.values())), strict=True))


async def _loaded(
    context: ReconcileContext, nodes: NodeClient, reports: Reports
) -> dict[str, Loaded]:
    """Return the files that each pod with TLS uses. A pod that has yet to start is left out."""
    loaded = {
        member: Loaded()
        for member, pod in sorted(pods_by_member(context.observed).items())
        if tls_mode_of(pod) != "off" and not is_idle(pod)
    }
    for member, tls in tls_reports(reports).items():
        loaded[member] = Loaded(tls["sha256"], frozenset(tls["ca_sha256"]))
    for server, pod in redis_pods(context.observed, context.ref.name).items():
        if loaded and not is_idle(pod):
            loaded[server] = Loaded()
            if address := _address(pod):
                with contextlib.suppress(NodeError):
                    loaded[server] = Loaded(await nodes.fingerprint(address, REDIS_TLS_PORT))
    return loaded


def _ca_added_at(context: ReconcileContext, desired: Certificates) -> int:
    """Return the Unix time since which the clients' ConfigMap has had all the desired CAs."""
    live = context.observed.owned.get(("ConfigMap", bundle_name(context.ref.name)))
    with contextlib.suppress(ConfigProblem, KeyError, ValueError):
        if live and pem.parse_bundle(live["data"][BUNDLE]).keys() >= desired.bundle.keys():
            return max(0, min(int(live["metadata"]["annotations"][CA_ADDED_AT]), int(context.now)))
    return int(context.now)


def _render(ref: ClusterRef, certificates: Certificates, added_at: int) -> list[Object]:
    authorities = [ca for _, ca in sorted(certificates.bundle.items())]
    bundle = pem.to_pem(authorities)
    # Cache nodes of earlier releases verify Redis like Redis itself does, so an intermediate CA
    # without its root must be marked as trusted. OpenSSL keeps the first copy of a certificate.
    rootless = [ca for ca in authorities if not any(pem.is_signed_by(ca, c) for c in authorities)]
    extras = {
        "cache": {BUNDLE: pem.to_anchors(rootless) + bundle},
        "redis": {ANCHORS: pem.to_anchors(authorities)} if ref.pair_names else {},
    }
    config_map = bundle_config_map(ref, bundle)
    config_map["metadata"]["annotations"] = {CA_ADDED_AT: str(added_at)}
    secrets = [
        tls_secret(
            ref,
            identity_name(ref.name, component),
            {CERTIFICATE: pem.to_pem(identity.chain), KEY: identity.key, BUNDLE: bundle}
            | extras.get(component, {}),
        )
        for component, identity in certificates.identities.items()
    ]
    return [config_map, *secrets] if bundle else secrets


def _report_changes(context: ReconcileContext, before: Certificates, after: Certificates) -> None:
    if not before.bundle:
        return
    events, name = context.findings.events_if_applied, bundle_name(context.ref.name)
    if after.bundle.keys() - before.bundle.keys():
        message = (
            f"ConfigMap {name} has a new CA. Give it to clients that do not mount the ConfigMap"
        )
        events.append(Event("Normal", "CAAdded", message))
    if renewed := [c for c, new in after.identities.items() if new != before.identities.get(c)]:
        message = f"new certificates for {', '.join(renewed)}"
        events.append(Event("Normal", "CertificatesRenewed", message))
    if before.bundle.keys() - after.bundle.keys():
        events.append(Event("Normal", "CARemoved", "the nodes no longer trust the previous CA"))


def _status(
    context: ReconcileContext, mounted: Certificates, reports: Reports, rotation: str
) -> Object:
    identities, bundle = mounted.identities.values(), mounted.bundle
    ca_expiries = [
        max(bundle[name].not_valid_after_utc for name in issuers)
        for identity in identities
        if (issuers := identity.issuers(bundle))
    ]
    status = {
        "mode": min(pod_modes(context.observed), key=MODES.index, default="off"),
        "caConfigMap": bundle_name(context.ref.name),
        "certificateExpiresAt": _earliest([identity.expires for identity in identities]),
        "caExpiresAt": _earliest(ca_expiries),
        "caRotation": rotation,
        "plaintextNodes": plaintext_nodes(reports),
        "plaintextClients": plaintext_clients(reports)[:CLIENTS_LISTED_MAX],
    }
    return {key: value for key, value in status.items() if value}


def _earliest(times: list[datetime]) -> str:
    return f"{min(times):%Y-%m-%dT%H:%M:%SZ}" if times else ""
