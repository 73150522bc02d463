"""Finds a cluster's DSSQueues and DSSUsers that are not Ready, in all visible namespaces."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from dss.cli.common.http import CliError
from dss.cli.common.output import escape_controls, truncate
from dss.cli.kube.kubectl import Cluster, Object, ready_condition

KINDS: Final = {"DSSQueue": "dssqueues.dss.io", "DSSUser": "dssusers.dss.io"}
_MESSAGE_CHARS_MAX: Final = 500
_CONCURRENT_LISTS_MAX: Final = 8
_UNSEEN: Final = {"reason": "Waiting", "message": "the operator has not seen this spec yet"}


def unready_resources(cluster: Cluster) -> list[Object]:
    """Return a row for each resource that is not Ready. Those that only wait come last."""
    rows = {}
    for kind, resource in KINDS.items():
        for obj in _list(cluster, resource):
            meta, ready = obj["metadata"], ready_condition(obj)
            if ready.get("observedGeneration") != meta["generation"]:
                ready = _UNSEEN
            if _belongs(obj, cluster) and ready.get("status") != "True":
                rows[ready["reason"] == "Waiting", kind, meta["namespace"], meta["name"]] = {
                    "kind": kind,
                    "namespace": meta["namespace"],
                    "name": meta["name"],
                    "reason": ready["reason"],
                    "message": truncate(ready["message"], _MESSAGE_CHARS_MAX),
                }
    return [rows[key] for key in sorted(rows)]


def _belongs(obj: Object, cluster: Cluster) -> bool:
    namespace = obj["spec"].get("clusterNamespace") or obj["metadata"]["namespace"]
    own = (cluster.resource["metadata"]["namespace"], cluster.name)
    return (namespace, obj["spec"]["cluster"]) == own


def _list(cluster: Cluster, resource: str) -> list[Object]:
    """Return the resources that the user may list, possibly with duplicates."""
    try:
        return cluster.kubectl.items(resource, "--all-namespaces")
    except CliError as error:
        if "Forbidden" not in str(error):
            if "have a resource type" not in str(error):  # the CRD is optional
                print(escape_controls(f"cannot list {resource}: {error}"), file=sys.stderr)
            return []

    def in_namespace(namespace: str) -> list[Object]:
        with suppress(CliError):
            return cluster.kubectl.in_namespace(namespace).items(resource)
        return []

    admitted = [each["name"] for each in cluster.resource["spec"]["auth"].get("namespaces", ())]
    # The empty name stands for the namespace of the user's context.
    namespaces = {"", cluster.resource["metadata"]["namespace"], *admitted}
    with ThreadPoolExecutor(_CONCURRENT_LISTS_MAX) as pool:
        return [obj for found in pool.map(in_namespace, namespaces) for obj in found]
