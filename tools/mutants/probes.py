"""Statement coverage per test, across processes.

A probe before each statement sets a byte in a file that all processes map. Unlike a tracer, this
hardly slows a test down, and includes shared nodes and children that end by SIGKILL.
"""

import ast
from typing import Final

from tools.mutants.sample import statements

LINES_MAX: Final = 2_000
"""The bytes that each module has in the file."""
MODULE: Final = """\
import mmap
with open({path!r}, "r+b") as file:
    _reached = mmap.mmap(file.fileno(), 0)
"""
"""The source of the module `mutant_probes`."""


def instrument(source: str, offset: int) -> str:
    """Make each statement in a function set the byte at `offset` plus its line number."""
    assert source.count("\n") < LINES_MAX
    tree = ast.parse(source)
    probed = {statement for statement, _ in statements(tree)}

    class Inserter(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST | list[ast.AST]:
            self.generic_visit(node)
            if isinstance(node, ast.stmt) and node in probed:
                return [*ast.parse(f"_reached[{offset + node.lineno}] = 1").body, node]
            return node

    Inserter().visit(tree)
    for index, node in enumerate(tree.body):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            tree.body[index:index] = ast.parse("from mutant_probes import _reached").body
            break
    return ast.unparse(tree)
