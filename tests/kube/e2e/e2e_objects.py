"""Extract the operator-managed fields of Kubernetes objects, so that tests can detect drift."""

from e2e_kubectl import Object

KINDS = (
    "service,configmap,secret,serviceaccount,poddisruptionbudget,networkpolicy,ingress,statefulset"
)


def managed_fields(obj: Object) -> Object:
    """Return the fields that the operator manages, without those that the API server adds."""
    metadata = {key: obj["metadata"].get(key) for key in ("name", "labels", "ownerReferences")}
    rest = {key: value for key, value in obj.items() if key not in ("metadata", "status")}
    if obj["kind"] == "Service":  # a recreated Service may get another IP address
        rest["spec"] = {k: v for k, v in obj["spec"].items() if not k.startswith("clusterIP")}
    return {"metadata": metadata} | rest
