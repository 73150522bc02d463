"""The rules that keep modules, their tests and their helpers easy to find."""

import ast
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.xdist_group("layout")  # only one worker then parses the files

TESTS = Path(__file__).parent
ROOT = TESTS.parent
HELPERS = TESTS / "helpers"
UNMAPPED_FILES_MAX = 20
OUTSIDE_DSS = {
    "benchmarks": ROOT / "benchmarks",
    "operator": ROOT / "operator/dss_operator",
    "docs": ROOT / "docs",
    "launcher": ROOT / "tools/cluster",
    "generate": ROOT / "tools/generate",
    "mutants": ROOT / "tools/mutants",
}


@cache
def modules() -> dict[Path, ast.Module]:
    return {path: ast.parse(path.read_text()) for path in sorted(TESTS.rglob("*.py"))}


def imported_names(module: ast.Module) -> set[str]:
    names = set()
    for node in ast.walk(module):
        if isinstance(node, ast.Import):
            names |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module:
            names.add(node.module)
    return names


def test_unit_folders__mirror_the_packages():
    unit = TESTS / "unit"
    for folder in {path.parent.relative_to(unit) for path in unit.rglob("test_*.py")}:
        top, *below = folder.parts
        source = OUTSIDE_DSS.get(top, ROOT / "nodes/dss" / top).joinpath(*below)
        assert source.is_dir() or source.with_suffix(".py").exists(), f"no package {folder}"


def test_large_packages__name_each_module_in_their_map():
    inits = [*ROOT.glob("nodes/dss/**/__init__.py"), *ROOT.glob("operator/**/__init__.py")]
    large = [init for init in inits if len(list(init.parent.glob("*.py"))) > UNMAPPED_FILES_MAX]
    assert large
    for init in large:
        named = set(re.findall(r"\w+\.py\b", ast.get_docstring(ast.parse(init.read_text()))))
        missing = {path.name for path in init.parent.glob("[!_]*.py")} - named
        assert not missing, f"add {sorted(missing)} to the map in {init.relative_to(ROOT)}"


@pytest.mark.slow
@pytest.mark.smoke
def test_imports__only_helpers_of_the_same_folder_or_shared_ones():
    """Any other import works only if pytest happens to collect that folder first."""
    paths = {path.stem: path for path in modules() if HELPERS not in path.parents}
    for path, module in modules().items():
        for name in imported_names(module) & paths.keys():
            assert not name.startswith(("test_", "conftest")), f"{path} imports {name}"
            assert paths[name].parent == path.parent, f"move {name} to {HELPERS}"


@pytest.mark.slow
@pytest.mark.smoke
def test_run_and_until__are_defined_once():
    defined = defaultdict(list)
    for path, module in modules().items():
        for node in module.body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                defined[node.name.lstrip("_")].append(path)
    for name in ("run", "until"):
        assert defined[name] == [HELPERS / "waiting.py"]
    assert not defined["wait_until"], "import it from waiting"
