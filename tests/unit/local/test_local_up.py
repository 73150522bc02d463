"""The environment and command line that `dss up` passes to its nodes."""

import io
import os
import subprocess
from pathlib import Path

import pytest

from dss.base.errors import ConfigProblem, Invalid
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


@pytest.mark.parametrize("suffix", ["", "_FILE"])
@pytest.mark.parametrize("name", ["MEMORY_URL", "CLUSTER_SECRET", "REPLICATION_FACTOR"])
def test_variable_that_protects_data__replaces_the_default(tmp_path, name, suffix):
    for node in render_local(cluster_of(1, 1, 1), tmp_path, cluster_secret="s" * 32):
        env = _environment({name + suffix: "mine"}, node)
        assert {key: env[key] for key in env if key.startswith(name)} == {name + suffix: "mine"}


@pytest.mark.parametrize(
    ("options", "environ", "advice"),
    [
        ({"memory": "redis://a"}, {"MEMORY_URL": "redis://:hunter2@b"}, "different backing stores"),
        ({"memory_mib": 64}, {"MEMORY_URL": "redis://:hunter2@b"}, "--memory or MEMORY_URL"),
        ({}, {"MEMORY_URL": "http://:hunter2@b"}, "MEMORY_URL: expected"),
        ({}, {"MEMORY_URL_FILE": "/missing"}, "does not exist"),
        ({}, {"TLS": "yes"}, "TLS: expected"),
        ({}, {"TLS": "require", "TLS_CERT_FILE": "my.crt"}, "would not be used"),
        ({"tls": True}, {"TLS_CERT_FILE": "my.crt"}, "would not be used"),
    ],
)
def test_protection_that_cannot_be_obeyed__refused_before_any_data_is_written(
    tmp_path, options, environ, advice
):
    with pytest.raises(ConfigProblem, match=advice) as caught:
        up(UpOptions(data_dir=tmp_path / "data", **options), environ, io.StringIO())
    assert "hunter2" not in str(caught.value)
    assert not (tmp_path / "data").exists()


def test_overridden_variables__are_reported_unless_they_are_empty_or_equal(tmp_path):
    nodes = render_local(cluster_of(1, 1, 1), tmp_path, base_port=7_000, cluster_secret="s" * 32)
    ignored = {"BIND_HOST": "0.0.0.0", "CLUSTER_ID_FILE": "id", "PARTITIONS": "7"}
    others = {"CLUSTER_ID": "", "HOME": "/home/me", "TEST_MODE": "split-vote", "TLS": "off"}
    assert _ignored_variables(ignored | others, nodes) == list(ignored)
