"""`dss worker --reload` without a worker: its arguments, and which changes count."""

import os
import py_compile
import shutil
import sys
from contextlib import closing
from pathlib import Path

import pytest

from dss.base.errors import Invalid
from dss.cli.main import build_parser, main
from dss.cli.queues import reloader, source_changes
from dss.cli.queues.source_changes import SourceChanges
from helpers.waiting import wait_until

RELEASED_OPTIONS = (
    "--help", "--queue", "--concurrency", "--processes", "--max-tasks", "--max-memory-mib",
    "--grace", "--endpoints",
)  # fmt: skip


def write(path: Path, text: str = "") -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return str(path)


def test_abbreviations_of_released_options__keep_their_meaning():
    parser = build_parser()

    def outcome(option):
        try:
            return vars(parser.parse_args(["worker", "jobs", option, "3"]))
        except SystemExit as end:
            return end.code

    for option in set(RELEASED_OPTIONS) - {"--help"}:
        for prefix in (option[:end] for end in range(3, len(option))):
            if sum(other.startswith(prefix) for other in RELEASED_OPTIONS) == 1:
                assert outcome(prefix) == outcome(option), prefix


def test_without_watchfiles__the_error_says_what_to_install(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "watchfiles", None)
    assert main(["worker", "jobs", "--reload"]) == 2
    assert "pip install watchfiles" in capsys.readouterr().err


def test_scan__finds_only_changes_to_the_projects_source(tmp_path):
    project = tmp_path / ".hidden" / "project"
    read = write(project / "read.py")
    (project / "loop").symlink_to(project)
    (project / ".#read.py").symlink_to("an editor's lock")
    (project / "broken.py").symlink_to("nothing")
    sources = SourceChanges([str(project)])
    for name in (
        ".venv/a.py", "env/pyvenv.cfg", "env/bin/a.py", "conda/conda-meta/history", "conda/a.py",
        ".dss/a.py", "lib/site-packages/a.py", "node_modules/a.py", "worker.log", "db.sqlite3",
        "read.py~", "__pycache__/read.pyc",
    ):  # fmt: skip
        write(project / name)
    Path(read).read_text()
    Path(read).chmod(0o600)
    assert sources.scan() == set()
    added = write(project / "shop/tasks.py")
    os.remove(read)
    assert sources.scan() == {added, read}


def test_too_many_directories__is_an_error(tmp_path, monkeypatch):
    monkeypatch.setattr(source_changes, "DIRECTORIES_MAX", 2)
    write(tmp_path / "a/b/c.py")
    with pytest.raises(Invalid, match="run it in the directory of the source code"):
        SourceChanges([str(tmp_path)])


@pytest.mark.slow
@pytest.mark.parametrize("polling", ["false", "true"])
def test_watch__follows_renames_links_and_replaced_directories(tmp_path, monkeypatch, polling):
    monkeypatch.setenv("WATCHFILES_FORCE_POLLING", polling)
    # The polling of watchfiles misses a change within one second, which only a rescan finds.
    monkeypatch.setattr(source_changes, "RESCAN_S_MIN", 0.5 if polling == "true" else 600)
    project, outside = tmp_path / "project", tmp_path / "outside/linked.py"
    tasks = project / "shop/tasks.py"
    write(tasks)
    write(outside)
    (project / "linked.py").symlink_to(outside)

    def expect(path):
        wait_until(f"{path} has changed", lambda: str(path) in next(changes), 30)
        for _ in range(3):  # lets a new watch begin, so that the next change needs an event
            next(changes)

    with closing(SourceChanges([str(project)]).watch()) as changes:
        next(changes)
        os.replace(write(project / "shop/tasks.tmp", "a"), tasks)
        expect(tasks)
        shutil.rmtree(tasks.parent)
        write(tasks, "bb")
        expect(tasks)
        write(tasks, "ccc")
        expect(tasks)
        tasks.parent.rename(project / "store")
        expect(project / "store/tasks.py")
        expect(write(project / "store/tasks.py", "dddd"))
        write(outside, "e")
        expect(project / "linked.py")


def test_roots__include_the_applications_packages_elsewhere(tmp_path, monkeypatch):
    for name in ("project/src/a.py", "libraries/a.py", "editable/reloaded_shop/__init__.py"):
        write(tmp_path / name, "raise AssertionError")
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(["src", "../libraries", "missing"]))
    monkeypatch.syspath_prepend(tmp_path / "editable")
    expected = [str(tmp_path / name) for name in ("project", "libraries", "editable/reloaded_shop")]
    assert reloader._source_roots("reloaded_shop.tasks:worker") == expected


def test_changed_file__loses_its_bytecode(tmp_path):
    source = write(tmp_path / "tasks.py")
    bytecode = Path(py_compile.compile(source))
    reloader._remove_bytecode([source, str(tmp_path / "other.py")])
    assert not bytecode.exists()
