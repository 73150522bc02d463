"""The OpenAPI schema of `spec.pod.affinity`, following `Affinity` in the core/v1 API.

With a schema, the API server rejects invalid fields that it would otherwise silently drop from the
pods. The schema has no defaults, because omitted fields must stay omitted.
"""

from typing import Any, Final

Schema = dict[str, Any]

TERMS_MAX: Final = 16
"""The maximum length of each list in the affinity schema; far more than a real rule needs."""


def _object(*required: str, **properties: Schema) -> Schema:
    found: Schema = {"type": "object", "properties": properties}
    return found | ({"required": list(required)} if required else {})


def _list(items: Schema) -> Schema:
    bounds = {"maxItems": TERMS_MAX, "x-kubernetes-list-type": "atomic"}
    return {"type": "array", "items": items} | bounds


def _text(length_max: int = 316, **more: Any) -> Schema:
    return {"type": "string", "maxLength": length_max} | more


def _requirement(*operators: str) -> Schema:
    return _object(
        "key",
        "operator",
        key=_text(),
        operator=_text(16, enum=list(operators)),
        values=_list(_text(253)),
    )


def affinity_schema() -> Schema:
    """Return the schema of a pod's `nodeAffinity`, `podAffinity` and `podAntiAffinity`."""
    weight = {"type": "integer", "format": "int32", "minimum": 1, "maximum": 100}
    on_nodes = _requirement("In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt")
    node_term = _object(matchExpressions=_list(on_nodes), matchFields=_list(on_nodes))
    on_pods = _requirement("In", "NotIn", "Exists", "DoesNotExist")
    labels = {"type": "object", "maxProperties": 32, "additionalProperties": _text(63)}
    selector = _object(matchLabels=labels, matchExpressions=_list(on_pods))
    pod_term = _object(
        "topologyKey",
        topologyKey=_text(),
        labelSelector=selector,
        namespaceSelector=selector,
        namespaces=_list(_text(63)),
        matchLabelKeys=_list(_text()),
        mismatchLabelKeys=_list(_text()),
    )
    required, preferred = (
        f"{kind}DuringSchedulingIgnoredDuringExecution" for kind in ("required", "preferred")
    )
    of_node = _object(
        **{
            required: _object("nodeSelectorTerms", nodeSelectorTerms=_list(node_term)),
            preferred: _list(_object("weight", "preference", weight=weight, preference=node_term)),
        }
    )
    of_pod = _object(
        **{
            required: _list(pod_term),
            preferred: _list(
                _object("weight", "podAffinityTerm", weight=weight, podAffinityTerm=pod_term)
            ),
        }
    )
    return _object(nodeAffinity=of_node, podAffinity=of_pod, podAntiAffinity=of_pod)
