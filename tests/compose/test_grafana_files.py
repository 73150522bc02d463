"""Grafana's files match the schemas, and the schemas reject mistakes that Grafana would ignore."""

import copy
import json
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from grafana_schema import DASHBOARD, check_dashboard, check_grafana_files

DOCKER = Path(__file__).parents[2] / "docker"


def dashboard() -> dict[str, Any]:
    loaded: dict[str, Any] = json.loads((DOCKER / "grafana/dashboards/dss.json").read_text())
    return loaded


def test_grafana_files__valid_and_consistent() -> None:
    check_grafana_files(DOCKER)


@pytest.mark.parametrize("field", ["targets", "gridPos", "datasource", "title"])
def test_panel_without_a_field__refused(field: str) -> None:
    broken = dashboard()
    del broken["panels"][1][field]
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(broken, DASHBOARD)


def test_misspelt_field__refused() -> None:
    broken = dashboard()
    broken["panels"][1]["targets"][0]["epxr"] = "up"
    with pytest.raises(jsonschema.ValidationError):
        jsonschema.validate(broken, DASHBOARD)


def test_overlapping_panels__refused() -> None:
    broken = dashboard()
    extra = copy.deepcopy(broken["panels"][1]) | {"id": 999, "title": "on top"}
    broken["panels"].append(extra)
    with pytest.raises(AssertionError, match="on top overlaps"):
        check_dashboard(broken, {"dss-prometheus"})


@pytest.mark.parametrize(
    ("folder", "overview", "uid"),
    [
        (DOCKER / "grafana/dashboards", "dss.json", "dss-overview"),
        (DOCKER.parent / "charts/dss-operator/files", "dashboard.json", "dss-clusters"),
    ],
)
def test_dashboards__keep_the_released_uid_and_link_to_each_other(
    folder: Path, overview: str, uid: str
) -> None:
    dashboards = {file.name: json.loads(file.read_text()) for file in folder.glob("*.json")}
    assert dashboards[overview]["uid"] == uid
    paths = {f"/d/{each['uid']}" for each in dashboards.values()}
    assert len(paths) == 5
    for each in dashboards.values():
        jsonschema.validate(each, DASHBOARD)
        linked = {link["url"].partition("?")[0] for link in each["links"]}
        assert linked == paths - {f"/d/{each['uid']}"}
