"""JSON schemas for the parts of Grafana's provisioning files and dashboards that DSS uses.

The schemas follow Grafana's documentation (provisioning; dashboard JSON model), but reject unknown
fields, because Grafana would silently ignore a misspelled one.
"""

import json
from pathlib import Path
from typing import Any

import jsonschema
import yaml


def closed(required: dict[str, Any], optional: dict[str, Any] | None = None) -> dict[str, Any]:
    return {
        "type": "object",
        "properties": required | (optional or {}),
        "required": list(required),
        "additionalProperties": False,
    }


TEXT = {"type": "string", "minLength": 1}
FLAG = {"type": "boolean"}
DATASOURCE = closed({"type": {"const": "prometheus"}, "uid": TEXT})

DATASOURCES = closed(
    {
        "apiVersion": {"const": 1},
        "datasources": {
            "type": "array",
            "minItems": 1,
            "items": closed(
                {
                    "name": TEXT,
                    "type": {"const": "prometheus"},
                    "access": {"enum": ["proxy", "direct"]},
                    "url": {"type": "string", "pattern": "^http://[a-z-]+:[0-9]+$"},
                },
                {
                    "uid": {"type": "string", "pattern": "^[A-Za-z0-9_-]{1,40}$"},
                    "isDefault": FLAG,
                    "editable": FLAG,
                    "basicAuth": FLAG,
                    "basicAuthUser": TEXT,
                    "secureJsonData": closed({"basicAuthPassword": TEXT}, {}),
                    "jsonData": closed(
                        {}, {"timeInterval": {"type": "string", "pattern": "^[0-9]+(ms|s|m)$"}}
                    ),
                },
            ),
        },
    }
)

PROVIDERS = closed(
    {
        "apiVersion": {"const": 1},
        "providers": {
            "type": "array",
            "minItems": 1,
            "items": closed(
                {
                    "name": TEXT,
                    "type": {"const": "file"},
                    "options": closed({"path": {"type": "string", "pattern": "^/"}}),
                },
                {"folder": TEXT, "disableDeletion": FLAG, "allowUiUpdates": FLAG},
            ),
        },
    }
)

GRID = closed(
    {
        "x": {"type": "integer", "minimum": 0, "maximum": 23},
        "y": {"type": "integer", "minimum": 0},
        "w": {"type": "integer", "minimum": 1, "maximum": 24},
        "h": {"type": "integer", "minimum": 1},
    }
)
UNITS = ["short", "s", "ops", "reqps", "percentunit", "bytes", "Bps"]
TARGET = closed(
    {
        "refId": {"type": "string", "pattern": "^[A-Z]$"},
        "expr": TEXT,
        "legendFormat": TEXT,
        "instant": FLAG,
        "range": FLAG,
    },
    {"format": {"enum": ["table", "time_series", "heatmap"]}},
)
ROW = closed(
    {
        "id": {"type": "integer", "minimum": 1},
        "type": {"const": "row"},
        "title": TEXT,
        "collapsed": FLAG,
        "gridPos": GRID,
        "panels": {"type": "array", "maxItems": 0},
    }
)
PANEL = closed(
    {
        "id": {"type": "integer", "minimum": 1},
        "type": {"enum": ["timeseries", "stat", "table", "state-timeline"]},
        "title": TEXT,
        "description": TEXT,
        "datasource": DATASOURCE,
        "gridPos": GRID,
        "fieldConfig": closed(
            {
                "defaults": closed(
                    {"unit": {"enum": UNITS}},
                    {
                        "mappings": {"type": "array", "minItems": 1},
                        "min": {"type": "number"},
                        "noValue": TEXT,
                        "color": closed(
                            {"mode": {"enum": ["fixed", "thresholds"]}}, {"fixedColor": TEXT}
                        ),
                        "thresholds": closed(
                            {"mode": {"const": "absolute"}, "steps": {"type": "array"}}
                        ),
                        "custom": closed({"fillOpacity": {"type": "integer"}, "showPoints": TEXT}),
                    },
                ),
                "overrides": {"type": "array"},
            }
        ),
        "options": {"type": "object"},
        "targets": {"type": "array", "minItems": 1, "items": TARGET},
    },
    {
        "transformations": {
            "type": "array",
            "items": closed({"id": TEXT, "options": {"type": "object"}}),
        }
    },
)
DASHBOARD = closed(
    {
        "uid": {"type": "string", "pattern": "^[A-Za-z0-9_-]{1,40}$"},
        "title": TEXT,
        "schemaVersion": {"type": "integer", "minimum": 36},
        "panels": {"type": "array", "minItems": 1, "items": {"oneOf": [ROW, PANEL]}},
    },
    {
        "description": TEXT,
        "tags": {"type": "array", "items": TEXT},
        "version": {"type": "integer"},
        "editable": FLAG,
        "refresh": {"type": "string", "pattern": "^[0-9]+[sm]$"},
        "time": closed({"from": TEXT, "to": TEXT}),
        "timezone": {"enum": ["browser", "utc"]},
        "templating": closed({"list": {"type": "array"}}),
        "graphTooltip": {"enum": [0, 1, 2]},
        "links": {
            "type": "array",
            "items": closed(
                {"type": {"const": "link"}, "title": TEXT, "url": TEXT, "keepTime": FLAG}
            ),
        },
    },
)


def check_grafana_files(docker: Path) -> None:
    """Validate the files under `docker`/grafana and the references between them."""
    base = docker / "grafana"
    sources = yaml.safe_load((base / "provisioning/datasources/prometheus.yml").read_text())
    providers = yaml.safe_load((base / "provisioning/dashboards/dss.yml").read_text())
    jsonschema.validate(sources, DATASOURCES)
    jsonschema.validate(providers, PROVIDERS)
    mounts = yaml.safe_load((docker / "docker-compose.yml").read_text())["services"]["grafana"]
    folder = providers["providers"][0]["options"]["path"]
    assert f"./grafana/dashboards:{folder}:ro" in mounts["volumes"], "dashboards are not mounted"
    dashboards = sorted((base / "dashboards").glob("*.json"))
    assert dashboards, "no dashboard"
    known = {source["uid"] for source in sources["datasources"]}
    for file in dashboards:
        dashboard = json.loads(file.read_text())
        jsonschema.validate(dashboard, DASHBOARD)
        check_dashboard(dashboard, known)


def check_dashboard(dashboard: dict[str, Any], datasource_uids: set[str]) -> None:
    """Check what a schema cannot: IDs are unique, panels do not overlap, and data sources exist."""
    ids = [panel["id"] for panel in dashboard["panels"]]
    assert len(ids) == len(set(ids)), "two panels have the same id"
    taken: dict[tuple[int, int], str] = {}
    for panel in dashboard["panels"]:
        grid = panel["gridPos"]
        assert grid["x"] + grid["w"] <= 24, f"{panel['title']} is wider than the page"
        for x in range(grid["x"], grid["x"] + grid["w"]):
            for y in range(grid["y"], grid["y"] + grid["h"]):
                other = taken.setdefault((x, y), panel["title"])
                assert other == panel["title"], f"{panel['title']} overlaps {other}"
        if panel["type"] != "row":
            assert panel["datasource"]["uid"] == "${datasource}"
    (source,) = [each for each in dashboard["templating"]["list"] if each["name"] == "datasource"]
    assert source["current"]["value"] in datasource_uids
