"""Finds the background loops in the source of the `dss` package and the operator."""

import ast
from collections.abc import Iterator
from pathlib import Path

import dss
import dss_operator

Function = ast.FunctionDef | ast.AsyncFunctionDef
_STARTERS = ("spawn", "create_task", "ensure_future", "Thread")
_FOREGROUND = ("dss/cli/", "dss/testing/")
"""The loops of commands and test fixtures end with an error that their user sees."""


def sources() -> Iterator[tuple[str, ast.Module]]:
    for package in (dss, dss_operator):
        root = Path(package.__file__).parent
        for file in sorted(root.rglob("*.py")):
            path = file.relative_to(root.parent).as_posix()
            if not path.startswith(_FOREGROUND):
                yield path, ast.parse(file.read_text())


def declared(*prefixes: str) -> set[str]:
    """Return the qualified names of the supervised functions and the timers' callbacks."""
    names = set()
    for path, tree in sources():
        if not path.startswith(prefixes):
            continue
        for owner in (tree, *(node for node in tree.body if isinstance(node, ast.ClassDef))):
            prefix = "" if owner is tree else f"{owner.name}."
            for function in (node for node in owner.body if isinstance(node, Function)):
                if "supervised" in map(_name, function.decorator_list):
                    names.add(prefix + function.name)
                timers = _calls(function, "PeriodicTimer")
                names.update(prefix + _name(timer.args[0]) for timer in timers)
    return names


def bypasses(tree: ast.Module) -> set[str]:
    """Return the functions of a module that look like loops, but that nothing protects."""
    functions = [node for node in ast.walk(tree) if isinstance(node, Function)]
    started = {
        _name(argument)
        for call in _calls(tree, *_STARTERS)
        for argument in (*call.args, *(keyword.value for keyword in call.keywords))
    }
    found = set()
    for function in functions:
        if {"supervised", "essential"} & set(map(_name, function.decorator_list)):
            continue
        loops = [node for node in ast.walk(function) if isinstance(node, ast.While)]
        is_generator = any(isinstance(node, ast.Yield) for node in ast.walk(function))
        is_endless = any(map(_is_endless, loops)) and not is_generator
        is_background = bool(loops) and function.name in started
        if is_endless or is_background or _reschedules_itself(function, functions):
            found.add(function.name)
    for service in (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)):
        if {"BackgroundService", "Monitor"} & set(map(_name, service.bases)):
            methods = (node for node in service.body if isinstance(node, Function))
            found.update(m.name for m in methods if m.name == "_run" and not m.decorator_list)
    return found


def _is_endless(loop: ast.While) -> bool:
    has_exit = any(isinstance(node, ast.Return | ast.Break) for node in ast.walk(loop))
    return isinstance(loop.test, ast.Constant) and not has_exit


def _reschedules_itself(function: Function, functions: list[Function]) -> bool:
    called = {_name(node) for node in ast.walk(function) if isinstance(node, ast.Call)}
    return any(
        function.name in map(_name, call.args[1:2])
        for scheduler in functions
        if scheduler is function or scheduler.name in called
        for call in _calls(scheduler, "call_later", "call_at")
    )


def _calls(tree: ast.AST, *names: str) -> list[ast.Call]:
    return [node for node in ast.walk(tree) if isinstance(node, ast.Call) and _name(node) in names]


def _name(node: ast.expr) -> str:
    """Return "f" for `f`, `a.f`, `f()` and `a.f()`."""
    if isinstance(node, ast.Call):
        return _name(node.func)
    return getattr(node, "attr", None) or getattr(node, "id", "")
