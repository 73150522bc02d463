"""Generates JSON schemas from Python types, in the form that client generators need.

No schema has the keyword `default`. Some generators send a field's default whenever the caller
omits the field, which resets a queue's other settings in a PATCH. Others make such a field
mandatory. A request field's description states the default instead.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec

from dss.server.api.http_server.reference.docstrings import describe_schemas

Schema = dict[str, Any]
_REF: Final = "#/components/schemas/{name}"
_NULL: Final = {"type": "null"}


def body_schemas(
    requests: Sequence[Any], responses: Sequence[Any]
) -> tuple[dict[Any, Schema], dict[str, Schema]]:
    """Return the schema of each body type, and the named schemas that those refer to."""
    types = list(dict.fromkeys([*requests, *responses]))
    schemas, components = msgspec.json.schema_components(types, ref_template=_REF)
    describe_schemas(types, components)
    in_requests = msgspec.json.schema_components(requests)[1]
    for name, component in components.items():
        for field in component.get("properties", {}).values():
            if len(field.get("enum", ())) == 1:  # A union's tag has no docstring.
                field.setdefault("description", f"Always `{field['enum'][0]}`.")
            default = field.pop("default", None)
            if name in in_requests and default not in (None, "", [], {}):
                note = f"Default: `{msgspec.json.encode(default).decode()}`."
                field["description"] = f"{field.get('description', '')} {note}".lstrip()
        _complete_types(component)
    return dict(zip(types, schemas, strict=True)), components


def parameter_schema(kind: Any) -> Schema:
    """Return the schema of a parameter or header. It is never null, because it is text."""
    schema = msgspec.json.schema(kind)
    if _NULL in schema.get("anyOf", ()):
        (schema,) = (variant for variant in schema["anyOf"] if variant != _NULL)
    _complete_types(schema)
    return schema


def _complete_types(schema: Schema) -> None:
    """Declare integers as 64-bit, which is not the default in Go or Java, and enums as strings."""
    for part in _parts(schema):
        if part.get("type") == "integer":
            part["format"] = "int64"
        if "enum" in part and all(isinstance(value, str) for value in part["enum"]):
            part["type"] = "string"


def _parts(schema: Any) -> Iterator[Schema]:
    """Yield a schema and all schemas that are nested in it."""
    if isinstance(schema, dict):
        yield schema
        nested = [*schema.get("anyOf", ()), *schema.get("prefixItems", ())]
        nested += [schema.get("items"), schema.get("additionalProperties")]
        for part in [*nested, *schema.get("properties", {}).values()]:
            yield from _parts(part)
