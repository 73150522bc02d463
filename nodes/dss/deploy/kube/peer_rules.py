"""Rewrites a member's required scheduling rules for the probe of a move (see move.py).

The probe cannot have the member's component label, because Services and disruption budgets select
it. The probe also runs while the member's old pod still exists. The rewritten rules make the
scheduler judge the probe as it will judge the member's new pod.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from dss.deploy.kube.names import Object
from dss.deploy.kube.overrides import REQUIRED

POD_NAME: Final = "statefulset.kubernetes.io/pod-name"
_COMPONENT: Final = "app.kubernetes.io/component"


def selects(selector: Object | None, labels: Mapping[str, str]) -> bool:
    """Return True if a label selector, or the labels part of a node selector term, matches."""
    if selector is None:
        return False
    for rule in _expressions(selector):
        value = labels.get(rule["key"])
        is_listed = value in (rule.get("values") or ())
        verdicts = {
            "In": is_listed,
            "NotIn": not is_listed,
            "Exists": value is not None,
            "DoesNotExist": value is None,
        }
        if not verdicts.get(rule["operator"]):
            return False
    return True


def repelling_terms(member: Object, pods: Iterable[Object]) -> list[Object]:
    """Return anti-affinity terms against those `pods` whose own anti-affinity excludes `member`."""
    terms = []
    for pod in pods:
        if (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed"):
            continue
        anti = (pod["spec"].get("affinity") or {}).get("podAntiAffinity") or {}
        for term in anti.get(REQUIRED) or ():
            mirrored = {
                "topologyKey": term["topologyKey"],
                "labelSelector": {"matchLabels": pod["metadata"].get("labels") or {}},
            }
            is_excluded = selects(term.get("labelSelector"), member["metadata"]["labels"])
            if is_excluded and mirrored not in terms:
                terms.append(mirrored)
    return terms


def rules_for_probe(spec: Object, member: Object, component: str, repelled: list[Object]) -> Object:
    """Return the `affinity` and `topologySpreadConstraints` of a pod that stands in for `member`.

    Args:
        spec: the pod spec of the member's template.
        component: the probe's component label.
        repelled: the result of `repelling_terms`.
    """
    without_member = {"key": POD_NAME, "operator": "NotIn", "values": [member["metadata"]["name"]]}
    member_component = member["metadata"]["labels"][_COMPONENT]

    def rewritten(rule: Object) -> Object:
        if rule.get("labelSelector") is None:
            return rule
        expressions = [
            each | {"values": [*each["values"], component]}
            if each["key"] == _COMPONENT and member_component in (each.get("values") or ())
            else each
            for each in _expressions(rule["labelSelector"])
        ]
        return rule | {"labelSelector": {"matchExpressions": [*expressions, without_member]}}

    affinity = dict(spec.get("affinity") or {})
    for kind, added in (("podAffinity", []), ("podAntiAffinity", repelled)):
        rules = affinity.get(kind) or {}
        if required := [*(rules.get(REQUIRED) or ()), *added]:
            affinity[kind] = rules | {REQUIRED: [rewritten(term) for term in required]}
    # The probe's node affinity names its candidates. By default the scheduler would compare only
    # those machines, and a single machine never has a skew.
    constraints = [
        rewritten(each) | {"nodeAffinityPolicy": "Ignore"}
        if each["whenUnsatisfiable"] == "DoNotSchedule"
        else each
        for each in spec.get("topologySpreadConstraints") or ()
    ]
    return {"affinity": affinity, "topologySpreadConstraints": constraints}


def _expressions(selector: Object) -> list[Object]:
    labels = selector.get("matchLabels") or {}
    exact = [{"key": key, "operator": "In", "values": [value]} for key, value in labels.items()]
    return [*exact, *(selector.get("matchExpressions") or ())]
