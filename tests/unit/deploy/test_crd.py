"""The CRD's schema, and parsing a resource into the model, without an API server."""

import re
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from dss.base.errors import ConfigProblem
from dss.deploy.crd import cluster_of_resource, default_spec
from dss.deploy.model import KUBE_DEFAULTS, DSSCluster, validate
from dss.deploy.spec import LockSpec
from dss.server.config.memory_url import RedisLocation, parse_memory_url
from tools.generate.crd.cluster import render_crd
from tools.generate.crd.schema import schema_of
from tools.generate.crd.status import CONDITIONS

Schema = dict[str, Any]
(VERSION,) = render_crd()["spec"]["versions"]
ROOT: Schema = VERSION["schema"]["openAPIV3Schema"]
SPEC: Schema = ROOT["properties"]["spec"]


def below(schema: Schema, path: str = "spec") -> Iterator[tuple[str, Schema]]:
    yield path, schema
    for name, each in schema.get("properties", {}).items():
        yield from below(each, f"{path}.{name}")
    for key in ("items", "additionalProperties"):
        if isinstance(schema.get(key), dict):
            yield from below(schema[key], f"{path}[]")


def resource(**spec: Any) -> dict[str, Any]:
    return {"metadata": {"name": "demo"}, "spec": spec}


def test_empty_resource__is_the_default_cluster_under_its_own_name() -> None:
    expected = msgspec.structs.replace(KUBE_DEFAULTS, name="demo")
    assert cluster_of_resource({"metadata": {"name": "demo"}}) == expected
    assert cluster_of_resource(resource()) == expected
    assert validate(KUBE_DEFAULTS) == []


def test_defaults__at_every_level_the_whole_literal() -> None:
    assert SPEC["default"] | {"image": KUBE_DEFAULTS.image} == default_spec()
    assert "image" not in SPEC["default"]
    for path, schema in below(SPEC):
        if "[]" in path or path.startswith("spec.pod.affinity."):
            continue
        unset = ("image", "redis.replicas", "policies.", "tls.enabled", "ingress.plaintext")
        unset += ("restoreFrom.requireComplete",)
        assert ("default" in schema) != path.removeprefix("spec.").startswith(unset), path
        if path == "spec.pod.affinity":
            continue
        for name, each in schema.get("properties", {}).items():
            if "default" in each:
                assert schema["default"][name] == each["default"], f"{path}.{name}"


def test_every_field__has_a_description_or_is_a_standard_pod_field() -> None:
    for path, schema in below(SPEC):
        if "[]" not in path and not path.startswith("spec.pod."):
            assert schema.get("description", "").endswith("."), path


def test_bounds__every_string_list_and_map_has_one() -> None:
    for path, schema in below(SPEC):
        if schema.get("type") == "string" and "enum" not in schema:
            assert "maxLength" in schema, path
        if schema.get("type") == "array":
            assert "maxItems" in schema, path
        if "additionalProperties" in schema:
            assert "maxProperties" in schema, path


def test_rules__each_has_a_message_that_names_the_field() -> None:
    seen = 0
    for path, schema in [*below(SPEC), ("", ROOT | {"properties": {}})]:
        for rule in schema.get("x-kubernetes-validations", []):
            seen += 1
            field = path or rule.get("fieldPath", "metadata.name").removeprefix(".")
            assert rule["message"].startswith(field.replace("[]", "")), rule
            assert rule["message"].isprintable()
    assert seen > 40


def test_rule_for_an_unknown_field__raises() -> None:
    with pytest.raises(KeyError, match=r"lock\.nothing"):
        schema_of(KUBE_DEFAULTS, {"lock.nothing": []}, {}, exclude=frozenset())


def test_columns__as_promised() -> None:
    columns = [each["name"] for each in VERSION["additionalPrinterColumns"]]
    shown = [
        each["name"] for each in VERSION["additionalPrinterColumns"] if not each.get("priority")
    ]
    assert shown == ["Ready", "Leader", "Term", "Locks", "Queues", "Caches", "Age"]
    assert "Reason" in columns
    assert VERSION["subresources"].keys() == {"status", "scale"}


def test_status_conditions__a_map_by_type_for_server_side_apply() -> None:
    conditions = ROOT["properties"]["status"]["properties"]["conditions"]
    assert conditions["x-kubernetes-list-map-keys"] == ["type"]
    assert all(name in conditions["items"]["properties"]["type"]["description"]
               for name in CONDITIONS)  # fmt: skip


def test_resource__fields_and_parts_of_them_override_the_defaults() -> None:
    cluster = cluster_of_resource(
        resource(
            lock={"electionTimeoutMs": {"min": 1_200}},
            pod={"affinity": {"podAffinity": {}}, "tolerations": [{"tolerationSeconds": 5}]},
            cache={"capacityMiB": 512},
        )
    )
    assert cluster.lock.election_timeout_ms.min == 1_200
    assert cluster.lock.election_timeout_ms.max == 2_000
    assert cluster.lock.heartbeat_ms == 100
    assert cluster.pod.affinity == {"podAffinity": {}}
    assert cluster.pod.tolerations[0].toleration_seconds == 5
    assert cluster.cache.capacity_mib == 512


def test_empty_fields_of_a_newer_crd__ignored_and_user_keys_kept() -> None:
    newer = {"hosts": [], "text": "", "limit": None, "part": {"deep": {"list": []}}}
    cluster = cluster_of_resource(
        resource(**newer, auth={"enabled": False} | newer, pod={"labels": {"team": ""}} | newer)
    )
    plain = cluster_of_resource(resource(auth={"enabled": False}, pod={"labels": {"team": ""}}))
    assert cluster == plain
    assert cluster.pod.labels == {"team": ""}


REFUSED = [
    ({"name": "x"}, "unknown field `name`"),
    ({"colour": 1}, "unknown field `colour`"),
    ({"colour": {"deep": False}}, "unknown field `colour`"),
    ({"lock": {"nodes": 3}}, "unknown field `nodes` - at `spec.lock`"),
    ({"lock": {"replicas": "3"}}, "Expected `int`, got `str` - at `spec.lock.replicas`"),
    ({"lock": {"replicas": 4}}, "lock.replicas: expected an odd number from 1 to 9, found 4"),
    ({"lock": {"replicas": 11}}, "`spec.lock.replicas`"),
    ({"queue": {"replicas": 1}}, "queue.replicationFactor: expected 1, 3 or 5"),
    ({"queue": {"replicationFactor": 2}}, "`spec.queue.replicationFactor`"),
    ({"cache": {"write": "back"}}, "`spec.cache.write`"),
    ({"redis": {"externalUrl": "redis://r"}}, "redis: expected one of"),
    ({"redis": {"enabled": False}}, "redis: expected one of"),
    ({"redis": {"enabled": False, "externalUrl": "redis://:pw@r"}}, "expected no password"),
    ({"redis": {"caSecretName": "ca"}}, "redis.caSecretName: expected an external Redis"),
    ({"redis": {"enabled": False, "externalUrl": "redis://r", "caSecretName": "ca"}}, "rediss://"),
    ({"monitoring": {"prometheus": {"enabled": False}}}, "monitoring.grafana.enabled"),
    ({"ingress": {"enabled": True}}, "ingress.host"),
    ({"tls": {"secretNames": {"lock": "a"}}}, "tls.secretNames: expected a Secret for each"),
    ({"remediation": {"windowSeconds": 19}}, "remediation.windowSeconds: expected at least ten"),
    ({"lock": {"electionTimeoutMs": {"max": 4_000}}}, "found 30"),
    ({"reclaim": "Keep"}, "`spec.reclaim`"),
]


@pytest.mark.parametrize(("spec", "message"), REFUSED)
def test_impossible_resource__refused_with_the_field(spec: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigProblem) as caught:
        cluster_of_resource(resource(**spec))
    assert message in str(caught.value)


@pytest.mark.parametrize(
    ("url", "taken"),
    [
        ("redis://r", True), ("rediss://r.example:6380/1", True),
        ("redis+sentinel://a:26379,b/main", True), ("rediss+sentinel://a/main/3", True),
        ("redis+sentinel://a", False), ("redis://:pw@r", False), ("rediss://r/x", False),
        ("rediss+sentinel://:pw@a/main", False), ("http://r", False), ("sqlite:///a", False),
    ],
)  # fmt: skip
def test_external_redis__what_nodes_can_use_and_nothing_with_a_password(
    url: str, taken: bool
) -> None:
    (version,) = render_crd()["spec"]["versions"]
    field = version["schema"]["openAPIV3Schema"]["properties"]["spec"]
    for name in ("redis", "externalUrl"):
        field = field["properties"][name]
    (rule,) = field["x-kubernetes-validations"]
    pattern = re.search(r"matches\('(.+)'\)", rule["rule"])
    assert pattern is not None
    assert bool(re.search(pattern[1], url)) == taken
    if taken:
        assert isinstance(parse_memory_url(url)[0], RedisLocation)


def test_local_defaults__are_not_those_of_kubernetes() -> None:
    assert DSSCluster().lock == LockSpec()
    assert DSSCluster().lock.heartbeat_ms == 50
    assert KUBE_DEFAULTS.lock.heartbeat_ms == 100
    assert KUBE_DEFAULTS.cache.capacity_mib == 256
