"""Render a DSSCluster from a spec, and pick parts of the result."""

from typing import Any

from dss.deploy.crd import cluster_of_resource
from dss.deploy.kube import ClusterRef, render_objects
from dss.deploy.model import DSSCluster

REF = ClusterRef(name="demo", namespace="team", uid="u-1", operator_namespace="dss-system")

Object = dict[str, Any]


def cluster(spec: Object | None = None, name: str = "demo") -> DSSCluster:
    return cluster_of_resource({"metadata": {"name": name}, "spec": spec or {}})


def rendered(spec: Object | None = None, ref: ClusterRef = REF) -> dict[tuple[str, str], Object]:
    objects = render_objects(cluster(spec), ref)
    found = {(obj["kind"], obj["metadata"]["name"]): obj for obj in objects}
    assert len(found) == len(objects)
    return found


def pod_of(objects: dict[tuple[str, str], Object], component: str) -> Object:
    pod: Object = objects["StatefulSet", f"demo-{component}"]["spec"]["template"]["spec"]
    return pod


def env_of(objects: dict[tuple[str, str], Object], role: str) -> dict[str, str]:
    env = pod_of(objects, role)["containers"][0]["env"]
    return {each["name"]: each["value"] for each in env if "value" in each}
