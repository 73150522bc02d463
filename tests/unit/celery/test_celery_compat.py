"""The list of Celery's internals is complete, and a worker reports those that are missing."""

import ast
import re
from pathlib import Path

import celery
import pytest
from billiard import pool

from dss.celery import compat

PACKAGE = Path(compat.__file__).parent
NOT_CELERYS = {"_asdict", "_make", "_replace", "_run_direct"}
LISTED = {name for one in (*compat.REPLACED, *compat.USED) for name in one.names.split()}


def test_installed_celery__has_every_listed_attribute(caplog):
    compat.check(is_gevent=True)
    assert [one.message for one in caplog.records if one.levelname == "ERROR"] == []


def test_hook_and_class_are_removed__each_is_logged_with_its_feature(monkeypatch, caplog):
    monkeypatch.delattr(pool.TimeoutHandler, "on_soft_timeout")
    monkeypatch.delattr(pool, "ApplyResult")
    compat.check(is_gevent=False)
    for name in ("TimeoutHandler.on_soft_timeout", "ApplyResult._worker_pid"):
        assert f"{name} is missing, which DSS needs for time limits" in caplog.text


@pytest.mark.parametrize(
    ("version", "warns"),
    [((5, 6, 3), True), ((5, 7, 9), False), ((5, 8, 0), True)],
)
def test_version__causes_a_warning_unless_it_is_tested(monkeypatch, caplog, version, warns):
    monkeypatch.setattr(celery, "VERSION", version)
    compat.check(is_gevent=False)
    assert ("is not tested with Celery" in caplog.text) == warns


def test_private_attributes_and_patched_classes_of_other_packages__are_listed():
    own, foreign = set(NOT_CELERYS), set()
    for path in PACKAGE.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            match node:
                case ast.Attribute(ast.Name("self" | "cls"), name) | ast.FunctionDef(name):
                    own.add(name)
                case ast.Attribute(_, name) if re.match(r"_[a-z]", name):
                    foreign.add(name)
                case ast.Attribute(ast.Name(owner) | ast.Attribute(_, owner), name, ast.Store()):
                    if owner[0].isupper() and name not in LISTED:
                        pytest.fail(f"{path.name} replaces {owner}.{name}")
    assert foreign - own <= LISTED
