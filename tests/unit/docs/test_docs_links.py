"""Check that links in the manual and in comments lead to existing pages, headings and files."""

import re
import subprocess
from functools import cache
from pathlib import Path

import pytest

from helpers.manual.examples import PAGES, ROOT

CODE = re.compile(r"```.*?```", re.DOTALL)
FILE = re.compile(r"`((?:[\w-]+/)+(?:[\w.-]+\.(?:py|md|yaml|yml))?)`")
"""A path in backticks, relative to one of BASES."""
BASES = ("", "nodes/dss", "simulation", "operator")
EXTERNAL = {"crds/", "shop/locks.py"}
"""Paths outside the repository: a folder that Helm defines, and a file that the reader writes."""
CACHE_KEYS = ("dss/results/", "dss/schedules/", "dss/django-tasks/", "dss/outbox/")
"""The prefixes of the SDK's cache keys, which look like paths."""


@cache
def headings(page: Path) -> list[str]:
    """Return the anchors that GitHub generates for the headings of a page."""
    lines = re.findall(r"^#+ (.*)$", CODE.sub("", page.read_text()), re.MULTILINE)
    anchors: list[str] = []
    for line in lines:
        text = re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", line).strip().lower()
        text = re.sub(r"[^\w\- ]", "", text).replace(" ", "-")
        duplicates = sum(1 for anchor in anchors if anchor == text)
        anchors.append(f"{text}-{duplicates}" if duplicates else text)
    return anchors


@pytest.mark.parametrize(
    "page", [*PAGES, ROOT / "examples/README.md"], ids=lambda page: str(page.relative_to(ROOT))
)
def test_links__lead_to_pages_and_headings_that_exist(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", CODE.sub("", page.read_text())):
        if re.match(r"\w+:", target):
            continue
        path, _, anchor = target.partition("#")
        found = (page.parent / path).resolve() if path else page
        assert found.exists(), f"{target}: no such file"
        if anchor and found.suffix == ".md":
            assert anchor in headings(found), f"{target}: no such heading"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_files__that_a_page_names_exist(page: Path) -> None:
    for name in set(FILE.findall(CODE.sub("", page.read_text()))) - EXTERNAL:
        exists = any((ROOT / base / name).exists() for base in BASES)
        assert exists or name.startswith(CACHE_KEYS), f"no such file: {name}"


def test_index__links_to_every_page() -> None:
    index = ROOT / "docs/README.md"
    linked = {
        (index.parent / target.partition("#")[0]).resolve()
        for target in re.findall(r"\]\(([^)\s]+)\)", index.read_text())
    }
    pages = {page for page in PAGES if page.is_relative_to(index.parent)} - {index}
    assert pages - linked == set()


def test_code__points_to_pages_and_headings_that_exist() -> None:
    found = subprocess.run(
        ["git", "grep", "-hoE", r"docs/[a-z0-9/_-]+\.md(#[a-z0-9-]+| § [A-Z][A-Za-z ]+)?",
         "--", ":!docs", ":!README.md"],
        cwd=ROOT, capture_output=True, text=True, check=True,
    ).stdout  # fmt: skip
    assert found
    for pointer in sorted(set(found.splitlines())):
        path, section = re.match(r"([^ #]+)(?:#| § )?(.*)", pointer).groups()
        assert (ROOT / path).exists(), pointer
        anchor = section.strip().lower().replace(" ", "-")
        known = headings(ROOT / path)
        assert not anchor or any(anchor.startswith(each) for each in known if each), pointer


def test_code__names_modules_that_exist() -> None:
    modules = [*ROOT.glob("nodes/**/*.py"), *ROOT.glob("operator/**/*.py")]
    others = [*ROOT.glob("tests/**/*.py"), *ROOT.glob("tools/**/*.py")]
    paths = [path.as_posix() for path in (*modules, *others, *ROOT.glob("examples/shop/*.py"))]
    paths.append("/manage.py")  # Every Django project has one.
    for module in modules:
        for name in re.findall(r"(?<![\w/.*])\w[\w/]*\.py\b", module.read_text()):
            assert any(path.endswith(f"/{name}") for path in paths), f"{module}: no module {name}"
