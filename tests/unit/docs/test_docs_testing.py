"""The page about testing names every target of make that tests or measures."""

from __future__ import annotations

import re

from manual import ROOT


def test_page__names_every_make_target_that_tests_or_measures() -> None:
    page = (ROOT / "docs/internals/testing.md").read_text()
    makefile = (ROOT / "Makefile").read_text()
    targets = set(re.findall(r"^((?:test|sim|zoo|fuzz|faults|bench|e2e)[a-z-]*):", makefile, re.M))
    assert len(targets) > 5
    assert [target for target in targets if f"`make {target}`" not in page] == []
