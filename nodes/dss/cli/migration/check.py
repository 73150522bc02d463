"""`dss doctor --project`: lists what a move from Redis means for an application.

The check only reads files. It imports none of the application's code and connects to nothing, so it
needs no database, no secrets and no cluster.
"""

import argparse
import os
import re
import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from importlib import machinery, metadata, util
from pathlib import Path
from typing import Final

from dss.base.errors import EXIT_FAILED, Invalid
from dss.base.limits import MIB
from dss.cli.common.output import Output
from dss.cli.migration import rules
from dss.cli.migration.rules import Rule, Verdict
from dss.cli.migration.scan import PythonScan, scan_config

FILE_BYTES_MAX: Final = 2 * MIB
"""Larger files are data, and their syntax trees would take hundreds of megabytes."""
PLACES_SHOWN: Final = 10
_SKIPPED: Final = re.compile(
    r"\.(?!env|flaskenv).*|__pycache__|docs?|fixtures|locale|node_modules|site-packages"
    r"|(.*-)?static|tests?|testutils|(conftest|tests|test_.*|.*_test)\.py"
)
_SCANNED: Final = re.compile(
    r".*\.(py|cfg|conf|env|ini|service|sh|toml|ya?ml)|\.(flask)?env.*|Dockerfile.*|Procfile"
    r"|(config|secrets|settings).*\.json",
    re.IGNORECASE,
)
_REQUIRES_REDIS: Final = re.compile(r"(django[-_])?(redis|valkey)(?![\w.-])(?!.*extra)", re.I)
_UNREADABLE: Final = Rule(Verdict.UNCHECKED, "Unreadable files", "Check their permissions.")
_NOT_UTF8: Final = Rule(
    Verdict.UNCHECKED, "Files that are not UTF-8", "Save them as UTF-8, and run the check again."
)
_TOO_LARGE: Final = Rule(Verdict.UNCHECKED, "Very large files", "Search them for Redis yourself.")
_UNPARSED: Final = Rule(
    Verdict.UNCHECKED, "Syntax errors", "Run the check with the application's version of Python."
)


class Project:
    """Collects the findings in an application's files and in its installed packages."""

    def __init__(self) -> None:
        self.findings: dict[Rule, set[tuple[str, int]]] = defaultdict(set)
        """The files and lines of each rule. Line 0 stands for a whole file or package."""
        self.files: set[Path] = set()
        self._used_packages: set[str] = set()
        self._sets_dramatiq_broker = False
        self._exempt_packages = {"dss", "django_redis", "django_valkey", "redis", "valkey"}
        self._site_folders: list[str] = []
        """The package folders of the virtual environments inside the project."""

    def scan(self, target: str) -> None:
        """Scan a folder, a file, or the installed package of that name."""
        roots = [Path(target)] if os.path.exists(target) else []
        paths = [path for root in roots for path in self._walk(root)]
        if not any(path.suffix == ".py" for path in paths):  # It may be the package's data folder.
            paths += [path for root in self._locate(target) for path in self._walk(root)]
        if not paths:
            raise Invalid(
                f"{target!r} has no Python or configuration files, and is no installed package. "
                "Name the application's folder, or run the check in its virtual environment"
            )
        self._exempt_packages.add(Path(target).name)
        for path in paths:
            if path.resolve() not in self.files:
                self.files.add(path.resolve())
                self._scan_file(path)

    def scan_dependencies(self) -> None:
        """Find the packages that require redis-py, or that reach Redis through Django's cache."""
        for package in metadata.distributions(path=self._site_folders or sys.path):
            with suppress(OSError, ValueError):  # Its metadata is damaged.
                if any(map(_REQUIRES_REDIS.match, package.requires or ())):
                    self._add_dependency(package)
        for name in self._used_packages - self._exempt_packages - sys.stdlib_module_names:
            for path in (path for root in self._locate(name) for path in self._walk(root)):
                with suppress(OSError, SyntaxError, UnicodeDecodeError):
                    if path.suffix == ".py" and "get_redis_connection" in (text := _read(path)):
                        for rule, line in PythonScan(text).matches:
                            if rule is rules.RAW_ACCESS:
                                self._add(rule, path, line)

    def resolve_defaults(self) -> None:
        """Judge the libraries that default to Redis, once the settings of all files are known."""
        if rules.DRAMATIQ_USE in self.findings and not self._sets_dramatiq_broker:
            self.findings[rules.DRAMATIQ_DEFAULT] = self.findings[rules.DRAMATIQ_USE]
        for default in rules.REDIS_DEFAULTS:
            overrides = self.findings.get(default.override, set())
            uses = self.findings.get(default.use, set())
            if rules.library(default.name) in self.findings:  # A setting names its Redis backend.
                self.findings.pop(default.override, None)
                self.findings.pop(default.use, None)
            elif overrides and uses:
                del self.findings[default.use]
                # The override may be in the settings for development only. Its own line counts as
                # a use, because it names one of the library's modules.
                if not {file for file, _ in overrides} & {file for file, _ in uses - overrides}:
                    self.findings[default.doubt] = uses | self.findings.pop(default.override)

    def _add_dependency(self, package: metadata.Distribution) -> None:
        name = re.sub(r"[_.]", "-", str(package.name).lower())
        if name in rules.COVERED_PACKAGES or rules.library(name) in self.findings:
            return
        files = [Path(str(one.locate())).resolve() for one in package.files or ()]
        if self.files.isdisjoint(files):
            advice = "This installed package requires redis-py. Find out whether you use that part."
            path = next((one for one in files if one.name == "METADATA"), Path(name))
            self._add(Rule(Verdict.REVIEW, name, advice), path)

    def _add(self, rule: Rule, path: Path, line: int = 0) -> None:
        if path.is_relative_to(Path.cwd()):
            path = path.relative_to(Path.cwd())
        self.findings[rule].add((os.fsencode(path).decode(errors="replace"), line))

    def _locate(self, name: str) -> list[Path]:
        """Return the folders or the file of a top-level package, without importing it."""
        if not name.isidentifier() or name == "__main__":
            return []
        spec = machinery.PathFinder.find_spec(name, self._site_folders) or util.find_spec(name)
        places = (spec.submodule_search_locations or [spec.origin or ""]) if spec else []
        return [Path(place) for place in places if os.path.exists(place)]

    def _walk(self, root: Path) -> Iterator[Path]:
        if not root.is_dir():
            yield root
            return
        walk = os.walk(
            root, onerror=lambda error: self._add(_UNREADABLE, Path(error.filename)),
            followlinks=True,
        )  # fmt: skip
        # A link to a folder around the root, or to one that was read, would lead in a circle.
        seen = set(root.resolve().parents)
        for folder, subfolders, names in walk:
            if (real := Path(folder).resolve()) in seen:
                subfolders.clear()
                continue
            seen.add(real)
            has_only_settings = ".envs" in Path(folder).parts  # as in .envs/.production/.django
            for child in [Path(folder, name) for name in subfolders]:
                is_environment = os.path.exists(child / "pyvenv.cfg")
                if is_environment:
                    for pattern in ("lib/*/site-packages", "Lib/site-packages"):
                        self._site_folders += map(str, child.absolute().glob(pattern))
                if is_environment or (_SKIPPED.fullmatch(child.name) and not has_only_settings):
                    subfolders.remove(child.name)
            for name in names:
                is_source = _SCANNED.fullmatch(name) and not _SKIPPED.fullmatch(name)
                path = Path(folder, name)
                if (is_source or has_only_settings) and os.path.isfile(path):
                    yield path

    def _scan_file(self, path: Path) -> None:
        try:
            if path.stat().st_size > FILE_BYTES_MAX:
                self._add(_TOO_LARGE, path)
                return
            text = _read(path)
        except OSError:
            self._add(_UNREADABLE, path)
            return
        except UnicodeDecodeError:
            self._add(_NOT_UTF8, path)
            return
        if "\0" in text:  # UTF-16 without a byte order mark is valid UTF-8, but matches no rule.
            self._add(_NOT_UTF8, path)
            return
        self._used_packages.update(re.findall(r"(?m)^[ \t]*(?:from|import) (\w+)", text))
        self._sets_dramatiq_broker |= rules.SETS_DRAMATIQ_BROKER.search(text) is not None
        if "_APPS" not in text and not any(map(text.lower().__contains__, rules.KEYWORDS)):
            return
        matches = scan_config(text)
        if path.suffix in (".py", ".cfg"):  # Flask's .cfg files are Python.
            try:
                module = PythonScan(text)
                matches = iter(module.matches)
                self._used_packages |= module.packages
            except SyntaxError as error:
                if path.suffix == ".py":
                    self._add(_UNPARSED, path, error.lineno or 0)
        for rule, line in matches:
            self._add(rule, path, line)


def _read(path: Path) -> str:
    with path.open(encoding="utf-8-sig") as file:
        return file.read(FILE_BYTES_MAX)


def check(args: argparse.Namespace) -> int:
    if args.fix or args.watch:
        raise Invalid("--fix and --watch apply to a cluster. Use --project without them")
    project = Project()
    for target in args.project:
        project.scan(target)
    project.scan_dependencies()
    project.resolve_defaults()
    findings, lines = [], []
    for verdict in Verdict:
        section = sorted(rule for rule in project.findings if rule.verdict is verdict)
        for rule in section:
            places = sorted(project.findings[rule])
            findings.append({
                "verdict": verdict.name.lower(), "topic": rule.topic, "advice": rule.advice,
                "places": [{"file": file, "line": line or None} for file, line in places],
            })  # fmt: skip
            lines += ["", verdict.value] if rule is section[0] else []
            lines += _describe(rule, places)
    is_ready = all(rule.verdict in (Verdict.WORKS, Verdict.REVIEW) for rule in project.findings)
    summary = "Defaults that you override are listed too."
    if is_ready:
        has_doubts = any(rule.verdict is Verdict.REVIEW for rule in project.findings)
        summary = f"Found nothing to change{', but review the items above' if has_doubts else ''}."
    Output(args.json).show(
        {"files": len(project.files), "findings": findings},
        f"Files checked: {len(project.files):,}",
        *lines,
        "",
        summary,
        "The next steps are in docs/guides/migrating-from-redis.md.",
    )
    return 0 if is_ready else EXIT_FAILED


def _describe(rule: Rule, places: list[tuple[str, int]]) -> Iterator[str]:
    text = f"{rule.topic}: {rule.advice}".removesuffix(": ")
    yield from textwrap.wrap(text, 100, initial_indent="  - ", subsequent_indent="    ")
    if rule.verdict is not Verdict.WORKS:
        for file, line in places[:PLACES_SHOWN]:
            yield f"      {file}:{line}" if line else f"      {file}"
        if len(places) > PLACES_SHOWN:
            yield f"      and {len(places) - PLACES_SHOWN} more, which --json lists"
