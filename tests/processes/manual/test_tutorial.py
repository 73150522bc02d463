"""The tutorial works as written. test_distribution.py also runs its installation step."""

import re
from pathlib import Path

import pytest

from helpers.manual.tutorial_reader import follow_tutorial

pytestmark = [pytest.mark.slow, pytest.mark.smoke, pytest.mark.processes]


def test_tutorial__prints_what_is_shown_and_kills_a_node_of_each_role(tmp_path: Path) -> None:
    project = follow_tutorial(tmp_path)
    log = (project / ".dss/logs/up.log").read_text()
    assert sorted(re.findall(r"(\w+)-\d .*; restarting", log)) == ["cache", "lock", "queue"]
    assert (project / "teapot.stock").read_text() == "3\n"
    assert len(list(project.glob("*.receipt"))) == 5
