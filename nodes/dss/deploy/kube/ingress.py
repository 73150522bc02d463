"""Render the Ingress that exposes the lock, queue and cache APIs under one host name.

The prefix `/v1/locks` does not match `/v1/locks:stream`, so each route with a colon needs its own
path. Per-node admin routes (/v1/raft/…) are not listed.
"""

from typing import Final

from dss.deploy.kube.names import ClusterRef, Object, manifest
from dss.deploy.model import HTTP_PORT, DSSCluster

PREFIXES: Final = {
    "/v1/sessions": "lock",
    "/v1/locks": "lock",
    "/v1/queues": "queue",
    "/v1/cache": "cache",
    "/ui": "lock",
}
"""Maps each path prefix to the node role (lock, queue or cache) that serves it."""
COLON_ROUTES: Final = {
    "/v1/locks:acquire": "lock",
    "/v1/locks:events": "lock",
    "/v1/locks:stream": "lock",
    "/v1/locks:waits": "lock",
    "/v1/queues:finished": "queue",
    "/v1/queues:running": "queue",
    "/v1/queues:schedules": "queue",
    "/v1/queues:stream": "queue",
    "/v1/queues:workers": "queue",
    "/v1/cache:stream": "cache",
    "/v1/cache:check-tag": "cache",
    "/v1/cache:claim": "cache",
    "/v1/cache:delete": "cache",
    "/v1/cache:delete-prefix": "cache",
    "/v1/cache:export": "cache",
    "/v1/cache:forget": "cache",
    "/v1/cache:get": "cache",
    "/v1/cache:incr": "cache",
    "/v1/cache:keys": "cache",
    "/v1/cache:line": "cache",
    "/v1/cache:set": "cache",
    "/v1/cache:stats": "cache",
    "/v1/cache:touch": "cache",
    "/v1/cache:value": "cache",
    "/v1/cache:wait": "cache",
}
"""Maps each API route that contains a colon to the node role that serves it.

This package may not import the routes from dss.server.api, so a test checks that the two lists
agree.
"""
STREAMS: Final = tuple(path for path in COLON_ROUTES if path.endswith(":stream"))

# Annotations per ingress controller. Long polls last 30 s and streams last hours, but the
# controllers time out after 15 or 60 s by default.
_PRESETS: Final[dict[str, dict[str, str]]] = {
    "contour": {
        "projectcontour.io/response-timeout": "infinity",
        "projectcontour.io/websocket-routes": ",".join(STREAMS),
    },
    "nginx": {
        "nginx.ingress.kubernetes.io/proxy-read-timeout": "3600",
        "nginx.ingress.kubernetes.io/proxy-send-timeout": "3600",
        "nginx.ingress.kubernetes.io/proxy-body-size": "2m",
        "nginx.ingress.kubernetes.io/proxy-buffering": "off",
        # Never retry on another node: the first attempt of a write may have succeeded.
        "nginx.ingress.kubernetes.io/proxy-next-upstream": "off",
    },
    # Traefik proxies WebSockets and has no response timeout by default.
    "traefik": {},
    "none": {},
}
# Some controllers read from the Ingress that its backends speak TLS, and others from the Services.
_TLS_ON_INGRESS: Final = {"nginx": {"nginx.ingress.kubernetes.io/backend-protocol": "HTTPS"}}
_TLS_ON_SERVICE: Final = {
    "contour": {"projectcontour.io/upstream-protocol.tls": str(HTTP_PORT)},
    "traefik": {"traefik.ingress.kubernetes.io/service.serversscheme": "https"},
}


def backend_annotations(cluster: DSSCluster, ref: ClusterRef) -> dict[str, str]:
    """Return the annotations that the ingress controller needs on the nodes' Services."""
    if not (cluster.ingress.enabled and ref.https):
        return {}
    return dict(_TLS_ON_SERVICE.get(cluster.ingress.controller, {}))


def ingress(cluster: DSSCluster, ref: ClusterRef) -> Object:
    given = cluster.ingress
    # ingress-nginx rejects a ':' in Exact paths (strict-validate-path-type).
    colon_type = "ImplementationSpecific" if given.controller == "nginx" else "Exact"
    paths = [_path(ref, path, colon_type, role) for path, role in COLON_ROUTES.items()]
    paths += [_path(ref, path, "Prefix", role) for path, role in PREFIXES.items()]
    # The root redirects to the console. As a prefix, it would expose every route of the lock nodes.
    paths.append(_path(ref, "/", "Exact", "lock"))
    spec: Object = {"rules": [{"host": given.host, "http": {"paths": paths}}]}
    if given.class_name:
        spec["ingressClassName"] = given.class_name
    if given.tls.secret_name:
        spec["tls"] = [{"hosts": [given.host], "secretName": given.tls.secret_name}]
    found = manifest(ref, "networking.k8s.io/v1", "Ingress", ref.name, "cluster", spec=spec)
    backend = _TLS_ON_INGRESS.get(given.controller, {}) if ref.https else {}
    annotations = _PRESETS[given.controller] | backend | given.annotations
    if annotations:
        found["metadata"]["annotations"] = annotations
    return found


def _path(ref: ClusterRef, path: str, path_type: str, role: str) -> Object:
    service = {"name": f"{ref.name}-{role}", "port": {"number": HTTP_PORT}}
    return {"path": path, "pathType": path_type, "backend": {"service": service}}
