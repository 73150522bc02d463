"""Render a short-lived pod that reports a node image's version and feature level.

The feature level is the newest version of the replicated behaviour that the image supports. The pod
writes both values to its termination message, which the operator reads before an upgrade.
"""

import hashlib
from typing import Final

import msgspec

from dss.deploy.kube.names import ClusterRef, Object, manifest, resource_name
from dss.deploy.kube.nodes import node_stateful_set
from dss.deploy.kube.overrides import without_peer_rules
from dss.deploy.model import DSSCluster

TRIAL: Final = "trial"
TRIED: Final = "dss.io/tried"
"""The annotation on the pod that checks an image's version. It holds a digest of the pod's spec.

If the digest changes, for example with a new image or pull secret, the check is run again.
"""
PROGRAM: Final = """\
import json, pathlib, sys, dss, dss.base.levels as levels
said = {"version": dss.__version__, "level": levels.FEATURE_LEVEL}
pathlib.Path(sys.argv[1]).write_text(json.dumps(said))
"""
"""The Python program that reports a node image's DSS version and feature level.

It uses only names that exist in every DSS release.
"""
_NODE_ANNOTATIONS: Final = ("dss.io/", "kubectl.kubernetes.io/default-container")


def trial_pod(cluster: DSSCluster, ref: ClusterRef) -> Object:
    """Return the short-lived pod that reports the DSS version of `cluster.image`.

    The pod copies a lock node's settings, so that admission control treats the two alike.
    """
    template = node_stateful_set(cluster, ref, "lock")["spec"]["template"]
    node = without_peer_rules(template["spec"])
    taken = ("image", "imagePullPolicy", "securityContext", "resources")
    container = {key: node["containers"][0][key] for key in taken}
    container |= {"name": TRIAL, "command": ["python", "-c", PROGRAM, "/dev/termination-log"]}
    spec = {key: value for key, value in node.items() if key not in ("volumes", "initContainers")}
    spec |= {"containers": [container], "restartPolicy": "Never"}
    pod = manifest(ref, "v1", "Pod", resource_name(ref, TRIAL), TRIAL, spec=spec)
    digest = hashlib.sha256(msgspec.json.encode(spec, order="sorted")).hexdigest()[:16]
    pod["metadata"]["labels"] = template["metadata"]["labels"] | pod["metadata"]["labels"]
    pod["metadata"]["annotations"] = user_annotations(template) | {TRIED: digest}
    return pod


def user_annotations(template: Object) -> dict[str, str]:
    """Return a pod template's annotations without the operator's own."""
    annotations = template["metadata"]["annotations"]
    return {k: v for k, v in annotations.items() if not k.startswith(_NODE_ANNOTATIONS)}
