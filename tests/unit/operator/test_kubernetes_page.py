"""The manual documents every condition reason, Event reason and setting of the operator."""

import re
from pathlib import Path

from dss_operator.backup.report import ALARMING, GOOD
from dss_operator.changes.remediator import REASONS
from dss_operator.settings import VARIABLES
from dss_operator.status import CONDITIONS

ROOT = Path(__file__).parents[3]
PAGE = "".join(
    (ROOT / "docs" / name).read_text()
    for name in ("operations/kubernetes.md", "reference/conditions.md", "reference/operator.md")
)


def _found(pattern: str, *files: str) -> set[str]:
    return {
        word for file in files for word in re.findall(pattern, (ROOT / file).read_text(), re.DOTALL)
    }


def _missing(words: set[str], page: str = PAGE) -> list[str]:
    return sorted(word for word in words if not re.search(rf"\b{word}\b", page))


def test_page__has_every_reason_of_a_condition() -> None:
    status = [str(file) for file in (ROOT / "operator/dss_operator/status").glob("*.py")]
    reasons = _found(r'Verdict\(\s*"\w+",\s*"(\w+)"', *status)
    reasons |= _found(r'reason = "([A-Z]\w+)"', *status)
    reasons |= _found(r'[\[( ]"([A-Z]\w+)"[:,\]]', "operator/dss_operator/status/degraded.py")
    reasons |= _found(r'return \(?\s*"([A-Z]\w+)",\s', "nodes/dss/remediation/diagnose.py")
    reasons |= _found(r'self\._result\("\w+", "(\w+)"', "nodes/dss/remediation/diagnose.py")
    assert {"Serving", "NotSupported", "FieldConflict", "Unreachable", "HasLeader"} <= reasons
    assert _missing(reasons | set(CONDITIONS)) == []


def test_page__has_every_reason_of_an_event() -> None:
    action_events, remedy = (
        "operator/dss_operator/status/action_events.py",
        "operator/dss_operator/changes/remediator.py",
    )
    reasons = _found(r'Event\(\s*"(?:Normal|Warning)",\s*"(\w+)"', action_events, remedy)
    failed = {f"{REASONS[kind]}Failed" for kind in ("backoff", "restart")}
    assert {"Created", "Repaired", "SecretReplaced"} <= reasons
    assert _missing(reasons | set(REASONS.values()) | failed) == []


def test_page__has_every_reason_of_a_change() -> None:
    files = map(str, (ROOT / "operator/dss_operator/changes").glob("*.py"))
    files = [*files, "operator/dss_operator/cluster.py"]
    reasons = _found(r'(?:append\(\s*\(|= \[\s*\(|Event\(\s*"\w+",)\s*"([A-Z]\w+)",\s', *files)
    assert {"Upgrading", "Growing", "MachineLost", "TokensValid"} <= reasons
    assert _missing(reasons) == []


def test_backup_page__has_every_reason_of_a_dssbackup() -> None:
    files = map(str, (ROOT / "operator/dss_operator/backup").glob("*.py"))
    reasons = _found(r'State\(\s*"(\w+)"', *files) | {*GOOD, *ALARMING}
    assert {"Running", "Suspended", "PreviousCluster"} <= reasons
    section = (ROOT / "docs/reference/conditions.md").read_text().partition("\n## Backups\n")[2]
    assert _missing(reasons, section) == []


def test_page__has_every_user_facing_setting() -> None:
    plumbing = {
        "POD_NAMESPACE",
        "POD_ID",
        "POD_IP",
        "METRICS_PORT",
        "HEALTH_PORT",
        "DSS_TEST_EXIT_AT_CALL",
    }
    assert _missing(set(VARIABLES) - plumbing) == []
