"""The operator has least privilege: the suite uses all its permissions, and none is missing.

These tests run late, because they examine the API calls that the earlier tests have caused.
"""

import time

import pytest
from e2e_faults import AuditLog, Call, require_env
from e2e_kubectl import Kubectl, Object, log
from e2e_operator import DEPLOYMENT, SYSTEM, USER, Operator

pytestmark = pytest.mark.kube


@pytest.fixture(scope="module")
def calls(suite_audit: AuditLog | None) -> list[Call]:
    require_env("E2E_AUDIT_LOG", "comparing the operator's permissions with its API calls")
    assert suite_audit is not None
    time.sleep(2)
    return suite_audit.since(USER)


def granted(kubectl: Kubectl) -> set[tuple[str, str, str]]:
    """Return every (group, resource, verb) that the operator's roles grant."""
    found: set[tuple[str, str, str]] = set()
    bindings = kubectl.items("clusterrolebindings") + kubectl.items("-n", SYSTEM, "rolebindings")
    for binding in bindings:
        subjects = [(found["kind"], found["name"], found.get("namespace", ""))
                    for found in binding.get("subjects") or []]  # fmt: skip
        if ("ServiceAccount", DEPLOYMENT, SYSTEM) not in subjects:
            continue
        ref = binding["roleRef"]
        at = ["-n", SYSTEM] if ref["kind"] == "Role" else []
        role: Object = kubectl.get(*at, ref["kind"].lower(), ref["name"])
        for rule in role["rules"]:
            assert "*" not in rule["verbs"] + rule["resources"] + rule["apiGroups"], rule
            found |= {(group, resource, verb) for group in rule["apiGroups"]
                      for resource in rule["resources"] for verb in rule["verbs"]}  # fmt: skip
    return found


def test_operator_calls__no_permission_was_missing(calls: list[Call], operator: Operator) -> None:
    # Two kinds of 403 do not indicate a missing permission: creating an object in a terminating
    # namespace, and calling an API server that has just started and has not loaded the roles yet.
    given = {call.permission for call in calls if call.code < 300}
    refused = sorted(
        {
            call.summary
            for call in calls
            if call.code == 403
            and call.resource[:1] != "/"
            and call.permission not in given
            and "being terminated" not in call.message
        }
    )
    assert refused == []
    assert len(calls) > 100
    log(f"{len(calls)} API calls of the operator in the suite, none lacked a permission")


def test_each_granted_permission__was_used(
    calls: list[Call], kubectl: Kubectl, operator: Operator, suite_audit: AuditLog
) -> None:
    # Objects that survive an uninstall may have been created before this suite started.
    calls = calls + [call for call in suite_audit.whole().since(USER) if call.code == 201]
    used = {call.kind for call in calls if call.code < 400 or call.code in (404, 409, 429)}
    # A server-side apply that creates an object is logged as a patch, but also needs `create`.
    used |= {(c.group, c.resource, "create") for c in calls if (c.verb, c.code) == ("patch", 201)}
    # This is needed for the PVCs of clusters created by release 0.1.0, which this suite lacks.
    used.add(("", "persistentvolumeclaims", "patch"))
    # OwnerReferencesPermissionEnforcement requires this for an adoption, which is a patch.
    used.add(("batch", "cronjobs", "delete"))
    # The suite rotates the token of a Deployment only.
    used.add(("apps", "daemonsets", "patch"))
    # Only the namespaced test, which runs later, deletes a DSSQueue that cannot have a finalizer.
    used.add(("dss.io", "dssqueues", "watch"))
    # Only moves need these, and their tests need three machines.
    used |= {("", "pods/binding", "create"), ("", "persistentvolumes", "list")}
    unused = sorted(right for right in granted(kubectl) if right not in used)
    assert unused == [], "granted, but never used in the suite"
