"""The manual describes the current release. Only a few pages name releases or feature levels."""

import re

import pytest

from helpers.manual.examples import PAGES, ROOT

HISTORY = ("CHANGELOG.md", "docs/operations/upgrading.md", "docs/internals/")
"""The pages and folders that may name releases and numbered feature levels."""

RELEASE = re.compile(
    # Names of images and packages have the current version, which tests/test_release.py checks.
    r"(?<![\w.])(?<!dss-node:)(?<!dss-operator:)(?<!dss_sync-)v?0\.[1-9]\d*\.\d+(?!\.?\d)"
    r"|\b(?:DSS|release)\s+0\.\d"
    r"|\b(?:5fd9fb0|5f3ce5a|b578516|d3ef886|9869a09)"
    r"|\b(?:earlier|older)\s+releases?\b"
    r"|\blevels?\s+\d+",
    re.IGNORECASE,
)
POLICIES = ("CONTRIBUTING.md", "SECURITY.md")
"""These are not part of the manual."""
NAMES = [page.relative_to(ROOT).as_posix() for page in PAGES if page.name not in POLICIES]


@pytest.mark.parametrize("name", [name for name in NAMES if not name.startswith(HISTORY)])
def test_page__names_no_release_and_no_numbered_feature_level(name: str) -> None:
    found = RELEASE.findall((ROOT / name).read_text())
    assert found == [], "move this to docs/internals/releases.md or the upgrade page"


@pytest.mark.parametrize(
    ("text", "is_history"),
    [
        ("A worker of 0.2.0.", True),
        ("since DSS 0.3", True),
        ("below feature\nlevel 4", True),
        ("commit `b578516`", True),
        ("pods from an earlier release", True),
        ("http://127.0.0.1:8001, 10.0.1.2 and 0.0.0.0", False),
        ("dss-node:0.3.0 and dss_sync-0.3.0-py3-none-any.whl", False),
        ("SQLite 3.24.0 waits 0.2 seconds", False),
        ("Caps the feature level.", False),
    ],
)
def test_pattern__tells_history_from_other_numbers(text: str, is_history: bool) -> None:
    assert bool(RELEASE.search(text)) == is_history
