"""The CustomResourceDefinition of DSSCluster."""

from typing import Any

from dss.deploy.crd import GROUP, KIND, VERSION, default_spec
from dss.deploy.model import KUBE_DEFAULTS
from tools.generate.crd.affinity import affinity_schema
from tools.generate.crd.rules import ROOT_RULES, RULES
from tools.generate.crd.schema import Schema, schema_of
from tools.generate.crd.status import printer_columns, status_schema


def render_crd() -> dict[str, Any]:
    """Return the CustomResourceDefinition of DSSCluster."""
    overrides = {"pod.affinity": affinity_schema()}
    spec = schema_of(KUBE_DEFAULTS, RULES, overrides, exclude=frozenset({"name"}))
    spec["description"] = "The desired state of the cluster. Every field is optional."
    spec["default"] = default_spec()
    # operator/dss_operator/plan/node_image.py explains why the image has no default here.
    del spec["default"]["image"], spec["properties"]["image"]["default"]
    head = {
        "description": "A cluster of lock, queue and cache nodes.",
        "x-kubernetes-validations": ROOT_RULES,
    }
    crd = definition(KIND, head, spec, status_schema(), printer_columns())
    crd["spec"]["names"]["shortNames"] = ["dss"]
    crd["spec"]["versions"][0]["subresources"]["scale"] = {
        "specReplicasPath": ".spec.queue.replicas",
        "statusReplicasPath": ".status.queue.replicas",
        "labelSelectorPath": ".status.queue.selector",
    }
    return crd


def definition(
    kind: str, head: Schema, spec: Schema, status: Schema, columns: list[Schema]
) -> dict[str, Any]:
    """Build a CustomResourceDefinition in the `dss.io` group.

    Args:
        head: schema keywords for the object as a whole, such as its description and rules.
    """
    properties = {
        "apiVersion": {"type": "string"},
        "kind": {"type": "string"},
        "metadata": {"type": "object"},
        "spec": spec,
        # Flux and other users of kstatus count a resource without this field as ready.
        "status": status | {"default": {"observedGeneration": -1}},
    }
    version = {
        "name": VERSION,
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object", **head, "properties": properties}},
        "subresources": {"status": {}},
        "additionalPrinterColumns": columns,
    }
    plural = f"{kind.lower()}s"
    names = {"kind": kind, "listKind": f"{kind}List", "plural": plural, "singular": kind.lower()}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": f"{plural}.{GROUP}",
            "labels": {"app.kubernetes.io/name": "dss-operator"},
        },
        "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
    }
