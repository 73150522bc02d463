"""Every validation rule of the CRD is violated by a case in crd_cases.py.

This test does not need Kubernetes.
"""

from collections.abc import Iterator
from typing import Any

from crd_cases import IMMUTABLE, INVALID

from tools.generate.crd.cluster import render_crd


def rules(schema: dict[str, Any]) -> Iterator[dict[str, str]]:
    yield from schema.get("x-kubernetes-validations", [])
    for each in schema.get("properties", {}).values():
        yield from rules(each)
    for key in ("items", "additionalProperties"):
        if isinstance(schema.get(key), dict):
            yield from rules(schema[key])


def test_every_rule__has_a_case_that_violates_it() -> None:
    (version,) = render_crd()["spec"]["versions"]
    root = version["schema"]["openAPIV3Schema"]
    messages = [message for _, message in INVALID + IMMUTABLE]
    untested = [
        rule["message"]
        for rule in [*rules(root["properties"]["spec"]), *root["x-kubernetes-validations"][1:]]
        if not any(message in rule["message"] for message in messages)
    ]
    assert untested == []
    assert len(INVALID) >= 40
