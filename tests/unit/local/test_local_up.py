"""The environment and command line that `dss up` passes to its nodes."""

from __future__ import annotations

import io
import os
import subprocess
from pathlib import Path

import pytest

from dss.base.errors import Invalid
from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from dss.local.options import UpOptions
from dss.local.up import NODE, _environment, _ignored_variables, up


def test_test_mode__reaches_lock_nodes_alone(tmp_path: Path) -> None:
    environ = {"TEST_MODE": "split-vote", "ALLOW_TEST_MODE": "1", "LOG_LEVEL": "debug"}
    for node in render_local(cluster_of(3, 1, 1), tmp_path):
        env = _environment(environ, node)
        assert env["LOG_LEVEL"] == "debug"
        assert env["NODE_ID"] == node.id
        assert ("TEST_MODE" in env, "ALLOW_TEST_MODE" in env) == (
            (True, True) if node.role == "lock" else (False, False)
        )


def test_memory_url__reaches_only_cache_nodes_and_its_password_is_hidden(tmp_path: Path) -> None:
    url = "redis://:hunter2@127.0.0.1:6379/0"
    nodes = render_local(cluster_of(1, 1, 2), tmp_path, memory_url=url)
    assert [node.env.get("MEMORY_URL") for node in nodes] == [None, None, url, url]
    assert UpOptions(memory=url).command_line() == "dss up --memory URL"


def test_token_containing_a_newline__rejected_before_any_node_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DSS_TOKEN", "first\r\nsecond")
    with pytest.raises(Invalid, match="DSS_TOKEN has a line end") as caught:
        up(UpOptions(data_dir=tmp_path / "data"), os.environ, io.StringIO())
    assert "second" not in str(caught.value)
    assert not (tmp_path / "data" / "logs").exists()


def test_node__starts_where_another_folder_is_called_dss(tmp_path: Path) -> None:
    (tmp_path / "dss").mkdir()
    (tmp_path / "dss/__init__.py").touch()
    done = subprocess.run([*NODE, "--help"], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_overridden_variables__are_reported_unless_they_are_empty_or_equal(tmp_path):
    nodes = render_local(cluster_of(1, 1, 1), tmp_path, base_port=7_000, cluster_secret="s" * 32)
    ignored = {"CLUSTER_SECRET_FILE": "secret", "MEMORY_URL": "redis://store", "PARTITIONS": "7"}
    others = {"CLUSTER_ID": "", "HOME": "/home/me", "TEST_MODE": "split-vote", "TLS": "off"}
    assert _ignored_variables(ignored | others, nodes) == list(ignored)
