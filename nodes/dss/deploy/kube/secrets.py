"""Render a cluster's Secrets, keeping existing values and generating missing ones.

The caller supplies the existing values and the source of randomness.
"""

import base64
import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from dss.deploy.kube.names import INSTANCE_LABEL, RETAINED, ClusterRef, Object, manifest
from dss.deploy.kube.nodes import memory_urls
from dss.deploy.model import DSSCluster
from dss.server.config.metrics_token import metrics_token
from dss.server.config.nodes import TokenSpec
from dss.server.config.tokens import ADMIN, CLIENT, VIEWER

TOKENS: Final = {"admin": ADMIN, "client": CLIENT, "operator": ADMIN, "viewer": VIEWER}
"""Maps the name of each API token that the operator generates to its role."""
METRICS: Final = "metrics"
"""The key of the metrics token in the Secret of the tokens. The nodes derive it themselves."""
ROTATION: Final = "rotation"
"""The Secret key that records which request for a rotation the Secret's values fulfil."""
_KINDS: Final = ("cluster", "tokens", "auth", "redis", "grafana")

Existing = Mapping[str, Mapping[str, str]]
"""The decoded values of existing Secrets, by Secret name and key."""


def secret_names(cluster_name: str) -> tuple[str, ...]:
    """Return the names of all Secrets that a cluster may own.

    The operator reads Secrets by name, because it has no permission to list them.
    """
    return tuple(f"{cluster_name}-{kind}" for kind in _KINDS)


def render_secrets(
    cluster: DSSCluster,
    ref: ClusterRef,
    existing: Existing,
    new_secret: Callable[[], str],
    extra_tokens: Sequence[TokenSpec] = (),
) -> list[Object]:
    """Return all Secrets that the cluster needs.

    Args:
        existing: the values to keep. An empty value counts as missing.
        new_secret: returns 32 or more random characters from a-z A-Z 0-9 - _ on each call.
        extra_tokens: tokens that the nodes accept in addition to the generated ones.
    """

    def existing_or_new(kind: str, key: str, default: str = "") -> str:
        value = existing.get(f"{ref.name}-{kind}", {}).get(key, "")
        return value or default or new_secret()

    values = {"cluster": _cluster_secret(ref, existing.get(f"{ref.name}-cluster", {}), new_secret)}
    if cluster.auth.enabled:
        values["tokens"] = {name: existing_or_new("tokens", name) for name in TOKENS}
        values["auth"] = {"tokens.json": tokens_file(values["tokens"], extra_tokens)}
        values["tokens"][METRICS] = metrics_token(values["cluster"]["cluster-secret"])
        if rotation := existing.get(f"{ref.name}-tokens", {}).get(ROTATION):
            values["tokens"][ROTATION] = rotation
    if cluster.redis.enabled:
        password = existing_or_new("redis", "password")
        values["redis"] = {"password": password} | memory_urls(ref, password)
    if cluster.monitoring.grafana.enabled:
        values["grafana"] = {
            "admin-user": existing_or_new("grafana", "admin-user", "admin"),
            "admin-password": existing_or_new("grafana", "admin-password"),
        }
    return [_secret(ref, kind, data) for kind, data in values.items()]


def with_reclaim_policy(cluster: DSSCluster, ref: ClusterRef, obj: Object) -> Object:
    """Make a rendered Secret outlive the DSSCluster if the PVCs do. Return other objects unchanged.

    A retained Secret has no owner. Like a PVC, it also lacks the instance label, on account of
    which Argo CD would prune an object without an owner.
    """
    if obj["kind"] != "Secret" or cluster.reclaim != "Retain":
        return obj
    meta = {key: value for key, value in obj["metadata"].items() if key != "ownerReferences"}
    meta["labels"] = {key: value for key, value in meta["labels"].items() if key != INSTANCE_LABEL}
    meta["annotations"] = meta.get("annotations", {}) | {RETAINED: ref.name}
    return obj | {"metadata": meta}


def _cluster_secret(
    ref: ClusterRef, existing: Mapping[str, str], new_secret: Callable[[], str]
) -> dict[str, str]:
    """Return the values of the cluster secret's Secret, with a new secret if one is requested.

    A rotation waits until the cluster has been ready, because a restore still uses the secret.
    """
    secret, rotation = existing.get("cluster-secret", ""), existing.get(ROTATION, "")
    if not secret or (ref.served and ref.secret_rotation not in ("", rotation)):
        secret, rotation = new_secret(), ref.secret_rotation
    return {"cluster-secret": secret} | ({ROTATION: rotation} if rotation else {})


def tokens_file(tokens: Mapping[str, str], extra_tokens: Sequence[TokenSpec] = ()) -> str:
    """Return the content of AUTH_TOKENS_FILE. It has only hashes, so nodes cannot leak tokens."""
    own = [TokenSpec(name, sha256_of(value), TOKENS[name]) for name, value in tokens.items()]
    unique: dict[str, TokenSpec] = {}  # nodes reject a list with a duplicate token or name
    for token in (*own, *{each.name: each for each in extra_tokens}.values()):
        unique.setdefault(token.sha256, token)
    return json.dumps(msgspec.to_builtins(list(unique.values())))


def sha256_of(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def _secret(ref: ClusterRef, kind: str, values: dict[str, str]) -> Object:
    component = kind if kind in ("redis", "grafana") else "cluster"
    data = {key: base64.b64encode(value.encode()).decode() for key, value in values.items()}
    name = f"{ref.name}-{kind}"
    return manifest(ref, "v1", "Secret", name, component, type="Opaque", data=data)
