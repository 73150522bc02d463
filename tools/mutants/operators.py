"""Generates the mutants of a module. Only this module needs the `mutants` extra."""

import ast
from collections import Counter
from collections.abc import Iterator
from typing import Final

import libcst as cst
from libcst.metadata import MetadataWrapper, PositionProvider
from mutmut.mutation.mutators import mutation_operators

from tools.mutants.sample import Mutant, digest, exempt, statements

OPERATORS: Final = {
    "assignment.augmented", "if_expression", "keyword", "name", "number", "operator",
    "operator.unary",
}  # fmt: skip
"""mutmut's other operators mostly reword a message, or pass None and crash at once."""


def mutants_of(area: str, path: str, source: str) -> Iterator[Mutant]:
    tree, lines = ast.parse(source), source.splitlines(keepends=True)
    inner_first, skipped = list(statements(tree))[::-1], list(exempt(tree))
    wrapper = MetadataWrapper(cst.parse_module(source), unsafe_skip_copy=True)
    occurrences: Counter[str] = Counter()
    for node, span in wrapper.resolve(PositionProvider).items():
        for replacement in _replacements(node):
            line = span.start.line
            start = (line, len(lines[line - 1][: span.start.column].encode()))
            found = next((pair for pair in inner_first if _contains(pair[0], start)), None)
            if found is None or any(_contains(each, start) for each in skipped):
                continue
            statement, function = found
            before = "".join(lines[line - 1 : span.end.line])
            head = lines[line - 1][: span.start.column]
            tail = lines[span.end.line - 1][span.end.column :]
            code = _code(node, replacement).replace("\n", "\n" + " " * statement.col_offset)
            after = head + code + tail
            change = digest(path, function.name, before.split(), after.split())
            occurrences[change] += 1
            yield Mutant(
                digest(change, occurrences[change]), area, path, line, before, after,
                statement.lineno, (function.lineno, function.end_lineno or line),
            )  # fmt: skip


def _replacements(node: cst.CSTNode) -> Iterator[cst.CSTNode]:
    if isinstance(node, cst.BinaryOperation) and isinstance(node.operator, cst.Divide):
        return  # Most of these join paths, where any other operator raises a TypeError.
    for node_type, name, operator in mutation_operators:
        if name == "operator" and not hasattr(node, "operator"):
            continue  # mutmut's own check for this is slow.
        if name in OPERATORS and isinstance(node, node_type):
            yield from operator(node)
    # mutmut has no operator for a forgotten call or check.
    is_call = isinstance(node, cst.Expr) and isinstance(node.value, cst.Call | cst.Await)
    if is_call or isinstance(node, cst.Raise):
        yield cst.Pass()


def _code(node: cst.CSTNode, replacement: cst.CSTNode) -> str:
    """Return the text for the span of `node`, which omits its parentheses and most whitespace."""
    if isinstance(node, cst.BinaryOperation | cst.BooleanOperation | cst.IfExp):
        replacement = replacement.with_changes(lpar=(), rpar=())
    code: str = cst.Module([]).code_for_node(replacement)
    return code if isinstance(node, cst.ComparisonTarget) else code.strip()


def _contains(node: ast.expr | ast.stmt, position: tuple[int, int]) -> bool:
    end = (node.end_lineno or 0, node.end_col_offset or 0)
    return (node.lineno, node.col_offset) <= position < end
