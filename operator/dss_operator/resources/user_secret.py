"""Reads and writes the Secret from which a DSSUser's application takes its environment."""

from __future__ import annotations

import json
import re
from typing import Final

from dss.deploy.kube.names import service_host
from dss.deploy.kube.secrets import secret_names, sha256_of
from dss.deploy.kube.tls import tls_secret_names
from dss.deploy.model import HTTP_PORT, ROLES
from dss_operator.changes.view import ClusterView
from dss_operator.clients.kube import SECRETS, Kube
from dss_operator.plan.plan import DIGEST_CHARS, decoded_secret, encoded_secret
from dss_operator.resources.common import Item, NotReady
from dss_operator.resources.workloads import CHANGED_AT
from dss_operator.state import FIELD_MANAGER, Object, owner_uid, timestamp

ROTATE: Final = "dss.io/rotate-token"
"""The DSSUser's annotation that requests a new token. The Secret has the fulfilled request."""
_USER: Final = "dss.io/user"
"""Identifies the Secret after a restore, which may have dropped its owner reference."""
_CHECKSUM: Final = "dss.io/checksum"
_TOKEN: Final = re.compile(r"[-\w]{30,128}", re.ASCII)


class UserSecret:
    """The Secret of one DSSUser. `live` is empty while it does not exist."""

    def __init__(self, kube: Kube, view: ClusterView, item: Item) -> None:
        self._kube, self._view, self._item = kube, view, item
        self.name = item.field("secretName") or item.name
        self.live: Object = {}
        self._request: str = (item.meta.get("annotations") or {}).get(ROTATE, "")

    async def read(self) -> None:
        """Fetch the Secret. Raise NotReady if it belongs to something else."""
        item, cluster = self._item, self._view.ref
        reserved = {*secret_names(cluster.name), *tls_secret_names(cluster.name)}
        reserved.update(each.name for each in self._view.auth.token_secrets)
        self.live = await self._kube.get(SECRETS, item.namespace, self.name) or {}
        owner = owner_uid(self.live) if self.live else item.uid
        is_own = owner == item.uid if owner else self._annotations.get(_USER) == item.name
        if not is_own or (item.namespace == cluster.namespace and self.name in reserved):
            advice = "recreate this DSSUser with another spec.secretName"
            raise NotReady("Conflict", f"the Secret {self.name} has another owner: {advice}")

    @property
    def _annotations(self) -> Object:
        return self.live.get("metadata", {}).get("annotations") or {}

    @property
    def token(self) -> str:
        """The token, or "" if it is missing or damaged."""
        token = decoded_secret(self.live).get("DSS_TOKEN", "")
        return token if _TOKEN.fullmatch(token) else ""

    @property
    def is_rotation_due(self) -> bool:
        return self._request not in ("", self._annotations.get(ROTATE))

    async def write(self, token: str, now: float, *, is_first: bool) -> None:
        """Store the token and the cluster's current endpoints and CA, if anything differs."""
        item, values = self._item, self._values(token)
        checksum = sha256_of(json.dumps(values))[:DIGEST_CHARS]
        annotations = self._annotations | {_USER: item.name, _CHECKSUM: checksum}
        if token != self.token:
            annotations[ROTATE] = self._request
        if checksum != self._annotations.get(_CHECKSUM) and not is_first:
            annotations[CHANGED_AT] = timestamp(now)
        meta = {
            "name": self.name,
            "labels": {"app.kubernetes.io/managed-by": FIELD_MANAGER},
            "annotations": annotations,
            "ownerReferences": [
                item.type_meta | {"name": item.name, "uid": item.uid, "controller": True}
            ],
        }
        body = encoded_secret(
            {"apiVersion": "v1", "kind": "Secret", "metadata": meta, "stringData": values}
        )
        if not self.live:
            self.live = await self._kube.create(SECRETS, item.namespace, body)
            return
        stored = (self.live.get("data"), self._annotations, owner_uid(self.live))
        if stored != (body["data"], annotations, item.uid):
            body["metadata"]["resourceVersion"] = self.live["metadata"]["resourceVersion"]
            body["data"] = dict.fromkeys(self.live.get("data") or ()) | body["data"]
            self.live = await self._kube.merge(SECRETS, item.namespace, self.name, body)

    def _values(self, token: str) -> dict[str, str]:
        ref, bundle = self._view.ref, self._view.ca_bundle
        if ref.https and not bundle:
            raise NotReady("Waiting", "waiting for the cluster's CA bundle")
        scheme = "https" if ref.https else "http"
        urls = (f"{scheme}://{service_host(ref, role)}:{HTTP_PORT}" for role in ROLES)
        values = {"DSS_TOKEN": token, "DSS_ENDPOINTS": ",".join(urls)}
        return values | ({"DSS_CA_PEM": bundle} if ref.https else {})
