"""Which PVCs the operator discards, relabels and resizes."""

import pytest

from dss.deploy.kube.names import CLAIMED, INSTANCE_LABEL
from dss_operator.plan import pvcs
from dss_operator.state import Observed

PENDING = {"phase": "Pending"}


def claim(size="2Gi", storage_class="fast", status=None, volume="", **meta):
    spec = {"resources": {"requests": {"storage": size}}, "storageClassName": storage_class}
    return {
        "metadata": {"uid": "uid"} | meta,
        "spec": spec | {"volumeName": volume},
        "status": status,
    }


def capacity(size):
    return {"capacity": {"storage": size}}


def state(*claims):
    """Return the desired objects and the observed state of a StatefulSet with two pods."""
    spec = {"replicas": 2, "volumeClaimTemplates": [claim(annotations={CLAIMED: "now"})]}
    live = {"kind": "StatefulSet", "metadata": {"name": "s"}, "spec": spec}
    named = {f"data-s-{number}": each for number, each in enumerate(claims, 1)}
    named["data-s-other-1"] = claim("1Gi", status=PENDING)
    for name, each in named.items():
        each["metadata"]["name"] = name
    return [{"kind": "Service"}, live], Observed(
        owned={("StatefulSet", "s"): live}, pods={}, pvcs=named
    )


@pytest.mark.parametrize(
    ("pvc", "verbs"),
    [
        (claim(status=PENDING), []),
        (claim("1Gi", status=PENDING), ["discard"]),
        (claim(storage_class="slow", status=PENDING), ["discard"]),
        (claim(status=PENDING, annotations={CLAIMED: "before"}), ["discard"]),
        (claim("3Gi", status=PENDING, annotations={CLAIMED: "now"}), []),
        (claim("1Gi", status=PENDING, volume="pv"), []),
        (claim("1Gi", labels={INSTANCE_LABEL: "s"}), ["unlabel"]),
    ],
)
def test_pvc__is_discarded_only_if_it_is_outdated_and_was_never_bound(pvc, verbs):
    terminating = claim("1Gi", status=PENDING, deletionTimestamp="now")
    assert [action.verb for action in pvcs.plan_pvcs(*state(terminating, pvc))] == verbs


@pytest.mark.parametrize(
    ("requested", "actual", "by_operator", "details"),
    [
        ("1Gi", "1Gi", False, ["to 2Gi"]),
        ("2Gi", "1Gi", True, []),
        ("9Gi", "1Gi", False, []),
        ("9Gi", "1Gi", True, ["to 2Gi"]),
        ("9Gi", "2Gi", True, ["to 2049Mi"]),
    ],
)
def test_request__rises_and_falls_only_if_the_operator_raised_it(
    requested, actual, by_operator, details
):
    notes = {pvcs.REQUESTED_SIZE: requested} if by_operator else {}
    pvc = claim(requested, status=capacity(actual), annotations=notes)
    desired, observed = state(claim("1Gi", deletionTimestamp="now"), pvc, claim("1Gi"))
    assert [action.detail for action in pvcs.plan_expansions(desired, observed)] == details
    assert pvcs.is_expanded(observed, desired[1]) == (actual == "2Gi")


def test_reports__name_a_refused_expansion_and_another_storage_class():
    status = capacity("1Gi") | {"conditions": [{"type": "Resizing", "message": "quota"}]}
    status["allocatedResourceStatuses"] = {"storage": "Failed"}
    desired, observed = state(claim(status=status), claim(storage_class="slow"))
    [text] = pvcs.describe_expansions(desired, observed)
    assert text.startswith("data-s-1 has 1Gi of 2Gi (Resizing: quota) (Failed): the driver refuses")
    assert pvcs.with_other_storage_class(observed) == ["data-s-2"]
    assert not pvcs.is_expanded(state()[1], desired[1])
