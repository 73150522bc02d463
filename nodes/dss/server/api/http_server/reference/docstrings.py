"""Copies the docstrings of structs into their JSON schemas.

Python discards attribute docstrings when it compiles a module, so they are read from the source. If
the source is not installed, the fields have no descriptions and the schemas are otherwise complete.

If a field has no docstring, the field of the same name in a base class supplies one. Failing that,
the docstring comes from the struct that the class variable `described_by` refers to, if it is set.
"""

import ast
import inspect
import sys
from collections.abc import Iterable
from functools import cache
from itertools import pairwise
from typing import Any

import msgspec


def describe_schemas(types: Iterable[Any], schemas: dict[str, dict[str, Any]]) -> None:
    """Add descriptions to `schemas`, the component schemas that msgspec generated for `types`."""
    structs: dict[str, Any] = {}
    for info in msgspec.inspect.multi_type_info(types):
        _collect_structs(info, structs)
    for name in structs.keys() & schemas.keys():
        schema, texts = schemas[name], _field_docstrings(structs[name])
        if "description" in schema:
            schema["description"] = _unwrap(schema["description"])
        for field in msgspec.structs.fields(structs[name]):
            if field.name in texts:
                schema["properties"][field.encode_name].setdefault("description", texts[field.name])


def _collect_structs(info: Any, found: dict[str, Any]) -> None:
    """Add every struct that the type `info` contains to `found`, by class name."""
    if isinstance(info, msgspec.inspect.StructType):
        if info.cls.__name__ in found:
            return
        found[info.cls.__name__] = info.cls
    if isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field):
        _collect_structs(msgspec.structs.astuple(info), found)
    elif isinstance(info, tuple):
        for part in info:
            _collect_structs(part, found)


def _field_docstrings(struct: type) -> dict[str, str]:
    source = getattr(struct, "described_by", None)
    texts = _field_docstrings(source) if source else {}
    for base in reversed(struct.__mro__):
        if issubclass(base, msgspec.Struct) and base is not msgspec.Struct:
            texts |= _module_docstrings(base.__module__).get(base.__name__, {})
    return texts


@cache
def _module_docstrings(module: str) -> dict[str, dict[str, str]]:
    """Return the attribute docstrings of a module's classes, by class name and attribute name."""
    try:
        tree = ast.parse(inspect.getsource(sys.modules[module]))
    except KeyError, OSError, SyntaxError, TypeError:
        return {}
    return {
        node.name: _attribute_docstrings(node)
        for node in tree.body
        if isinstance(node, ast.ClassDef)
    }


def _attribute_docstrings(node: ast.ClassDef) -> dict[str, str]:
    texts = {}
    for statements in pairwise(node.body):
        match statements:
            case ast.AnnAssign(target=ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                texts[name] = _unwrap(text)
    return texts


def _unwrap(docstring: str) -> str:
    """Join the lines of each paragraph."""
    return "\n\n".join(" ".join(part.split()) for part in docstring.strip().split("\n\n"))
