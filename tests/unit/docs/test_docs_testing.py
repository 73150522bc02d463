"""docs/internals/testing.md names every test target and every variable of the Kubernetes tests."""

import re

from helpers.manual.examples import ROOT

PAGE = ROOT / "docs/internals/testing.md"


def test_page__names_every_test_and_benchmark_target() -> None:
    page = PAGE.read_text()
    makefile = (ROOT / "Makefile").read_text()
    targets = set(
        re.findall(r"^((?:test|sim|zoo|fuzz|faults|chaos|bench|e2e)[a-z-]*):", makefile, re.M)
    )
    assert len(targets) > 5
    assert [target for target in targets if f"`make {target}`" not in page] == []


def test_page__names_exactly_the_variables_of_the_kubernetes_tests() -> None:
    variable = re.compile(r"\bE2E_[A-Z0-9_]+")
    code = "".join(path.read_text() for path in (ROOT / "tests/kube").rglob("*.py"))
    used = set(variable.findall(code))
    assert len(used) > 5
    assert set(variable.findall(PAGE.read_text())) == used
