"""Reads and writes the Secret from which a DSSUser's application takes its environment."""

import json
import re
from typing import Final

from dss.deploy.kube.names import service_host
from dss.deploy.kube.secrets import secret_names, sha256_of
from dss.deploy.kube.tls import tls_secret_names
from dss.deploy.model import HTTP_PORT, ROLES
from dss.deploy.resource_specs import USER_KIND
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


def secret_name_of(item: Item) -> str:
    name: str = item.field("secretName") or item.name
    return name


class SecretConflict(NotReady):
    """The Secret belongs to `owner`, which is another DSSUser or a description."""

    def __init__(self, name: str, owner: Item | str) -> None:
        advice = "recreate this DSSUser with another spec.secretName"
        if isinstance(owner, Item):
            advice = f"delete that DSSUser if this one replaces it, or else {advice}"
        super().__init__("Conflict", f"the Secret {name} belongs to {owner}: {advice}")


class UserSecret:
    """The Secret of one DSSUser. `live` is empty while it does not exist."""

    def __init__(self, kube: Kube, view: ClusterView, item: Item) -> None:
        self._kube, self._view, self._item = kube, view, item
        self.name = secret_name_of(item)
        self.live: Object = {}
        self.token = ""
        """The token that was read, or "" if it is missing, damaged or another user's."""
        self._request: str = (item.meta.get("annotations") or {}).get(ROTATE, "")

    async def read(self) -> None:
        """Fetch the Secret. Raise SecretConflict if it belongs to something other than a user."""
        item, cluster = self._item, self._view.ref
        reserved = {*secret_names(cluster.name), *tls_secret_names(cluster.name)}
        reserved.update(each.name for each in self._view.auth.token_secrets)
        if item.namespace == cluster.namespace and self.name in reserved:
            raise SecretConflict(self.name, f"DSSCluster {cluster.cluster_id}")
        self.live = await self._kube.get(SECRETS, item.namespace, self.name) or {}
        if not self.live:
            return
        references = self.live["metadata"].get("ownerReferences") or ()
        owner = next((each for each in references if each.get("controller")), None)
        if owner and owner["kind"] != USER_KIND:
            raise SecretConflict(self.name, f"{owner['kind']} {item.namespace}/{owner['name']}")
        if not owner and _USER not in self._annotations:
            raise SecretConflict(self.name, "something other than a DSSUser")
        token = decoded_secret(self.live).get("DSS_TOKEN", "")
        if self.is_own and _TOKEN.fullmatch(token):
            self.token = token

    def require_vacant(self, neighbors: list[Item], claimant: Item) -> None:
        """Raise SecretConflict unless the user may create the Secret or take it over.

        Args:
            neighbors: the namespace's DSSUsers, including those of other clusters.
            claimant: the user that has precedence among those of this cluster.
        """
        item = self._item
        for other in neighbors:
            if other.is_deleting or secret_name_of(other) != self.name:
                continue
            # A user of another cluster keeps its Secret even while that is deleted for a rotation.
            is_in_use = other.cluster != item.cluster and other.status.get("secretName")
            if self._belongs_to(other) or (is_in_use and not item.status.get("secretName")):
                raise SecretConflict(self.name, other)
        if claimant is not item:
            raise SecretConflict(self.name, claimant)

    @property
    def is_own(self) -> bool:
        return self._belongs_to(self._item)

    def _belongs_to(self, user: Item) -> bool:
        if self.live and (owner := owner_uid(self.live)):
            return owner == user.uid
        return self._annotations.get(_USER) == user.name

    @property
    def _annotations(self) -> Object:
        return self.live.get("metadata", {}).get("annotations") or {}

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
