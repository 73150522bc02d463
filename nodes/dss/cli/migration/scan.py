"""Applies the rules to the text of one file, without running it."""

import ast
import re
import warnings
from collections.abc import Iterator
from typing import Final

from dss.cli.migration import rules
from dss.cli.migration.rules import Rule

Match = tuple[Rule, int]
"""A rule, and the line to which it applies."""

_COMMENT: Final = re.compile(r"^\s*;.*|(^|\s)#.*")
_SECTION: Final = re.compile(r"\s*\[([\w.: -]+)\]\s*")
_NAME: Final = re.compile(r"""(?:^|[\s"'{,]|(?<==))([\w.-]++)["']?\s*+[=:](?!//)""")
_CACHE: Final = re.compile(r"(^|[._])caches?$", re.IGNORECASE)
_CELERY: Final = re.compile(r"\b(default_)?channel$|(app|celery)\.backend$")
_CLASS_SETTING: Final = re.compile("backend|class|engine|kvstore|middleware|scheduler", re.I)
_REDIS_FLAG: Final = re.compile(r"(has|is|use|using)_redis|redis_(enabled|available)", re.I)


def scan_config(text: str) -> Iterator[Match]:
    """Scan a file of names and values: dotenv, INI, TOML, YAML, JSON or a shell script."""
    section = name = ""
    for number, whole in enumerate(text.split("\n"), 1):
        line = _COMMENT.sub("", whole)
        if header := _SECTION.fullmatch(line):
            section = header[1].strip()
            continue
        unnamed, *pairs = _NAME.split(line)
        for key, value in (("", unnamed), *zip(pairs[::2], pairs[1::2], strict=True)):
            if key == "name":  # Kubernetes has a variable's name and value in two fields.
                name = value.strip(" \t\"',")
            elif value.strip(" \t-"):
                setting = f"{section}.{name if key == 'value' else key}"
                if rule := rules.for_setting(setting, value):
                    yield rule, number


class PythonScan:
    """The matches in a Python module. Raises SyntaxError if it cannot be parsed."""

    def __init__(self, text: str) -> None:
        self.matches: list[Match] = []
        self.packages: set[str] = set()
        """The top-level packages that the module imports, or names in a setting."""
        self._aliases: dict[str, str] = {}
        try:
            with warnings.catch_warnings(action="ignore"):  # A warning may quote a password.
                self._visit(ast.parse(text), "")
        except (MemoryError, RecursionError, ValueError) as error:
            raise SyntaxError from error

    def _add(self, rule: Rule | None, node: ast.AST) -> None:
        if rule is not None:
            self.matches.append((rule, getattr(node, "lineno", 0)))

    def _add_module(self, name: str, node: ast.AST) -> None:
        self.packages.add(name.partition(".")[0])
        self._add(rules.for_module(name), node)

    def _visit(self, node: ast.AST, setting: str) -> None:
        """Visit a node that is part of the value of `setting`, or of no setting if that is ""."""
        self._check_code(node)
        match node:
            case ast.Assign([target, *_], value) | ast.AugAssign(target, _, value):
                self._visit_setting(_path(target), value)
                if isinstance(target, ast.Name) and _is_cache(value):
                    self._aliases[target.id] = "cache"
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._visit_setting(_path(target), value)
            case ast.Dict(keys, values):
                for key, value in zip(keys, values, strict=True):
                    self._visit_setting(f"{setting}.{_path(key)}", value)
            case ast.Call(ast.Attribute(attr="setdefault"), [key, value]):
                self._visit_setting(_path(key), value)
            case ast.Call(function, arguments, keywords):
                for child in (function, *arguments):
                    self._visit(child, setting)
                for keyword in keywords:
                    if keyword.arg == "default":
                        self._visit(keyword.value, setting)
                    else:
                        self._visit_setting(f"{_path(function)}.{keyword.arg}", keyword.value)
            case ast.Constant(str(text)) if setting and not re.search(r"\s", text):
                self._add(rule := rules.for_setting(setting, text), node)
                if "APPS" in setting or ("." in text and _CLASS_SETTING.search(setting)):
                    self._add_module(text, node)
                    if rule is None and "://" not in text:
                        self._add(rules.for_backend(text), node)
            case _:
                for each in ast.iter_child_nodes(node):
                    self._visit(each, setting)

    def _visit_setting(self, name: str, value: ast.expr) -> None:
        known = len(self.matches)
        self._visit(value, name)
        if len(self.matches) > known or isinstance(value, ast.Dict | ast.List | ast.Tuple):
            return
        text = "" if isinstance(value, ast.Constant) else rules.COMPUTED + _words(value)
        if (rule := rules.for_setting(name, text)) is not rules.OTHER_URL:
            self._add(rule, value)

    def _check_code(self, node: ast.AST) -> None:
        match node:
            case ast.Import(names) | ast.ImportFrom(_, names, 0):
                package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                for one in names:
                    self._aliases[one.asname or one.name] = package + one.name
                    self._add_module(package + one.name, node)
            case ast.Attribute(ast.Call(owner) | owner, "client") if _CELERY.search(_path(owner)):
                self._add(rules.CELERY_CLIENT, node)
            case ast.Attribute(owner, name) if name == "lock" or name in rules.CACHE_INTERNALS:
                if _is_cache(owner) or _CACHE.search(self._qualified(owner)):
                    self._add(rules.LOCKS if name == "lock" else rules.RAW_ACCESS, node)
            case ast.Call(ast.Name("isinstance") | ast.Attribute(attr="startswith"), [*_, last]):
                if rules.REDIS.search(words := _words(last)) and "Error" not in words:
                    self._add(rules.REDIS_TEST, node)
            case ast.Call(ast.Name("hasattr" | "getattr"), [owner, ast.Constant(name), *_]):
                if _is_cache(owner) and name in rules.CACHE_INTERNALS:
                    self._add(rules.RAW_ACCESS, node)
            case ast.Call(function):
                name = self._qualified(function)
                is_imported = _path(function).partition(".")[0] in self._aliases
                is_class = is_imported and name.rpartition(".")[2][:1].isupper()
                backend = rules.for_backend(name) if is_class else None
                self._add(rules.for_call(name) or backend, node)
            case ast.Compare(left, _, [right]):
                literals = (x for x in (left, right) if isinstance(x, ast.Constant | ast.Tuple))
                if any(rules.REDIS.search(_words(one)) for one in literals):
                    self._add(rules.REDIS_TEST, node)
            case ast.If(test) | ast.IfExp(test) if _REDIS_FLAG.search(_words(test)):
                self._add(rules.REDIS_TEST, test)

    def _qualified(self, node: ast.AST) -> str:
        first, dot, rest = _path(node).partition(".")
        return self._aliases.get(first, first) + dot + rest


def _path(node: ast.AST | None) -> str:
    """Return `a.b.c` for an expression such as `a["b"].c`."""
    match node:
        case ast.Name(name) | ast.Constant(str(name)):
            return name
        case ast.Attribute(owner, name):
            return f"{_path(owner)}.{name}"
        case ast.Subscript(owner, key):
            return f"{_path(owner)}.{_path(key)}"
    return "?"


def _words(node: ast.AST) -> str:
    """Return the names and strings in an expression."""
    return " ".join(map(_path, ast.walk(node)))


def _is_cache(node: ast.AST) -> bool:
    """Return True for expressions such as `self.cache`, `caches[alias]` and `get_cache()`."""
    match node:
        case ast.Subscript(owner):
            return _path(owner).endswith("caches")
        case ast.Call(ast.Name("cast"), [_, inner]) | ast.Call(inner):
            return _is_cache(inner)
    return not isinstance(node, ast.Constant) and _CACHE.search(_path(node)) is not None
