"""Every comparison of the feature level in a state machine is covered by a stored log.

Each comparison is forced true, and then false. If all stored logs still replay correctly, either
tools/stored_logs/cases.py lacks a case, or the branch does not affect replay and can be deleted.
"""

import ast
import inspect
from collections.abc import Iterator
from functools import cache, reduce
from importlib import import_module
from pathlib import Path
from types import CodeType
from typing import NamedTuple

import pytest
from stored_replay import MACHINES, check_replay

import dss.server.core
from tools.stored_logs.model import RELEASES, load

CORE = Path(dss.server.core.__file__).parent


class Branch(NamedTuple):
    path: Path
    scope: tuple[str, ...]
    """The names of the classes and the function around the comparison."""
    comparison: ast.Compare

    def __str__(self) -> str:
        return f"{self.path.relative_to(CORE)}:{self.comparison.lineno}"


def is_level(node: ast.AST) -> bool:
    name = getattr(node, "id", None) or getattr(node, "attr", "")
    return name.lower() == "level" or "_level" in name.lower()


def branches_in(path: Path, node: ast.AST, scope: tuple[str, ...] = ()) -> Iterator[Branch]:
    if isinstance(node, ast.Compare) and any(map(is_level, ast.walk(node))):
        yield Branch(path, scope, node)
    elif not isinstance(node, ast.Assert):
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            scope = (*scope, node.name)
        for child in ast.iter_child_nodes(node):
            yield from branches_in(path, child, scope)


@cache
def branches() -> list[Branch]:
    paths = [path for kind in MACHINES for path in sorted((CORE / kind).rglob("*.py"))]
    return [branch for path in paths for branch in branches_in(path, ast.parse(path.read_text()))]


def force(branch: Branch, value: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the function around `branch` a body in which the comparison is a constant."""

    class Replace(ast.NodeTransformer):
        def visit_Compare(self, node: ast.Compare) -> ast.AST:
            place = (branch.comparison.lineno, branch.comparison.col_offset)
            if (node.lineno, node.col_offset) == place:
                return ast.copy_location(ast.Constant(value), node)
            return self.generic_visit(node)

    code = compile(Replace().visit(ast.parse(branch.path.read_text())), branch.path, "exec")
    for name in branch.scope:
        [code] = [
            inner
            for inner in code.co_consts
            if isinstance(inner, CodeType) and inner.co_name == name
        ]
    module = ".".join(("dss.server.core", *branch.path.relative_to(CORE).with_suffix("").parts))
    function = reduce(inspect.getattr_static, branch.scope, import_module(module))
    monkeypatch.setattr(getattr(function, "fget", function), "__code__", code)


def is_noticed(branch: Branch) -> bool:
    """Return True if a stored log of the branch's state machine no longer replays correctly."""
    kind = branch.path.relative_to(CORE).parts[0]
    logs = [log for level in RELEASES for log in load(level) if log.kind == kind]
    try:
        for log in sorted(logs, key=lambda log: len(log.steps)):
            check_replay(log)
    except AssertionError:
        return True
    return False


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("kind", MACHINES)
def test_level_comparison_forced_true_or_false__fails_a_stored_log(kind):
    found = [branch for branch in branches() if branch.path.is_relative_to(CORE / kind)]
    assert not is_noticed(found[0]), "the stored logs fail without any change"
    survivors = []
    for branch in found:
        for value in (True, False):
            with pytest.MonkeyPatch.context() as monkeypatch:
                force(branch, value, monkeypatch)
                if not is_noticed(branch):
                    survivors.append(f"{branch}: {ast.unparse(branch.comparison)} as {value}")
    assert not survivors, "no stored log notices:\n" + "\n".join(survivors)
