"""The operator's settings: defaults, invalid values and exit codes."""

import os
import re
import subprocess
import sys

import pytest

from dss.base.errors import ConfigProblem
from dss_operator.runtime import lease_name
from dss_operator.settings import VARIABLES, Settings, load_settings


def test_empty_environment__defaults() -> None:
    settings = load_settings({})
    assert settings.pod_id
    default = Settings(pod_id=settings.pod_id)
    assert settings == default


def test_all_set__all_taken() -> None:
    settings = load_settings(
        {
            "WATCH_NAMESPACE": "b, a", "POD_NAMESPACE": "b", "POD_ID": "c", "ALLOW_TEST_MODE": "1",
            "TICK_S": "5", "SAMPLE_S": "0.5", "LEASE_S": "9", "METRICS_PORT": "0",
            "HEALTH_PORT": "9", "PARALLEL": "2", "LOG_LEVEL": "DEBUG", "LOG_FORMAT": "json",
            "DSS_TEST_EXIT_AT_CALL": "7", "NODE_IMAGE": "registry.example/node:1",
        }
    )  # fmt: skip
    assert settings == Settings(
        watch_namespaces=("a", "b"), pod_namespace="b", pod_id="c", allow_test_mode=True,
        resync_s=5, sample_s=0.5, lease_s=9, metrics_port=0, health_port=9, parallel=2,
        log_level="DEBUG", log_format="json", exit_at_call=7, node_image="registry.example/node:1",
    )  # fmt: skip


def test_lease__one_for_each_scope() -> None:
    assert lease_name(()) == "dss-operator"
    assert lease_name(("team-a",)) == "dss-operator.team-a"
    many = [tuple(f"{letter * 60}-{n}" for n in range(20)) for letter in "ab"]
    names = {lease_name(namespaces) for namespaces in many}
    assert len(names) == 2
    assert all(re.fullmatch(r"dss-operator\.[0-9a-f]{12}", name) for name in names)


BAD = [
    ("WATCH_NAMESPACE", "team_a", "comma-separated list of namespaces"),
    ("WATCH_NAMESPACE", "team-a,,team-b", "comma-separated list of namespaces"),
    ("NODE_IMAGE", "dss node", "expected an image reference"),
    ("ALLOW_TEST_MODE", "yes", "expected 0 or 1"),
    ("TICK_S", "0", "from 1 to 3600"),
    ("TICK_S", "soon", "from 1 to 3600"),
    ("TICK_S", "nan", "from 1 to 3600"),
    ("SAMPLE_S", "61", "from 0.5 to 60"),
    ("LEASE_S", "-1", "from 3 to 300"),
    ("METRICS_PORT", "65536", "from 0 to 65535"),
    ("METRICS_PORT", "²", "from 0 to 65535"),
    ("HEALTH_PORT", "1.5", "from 0 to 65535"),
    ("PARALLEL", "0", "from 1 to 100"),
    ("LOG_LEVEL", "loud", "DEBUG, INFO, WARNING, ERROR"),
    ("LOG_FORMAT", "xml", "text, json"),
    ("DSS_TEST_EXIT_AT_CALL", "3", "refused without ALLOW_TEST_MODE=1"),
]


@pytest.mark.parametrize(("name", "value", "expected"), BAD)
def test_bad_value__one_line_that_names_it(name: str, value: str, expected: str) -> None:
    with pytest.raises(ConfigProblem) as caught:
        load_settings({name: value})
    lines = str(caught.value).splitlines()
    assert len(lines) == 1
    assert lines[0].startswith(f"{name}: ")
    assert expected in lines[0]


def test_several_bad_values__all_reported_at_once() -> None:
    with pytest.raises(ConfigProblem) as caught:
        load_settings({"TICK_S": "x", "LOG_LEVEL": "x"})
    assert len(str(caught.value).splitlines()) == 2


@pytest.mark.slow
@pytest.mark.smoke
def test_bad_value__process_exits_with_78_and_no_traceback() -> None:
    env = {**os.environ, "TICK_S": "x"}
    command = [sys.executable, "-m", "dss_operator"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=60)
    assert done.returncode == 78
    assert done.stderr == "TICK_S: expected a number from 1 to 3600, found 'x'.\n"


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("package", ["kopf", "kubernetes"])
def test_package_missing__one_line_with_the_command_that_installs_it(package: str) -> None:
    script = (
        f"import runpy, sys; sys.modules[{package!r}] = None; "
        "runpy.run_module('dss_operator', run_name='__main__')"
    )
    command = [sys.executable, "-c", script]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 1
    (line,) = done.stderr.splitlines()
    assert package in line
    assert line.endswith(f"{sys.executable} -m pip install kopf kubernetes")


def test_every_setting__has_its_meaning_unit_and_reason_written_down() -> None:
    source = sys.modules[Settings.__module__].__file__
    assert source is not None
    with open(source, encoding="utf-8") as file:
        text = file.read()
    for field in Settings.__struct_fields__:
        assert re.search(rf"^    {field}: .*\n(    \w+: .*\n)?    \"\"\"", text, re.MULTILINE), (
            field
        )
    assert {field for field, _ in VARIABLES.values()} == set(Settings.__struct_fields__)


@pytest.mark.parametrize(
    ("written", "level"), [("info", "INFO"), ("Warn", "WARNING"), ("ERROR", "ERROR")]
)
def test_log_level__in_any_case_as_for_nodes(written: str, level: str) -> None:
    settings = load_settings({"LOG_LEVEL": written, "LOG_FORMAT": "JSON"})
    assert (settings.log_level, settings.log_format) == (level, "json")
