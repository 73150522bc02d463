"""The Helm chart charts/dss-operator renders the same objects as `kubectl apply -k manifests`."""

import itertools
import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from dss.base.errors import ConfigProblem
from dss.deploy.kube import rbac
from dss.deploy.monitoring.alerts import shared_alerts
from dss.deploy.monitoring.render_grafana import render_dashboards
from dss.deploy.monitoring.render_prometheus import rule_groups
from dss_operator.settings import load_settings
from helpers.processes.helm import HelmFailed, helm, helm_command, notes, templates
from tools.generate.chart_values import SETTINGS, render_table
from tools.generate.render_chart import CHART, values_of_chart

pytestmark = [
    pytest.mark.helm,
    pytest.mark.skipif(helm_command() is None, reason="NO HELM, so the chart is not tried"),
]

ROOT = Path(__file__).parents[3]
Object = dict[str, Any]
EVERYTHING = {
    "image": {"repository": "registry.example.com:5000/team/dss-operator", "tag": "1.2.3"},
    "imagePullSecrets": [{"name": "login"}],
    "settings": {"LOG_LEVEL": "DEBUG", "TICK_S": 3_600, "SAMPLE_S": 0.5, "LOG_FORMAT": None},
    "nodeSelector": {"disk": "ssd"},
    "tolerations": [{"key": "infra", "operator": "Exists"}],
    "affinity": {"nodeAffinity": {}},
    "priorityClassName": "high",
    "podLabels": {"team": "a", "number": "1"},
    "podAnnotations": {"note": "a: b"},
    "resources": {"limits": {"memory": "1Gi"}},
}


def rendered(values: Object | None = None, namespace: str = "dss-system") -> list[Object]:
    """Run `helm template`. Skip the chart's test, and the large CRD unless using the defaults."""
    values = {"crds": {"install": False}} | values if values else {}
    files = templates(values, namespace)
    texts = [text for name, text in files.items() if name != "test.yaml"]
    return [each for text in texts for each in yaml.safe_load_all(text) if each]


def by_name(objects: list[Object]) -> dict[tuple[str, str, str], Object]:
    found = {
        (each["kind"], each["metadata"].get("namespace", ""), each["metadata"]["name"]): each
        for each in objects
    }
    assert len(found) == len(objects)
    return found


def manifests(*names: str) -> list[Object]:
    texts = [(ROOT / "manifests" / name).read_text() for name in names]
    return [each for text in texts for each in yaml.safe_load_all(text)]


def pod(objects: list[Object]) -> Object:
    (deployment,) = [each for each in objects if each["kind"] == "Deployment"]
    template: Object = deployment["spec"]["template"]
    return template


def env(objects: list[Object]) -> dict[str, Any]:
    entries = pod(objects)["spec"]["containers"][0]["env"]
    found = {each["name"]: each.get("value", each.get("valueFrom")) for each in entries}
    assert len(found) == len(entries)
    return found


def test_lint__reports_only_the_missing_icon() -> None:
    output = helm("lint", "--strict", str(ROOT / CHART)).splitlines()
    assert [line for line in output if line.startswith("[")] == [
        "[INFO] Chart.yaml: icon is recommended"
    ]


def test_defaults__are_the_manifests() -> None:
    chart = by_name(rendered())
    for name in (f"dss{kind}s.dss.io" for kind in ("cluster", "backup", "queue", "user")):
        annotations = chart["CustomResourceDefinition", "", name]["metadata"]["annotations"]
        assert annotations.pop("helm.sh/resource-policy") == "keep", "an uninstall deletes none"
    crds = ("crd.yaml", "backup-crd.yaml", "queue-crd.yaml", "user-crd.yaml")
    expected = manifests(*crds, "aggregated-roles.yaml", "rbac.yaml", "operator.yaml")
    for each in expected:
        if each["kind"] == "CustomResourceDefinition":
            each["metadata"].setdefault("annotations", {}).pop("helm.sh/resource-policy", None)
    assert chart == by_name(expected)


def test_node_image__is_the_default_of_new_clusters() -> None:
    text = str(rendered({"nodeImage": "registry.example/dss-node:1", "crds": {"install": True}}))
    assert "{'name': 'NODE_IMAGE', 'value': 'registry.example/dss-node:1'}" in text
    assert text.count("dss-node:") == 1


def test_its_own_namespace_alone__is_the_namespaced_manifest() -> None:
    chart = rendered({"watchNamespaces": ["dss-system"]})
    assert by_name(chart) == by_name(manifests("namespaced/operator.yaml"))


def test_chosen_namespaces__a_role_in_each_and_nothing_cluster_scoped() -> None:
    objects = rendered({"watchNamespaces": ["team-a", "team-b"]}, "tools")
    assert env(objects)["WATCH_NAMESPACE"] == "team-a,team-b"
    assert not [each for each in objects if each["kind"].startswith("ClusterRole")]
    found = by_name(objects)
    roles = {namespace: obj["rules"] for (kind, namespace, _), obj in found.items()
             if kind == "Role"}  # fmt: skip
    watched, own = rbac.rules("watched"), rbac.rules("own")
    assert roles == {"team-a": watched, "team-b": watched, "tools": own}
    account = {"kind": "ServiceAccount", "name": "dss-operator", "namespace": "tools"}
    for namespace in roles:
        assert found["RoleBinding", namespace, "dss-operator"]["subjects"] == [account]


def test_every_pod_value__reaches_the_operator_pod_and_the_test_pod() -> None:
    template = pod(rendered(EVERYTHING))
    spec, (container,) = template["spec"], template["spec"]["containers"]
    assert container["image"] == "registry.example.com:5000/team/dss-operator:1.2.3"
    assert container["resources"]["limits"] == {"memory": "1Gi"}
    assert template["metadata"]["labels"]["team"] == "a"
    assert template["metadata"]["labels"]["number"] == "1"
    assert template["metadata"]["labels"]["app.kubernetes.io/name"] == "dss-operator"
    assert template["metadata"]["annotations"] == EVERYTHING["podAnnotations"]
    placement = ("imagePullSecrets", "nodeSelector", "tolerations", "affinity", "priorityClassName")
    test = yaml.safe_load(templates(EVERYTHING, "dss-system")["test.yaml"])
    assert test["metadata"]["annotations"]["helm.sh/hook"] == "test"
    assert test["spec"]["containers"][0]["image"] == container["image"]
    for name in placement:
        assert spec[name] == test["spec"][name] == EVERYTHING[name]


def test_settings__arrive_as_the_operator_reads_them() -> None:
    found = env(rendered(EVERYTHING))
    assert "LOG_FORMAT" not in found, "null takes the default away"
    settings = load_settings({name: value for name, value in found.items() if name in SETTINGS})
    assert (settings.resync_s, settings.sample_s, settings.log_level) == (3_600, 0.5, "DEBUG")


@pytest.mark.parametrize("name", SETTINGS)
def test_setting__the_schema_and_the_operator_accept_and_refuse_the_same(name: str) -> None:
    schema = SETTINGS[name]
    good = schema.get("enum") or [schema["minimum"], schema["maximum"]]
    bad = [max(good) + 1, min(good) - 1] if isinstance(good[0], int | float) else ["loud"]
    for value in good:
        load_settings({name: str(env(rendered({"settings": {name: value}}))[name])})
    for value in bad:
        with pytest.raises(HelmFailed, match=f"/settings/{name}"):
            rendered({"settings": {name: value}})
        with pytest.raises(ConfigProblem, match=name):
            load_settings({name: str(value)})


BAD = [
    ({"replicaCount": 3}, "additional properties 'replicaCount' not allowed"),
    ({"image": {"tags": "1"}}, "at '/image': additional properties 'tags' not allowed"),
    ({"image": {"tag": 2}}, "at '/image/tag': got number, want string"),
    (
        {"image": {"repository": "dss-operator:0.1.0"}},
        "at '/image/repository': 'dss-operator:0.1.0'",
    ),
    ({"imagePullSecrets": ["login"]}, "at '/imagePullSecrets/0': got string, want object"),
    ({"watchNamespaces": "team"}, "at '/watchNamespaces': got string, want array"),
    ({"watchNamespaces": ["team_a"]}, "at '/watchNamespaces/0': 'team_a'"),
    ({"settings": {"LOG_LEVEL": "debug"}}, "must be one of 'DEBUG', 'INFO'"),
    ({"settings": {"WATCH_NAMESPACE": "a"}}, "properties 'WATCH_NAMESPACE' not allowed"),
    ({"podLabels": {"app.kubernetes.io/name": "x"}}, "'app.kubernetes.io/name'"),
]


@pytest.mark.parametrize(("values", "expected"), BAD, ids=lambda each: json.dumps(each)[:40])
def test_bad_value__is_named(values: Object, expected: str) -> None:
    with pytest.raises(HelmFailed, match=re.escape(expected)):
        rendered(values)


def test_monitoring__monitors_of_the_watched_namespaces_rules_and_dashboard() -> None:
    names = ("serviceMonitor", "prometheusRule", "dashboard")
    before = by_name(rendered({"monitoring": {}}))
    for chosen in itertools.chain([names], ([name] for name in names)):
        monitoring = dict.fromkeys(chosen, True) | {"labels": {"release": "prometheus"}}
        found = by_name(rendered({"monitoring": monitoring}))
        more = [each for key, each in found.items() if key not in before]
        assert len(more) == len(chosen) + ("serviceMonitor" in chosen)
        assert all(each["metadata"]["labels"]["release"] == "prometheus" for each in more)
        if "serviceMonitor" in chosen:
            nodes = found["ServiceMonitor", "dss-system", "dss-nodes"]
            assert nodes["spec"]["namespaceSelector"] == {"any": True}
        if "prometheusRule" in chosen:
            rule = found["PrometheusRule", "dss-system", "dss"]
            assert rule["spec"] == rule_groups(shared_alerts())
        if "dashboard" in chosen:
            board = found["ConfigMap", "dss-system", "dss-dashboard"]
            assert board["metadata"]["labels"]["grafana_dashboard"] == "1"
            assert board["data"] == render_dashboards(shared=True)
    chosen_ones = {"watchNamespaces": ["a", "b"], "monitoring": {"serviceMonitor": True}}
    nodes = by_name(rendered(chosen_ones))["ServiceMonitor", "dss-system", "dss-nodes"]
    assert nodes["spec"]["namespaceSelector"] == {"matchNames": ["a", "b"]}


def test_notes__the_next_commands_fit_the_values() -> None:
    text = notes({}, "dss-system")
    assert "the DSSClusters in all namespaces." in text
    assert "kubectl -n dss-system rollout status deployment/dss-operator" in text
    values = EVERYTHING | {"watchNamespaces": ["team-a", "team-b"], "nodeImage": "other/node:7"}
    text = notes(values, "tools")
    assert "the DSSClusters in team-a, team-b." in text
    assert "kubectl -n tools rollout status" in text
    (command,) = re.findall(r"echo '(.*)' \| kubectl -n team-a apply -f -", text)
    cluster = json.loads(command)
    assert cluster["spec"] == {"image": "other/node:7"}


def test_used_as_a_subchart__accepts_the_values_that_helm_adds() -> None:
    assert rendered({"global": {"registry": "x"}, "enabled": True})


def test_readme__has_every_value() -> None:
    table = render_table(values_of_chart())
    assert table in (ROOT / CHART / "README.md").read_text(), f"put this there:\n{table}"
