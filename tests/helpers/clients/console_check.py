"""Checks an installed console without a browser."""

from pathlib import Path

SOURCES = Path(__file__).parents[3] / "nodes/dss/server/console"


def check_console(get):
    """Check that one address serves all files and reaches all nodes. `get(path)` sends a GET."""
    for file in set(SOURCES.rglob("*.*")) - set(SOURCES.rglob("*.md")):
        name = file.relative_to(SOURCES).as_posix()
        assert get(f"/ui/{name}").body == file.read_bytes(), name
    nodes = get("/ui/api/roles/any/v1/cluster").json["nodes"]
    assert {node["role"] for node in nodes} == {"lock", "queue", "cache"}
    for node in nodes:
        assert get(f"/ui/api/nodes/{node['id']}/v1/cluster").json["node_id"] == node["id"]
