"""The API reference is complete, its examples are valid, and it suits client generators."""

import inspect
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest
from jsonschema import Draft202012Validator

from dss.server.api.cache import operations as cache
from dss.server.api.cache import schemas as cache_schemas
from dss.server.api.common.routes import Route
from dss.server.api.http_server import app, openapi
from dss.server.api.http_server.reference import catalog, docstrings
from dss.server.api.http_server.reference.model import RESPONSE_HEADERS
from dss.server.api.locks import schemas as lock_schemas
from dss.server.api.queues import browsing as queue_browsing
from dss.server.api.queues import schemas as queue_schemas

NODE_ROUTES = app._node_routes(lambda: None, dict)
BY_ROLE = catalog.routes_by_role(NODE_ROUTES)
ROUTES = {f"{route.method} {route.path}": route for routes in BY_ROLE.values() for route in routes}
JSON_REQUESTS = [name for name, route in ROUTES.items() if route.request not in (None, bytes)]


def embedded_document(page: bytes) -> Any:
    found = re.search(rb'<script id="document" type="application/json">(.*?)</script>', page)
    assert found
    return json.loads(found[1])


def operations(api: Any) -> Iterator[tuple[str, Any]]:
    for path, methods in api["paths"].items():
        for method, operation in methods.items():
            yield f"{method.upper()} {path}", operation


@pytest.fixture(scope="module")
def api() -> Any:
    return json.loads(openapi.document(NODE_ROUTES, tokens=True))


def test_records__give_each_route_a_readable_id_and_each_parameter_a_type() -> None:
    assert len({route.id for route in ROUTES.values()}) == len(ROUTES)
    for name, route in ROUTES.items():
        assert re.fullmatch("[a-z]+(_[a-z]+)+", route.id), name
        assert openapi.query_types(route).keys() >= route.query.keys(), f"{name} needs query types"
        assert set(route.response_headers) <= RESPONSE_HEADERS.keys(), name
        assert route.media_types or route.response is not bytes, f"{name} needs media types"


def test_parameters__have_the_types_and_limits_that_the_handlers_accept(api: Any) -> None:
    def schemas(method: str, path: str) -> dict[str, Any]:
        return {each["name"]: each["schema"] for each in api["paths"][path][method]["parameters"]}

    peek, put = schemas("get", "/v1/queues/{name}/messages"), schemas("put", "/v1/cache/{key}")
    assert peek["limit"] == {"type": "integer", "format": "int64", "minimum": 1, "maximum": 1_000}
    assert peek["newest"] == {"type": "boolean"}
    assert (peek["state"]["type"], "delayed" in peek["state"]["enum"]) == ("string", True)
    assert (put["ttl_ms"]["type"], put["tag"]["type"]) == ("integer", "array")


def test_cached_value__is_a_binary_body_with_its_version_and_ttl_in_headers(api: Any) -> None:
    route = api["paths"]["/v1/cache/{key}"]
    read = route["get"]["responses"]["200"]
    for body in (read, route["put"]["requestBody"]):
        assert body["content"]["application/octet-stream"]["schema"]["format"] == "binary"
    assert read["headers"].keys() == {"ETag", "DSS-TTL-MS"}
    assert "content" not in route["get"]["responses"]["304"]


def test_schemas__have_plain_names(api: Any) -> None:
    """If two structs have the same name, msgspec puts their modules into both schema names."""
    assert [name for name in api["components"]["schemas"] if not name.isalnum()] == []


def test_defaults__are_only_described_so_that_generated_clients_do_not_send_them(api: Any) -> None:
    assert '"default":' not in json.dumps(api)
    settings = api["components"]["schemas"]["QueueSettings"]
    assert not settings["required"]
    assert settings["properties"]["max_deliveries"]["description"].endswith("Default: `20`.")


def test_reference__describes_exactly_the_routes_and_statuses_that_exist() -> None:
    assert openapi.OPERATIONS.keys() == ROUTES.keys()
    for name, route in ROUTES.items():
        doc = openapi.OPERATIONS[name]
        assert doc.description, name
        assert doc.replies.keys() == {route.status, *route.also}, name
        assert doc.errors.keys() <= set(route.errors), name
        assert (doc.request is None) == (route.request is None), name


def test_operations__every_parameter_and_response_has_a_description(api: Any) -> None:
    for name, operation in operations(api):
        for part in (operation, *operation.get("parameters", ()), *operation["responses"].values()):
            assert len(part["description"].split()) > 1, (name, part)


def test_schemas__every_schema_and_field_has_a_description_without_python_terms(api: Any) -> None:
    for name, schema in api["components"]["schemas"].items():
        for field, part in {"": schema, **schema["properties"]}.items():
            text = part.get("description")
            assert text, f"{name}.{field} needs a docstring"
            assert not re.search(r"\bNone\b|\.py\b|\b[A-Z]{2,}_[A-Z]{2,}|`[A-Z][a-z]+[A-Z]", text)


def test_examples__every_json_body_has_one_that_matches_its_schema(api: Any) -> None:
    # Response schemas allow unknown fields, which would hide a misspelled field in an example.
    closed = {
        name: schema | {"additionalProperties": False}
        for name, schema in api["components"]["schemas"].items()
    }
    bodies = [("Problem", api["components"]["responses"]["Problem"])]
    for name, operation in operations(api):
        parts = (operation.get("requestBody", {}), *operation["responses"].values())
        bodies += [(name, part) for part in parts]
    for name, body in bodies:
        for media_type, media in body.get("content", {}).items():
            if media_type.endswith("json"):
                validator = Draft202012Validator(
                    media["schema"] | {"components": {"schemas": closed}}
                )
                assert not list(validator.iter_errors(media["example"])), name


@pytest.mark.parametrize("name", JSON_REQUESTS)
def test_example_request__passes_the_decoder_and_the_checks_across_fields(name: str) -> None:
    route: Route = ROUTES[name]
    example = openapi.OPERATIONS[name].request
    body = msgspec.json.decode(json.dumps(example), type=route.request)
    for command, schema in lock_schemas.REQUESTS.items():
        if schema is route.request:
            from_path = {"name": "invoice-7"} if "{name}" in route.path else {}
            command(**msgspec.structs.asdict(body), **from_path)
    if isinstance(body, queue_schemas.SendRequest):
        queue_schemas.parse_messages(body, unix_ms=lambda: 0)
    elif isinstance(body, queue_schemas.SettleRequest):
        queue_schemas.parse_receipts(body)
    elif isinstance(body, queue_browsing.DropDeadRequest):
        queue_browsing._selection(body)
    elif isinstance(body, cache_schemas.SetMany):
        for item in body.items:
            cache_schemas.check_put(cache._decode_item(item))


def test_docs__covers_all_roles_and_says_which_serve_each_route(api: Any) -> None:
    assert embedded_document(openapi.docs_page(NODE_ROUTES, tokens=True)) == api
    roles = {name: operation["x-roles"] for name, operation in operations(api)}
    assert roles.keys() == ROUTES.keys()
    assert roles["POST /v1/locks/{name}/acquire"] == roles["GET /v1/raft/members"] == ["lock"]
    assert roles["POST /v1/queues/{name}/receive"] == ["queue"]
    assert roles["PUT /v1/cache/{key}"] == ["cache"]
    assert roles["GET /v1/raft/groups/{group_id}/state"] == ["lock", "queue"]
    assert roles["GET /healthz"] == ["lock", "queue", "cache"]


def test_docs__markup_in_a_description_stays_text(monkeypatch: pytest.MonkeyPatch) -> None:
    markup = "</script><!-- <b>bold</b>"
    monkeypatch.setattr(openapi, "INTRODUCTION", markup)
    page = openapi.docs_page(NODE_ROUTES)
    assert embedded_document(page)["info"]["description"] == markup
    assert not re.search(rb"<b>|innerHTML|outerHTML|insertAdjacentHTML|document\.write", page)


def test_document__without_source_files_lacks_only_descriptions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def no_source(module: object) -> str:
        raise OSError("could not get source code")

    monkeypatch.setattr(inspect, "getsource", no_source)
    monkeypatch.setattr(docstrings, "_module_docstrings", docstrings._module_docstrings.__wrapped__)
    api = json.loads(openapi.document(NODE_ROUTES))
    assert api["components"]["schemas"]["Count"]["properties"]["count"].keys() == {"type", "format"}


def test_imports__a_node_loads_the_reference_and_other_roles_only_on_demand() -> None:
    script = """
import sys, dss.server.node.process
lazy = ("dss.server.api.http_server.openapi", "dss.server.api.http_server.reference")
assert not [name for name in sys.modules if name.startswith(lazy)]
roles = ("locks", "queues", "cache")
routes = {f"dss.server.api.{role}.{name}" for role in roles for name in ("routes", "operations")}
assert not routes & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)
