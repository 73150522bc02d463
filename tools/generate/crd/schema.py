"""Derive a CRD's structural OpenAPI schema from msgspec structs.

The schema includes types, ranges, descriptions and defaults at every level. If a field's regex
pattern comes with a custom error `message`, the pattern becomes a CEL rule, because the API server
would otherwise show users the raw regex.
"""

import inspect
from typing import Any

import msgspec
from msgspec.inspect import (
    AnyType,
    BoolType,
    DictType,
    IntType,
    ListType,
    LiteralType,
    Metadata,
    NoneType,
    StrType,
    StructType,
    Type,
    UnionType,
    type_info,
)

from dss.deploy.crd import without_nulls

Schema = dict[str, Any]
Rules = dict[str, list[Schema]]
"""CEL rules by field path below `spec`, such as `lock.storage`. The path "" is `spec` itself."""


def schema_of(
    default: msgspec.Struct, rules: Rules, overrides: dict[str, Schema], *, exclude: frozenset[str]
) -> Schema:
    """Return the OpenAPI schema of a struct type. The instance `default` supplies the defaults.

    Args:
        rules: the CEL rules to attach, by field path. An unknown path raises KeyError.
        overrides: ready-made schemas, by field path, for fields that are typed as plain dicts.
        exclude: top-level fields of the struct to omit from the schema.
    """
    builder = _SchemaBuilder(dict(rules), overrides, exclude)
    kind = type_info(type(default))
    assert isinstance(kind, StructType)
    schema = builder.struct(kind, default, "")
    if builder.rules:
        raise KeyError(f"no field for the rules of {', '.join(builder.rules)}")
    return schema


class _SchemaBuilder:
    def __init__(self, rules: Rules, overrides: dict[str, Schema], exclude: frozenset[str]) -> None:
        self.rules = rules
        self.overrides = overrides
        self.exclude = exclude

    def struct(self, kind: StructType, default: Any, path: str) -> Schema:
        properties: Schema = {}
        required = []
        for field in kind.fields:
            if not path and field.encode_name in self.exclude:
                continue
            below = f"{path}.{field.encode_name}" if path else field.encode_name
            value = msgspec.NODEFAULT if default is None else getattr(default, field.name)
            if default is None and not field.required:
                value = field.default
                if field.default_factory is not msgspec.NODEFAULT:
                    value = field.default_factory()
            if field.required:
                required.append(field.encode_name)
            properties[field.encode_name] = self.field(field.type, value, below)
        schema: Schema = {"type": "object", "description": inspect.getdoc(kind.cls) or ""}
        schema["description"] = schema["description"].split("\n\n")[0].replace("\n", " ")
        if required:
            schema["required"] = required
        schema["properties"] = properties
        return self.with_rules(schema, path)

    def field(self, kind: Type, value: Any, path: str) -> Schema:
        schema = self.typed(kind, value, path)
        if value is not msgspec.NODEFAULT and value is not None:
            plain = without_nulls(msgspec.to_builtins(value))
            if not path.count(".") and isinstance(plain, dict):
                for name in self.exclude:
                    plain.pop(name, None)
            schema["default"] = plain
        return schema

    def with_rules(self, schema: Schema, path: str) -> Schema:
        found = self.rules.pop(path, [])
        if found:
            schema.setdefault("x-kubernetes-validations", []).extend(found)
        return schema

    def typed(self, kind: Type, value: Any, path: str) -> Schema:
        """Return the OpenAPI schema of one msgspec type, without a `default` keyword."""
        if isinstance(kind, StructType):
            nested = value if isinstance(value, kind.cls) else None
            return self.struct(kind, nested, path)
        if isinstance(kind, Metadata):
            schema = self.typed(kind.type, value, path)
            extra = kind.extra or {}
            if "message" in extra and "pattern" in schema:
                pattern = schema.pop("pattern")
                rule = {"rule": f"self.matches(r'{pattern}')", "message": _expected(path, extra)}
                schema.setdefault("x-kubernetes-validations", []).insert(0, rule)
            return schema | (kind.extra_json_schema or {})
        schema = self.overrides.get(path) or _plain(kind)
        if isinstance(kind, ListType):
            schema["items"] = self.typed(kind.item_type, msgspec.NODEFAULT, f"{path}[]")
        elif isinstance(kind, DictType) and not isinstance(kind.value_type, AnyType):
            values = self.typed(kind.value_type, msgspec.NODEFAULT, f"{path}.*")
            schema["additionalProperties"] = values
        elif isinstance(kind, UnionType):
            schema = self.union(kind, path)
        return self.with_rules(schema, path)

    def union(self, kind: UnionType, path: str) -> Schema:
        kinds = [each for each in kind.types if not isinstance(each, NoneType)]
        if len(kinds) == 1:
            return self.typed(kinds[0], msgspec.NODEFAULT, path)
        schemas = [self.typed(each, msgspec.NODEFAULT, path) for each in kinds]
        assert [schema.pop("type") for schema in schemas] == ["integer", "string"]
        either: Schema = {
            "anyOf": [{"type": "integer"}, {"type": "string"}],
            "x-kubernetes-int-or-string": True,
        }
        return either | schemas[1]


def _expected(path: str, extra: dict[str, Any]) -> str:
    name = path.removesuffix(".*").replace("[]", "")
    return f"spec.{name}: expected {extra['message']}"


def _plain(kind: Type) -> Schema:
    """Return the OpenAPI schema of a msgspec type. For a list or dict, omit the element type."""
    if isinstance(kind, BoolType):
        return {"type": "boolean"}
    if isinstance(kind, IntType):
        return {"type": "integer", "format": "int64"} | _bounds(minimum=kind.ge, maximum=kind.le)
    if isinstance(kind, StrType):
        return {"type": "string"} | _bounds(
            minLength=kind.min_length, maxLength=kind.max_length, pattern=kind.pattern
        )
    if isinstance(kind, LiteralType):
        word = "integer" if isinstance(kind.values[0], int) else "string"
        return {"type": word, "enum": list(kind.values)}
    if isinstance(kind, ListType):
        bounds = _bounds(maxItems=kind.max_length)
        return {"type": "array", "x-kubernetes-list-type": "atomic"} | bounds
    if isinstance(kind, DictType):
        return {"type": "object"} | _bounds(maxProperties=kind.max_length)
    if isinstance(kind, UnionType):
        return {}
    raise TypeError(f"no schema for {kind}")


def _bounds(**overrides: Any) -> Schema:
    return {name: value for name, value in overrides.items() if value is not None}
