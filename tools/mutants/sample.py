"""Mutants, the code that may be mutated, and seeded samples."""

import ast
import difflib
import hashlib
import itertools
from collections.abc import Iterable, Iterator

import msgspec


class Mutant(msgspec.Struct, frozen=True):
    """Replaces the lines `before`, which start at `line`, with `after`."""

    id: str
    """Independent of line numbers, so that it survives edits elsewhere in the module."""
    area: str
    path: str
    line: int
    before: str
    after: str
    statement_line: int
    function_lines: tuple[int, int]

    def apply(self, source: str) -> str:
        lines = source.splitlines(keepends=True)
        head, tail = "".join(lines[: self.line - 1]), "".join(lines[self.line - 1 :])
        assert tail.startswith(self.before)
        return head + self.after + tail.removeprefix(self.before)

    def diff(self) -> str:
        lines = difflib.ndiff(self.before.splitlines(), self.after.splitlines())
        return "\n".join(line for line in lines if line[0] in "+-")


Function = ast.FunctionDef | ast.AsyncFunctionDef


def digest(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:10]


def statements(node: ast.AST, owner: Function | None = None) -> Iterator[tuple[ast.stmt, Function]]:
    """Yield each statement inside a function, with that function. Outer statements come first."""
    for child in ast.iter_child_nodes(node):
        is_docstring = isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant)
        if owner and isinstance(child, ast.stmt) and not is_docstring:
            yield child, owner
        yield from statements(child, child if isinstance(child, Function) else owner)


def exempt(tree: ast.AST) -> Iterator[ast.expr | ast.stmt]:
    """Yield the code that is not mutated: annotations, assertions, f-strings and log calls."""
    for node in ast.walk(tree):
        match node:
            case ast.Assert() | ast.JoinedStr():
                yield node
            case ast.Call(func=ast.Attribute(ast.Name("log" | "_log"))):
                yield node
            case ast.arg() | ast.AnnAssign() if node.annotation:
                yield node.annotation
            case ast.FunctionDef() | ast.AsyncFunctionDef() if node.returns:
                yield node.returns


def draw(mutants: Iterable[Mutant], seed: int, count: int, excluded: set[str]) -> list[Mutant]:
    """Draw from each area in turn. Mutants are ranked by hash, so an edit replaces few of them."""
    areas: dict[str, list[Mutant]] = {}
    for mutant in sorted(mutants, key=lambda each: (each.area, digest(seed, each.id))):
        if mutant.id not in excluded:
            areas.setdefault(mutant.area, []).append(mutant)
    return [each for row in itertools.zip_longest(*areas.values()) for each in row if each][:count]
