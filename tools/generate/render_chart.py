"""Render the Helm chart in charts/dss-operator.

The templates are the objects in manifests/ with Helm values substituted, so the chart and the
manifests cannot drift apart.
"""

import functools
from typing import Any, Final

import yaml

from dss import __version__
from dss.deploy.kube import rbac
from dss.deploy.kube.monitoring import (
    OPERATOR_METRICS,
    OPERATOR_METRICS_PORT,
    all_clusters_endpoint,
    operator_endpoint,
)
from dss.deploy.kube.names import Object
from dss.deploy.kube.policies import OPERATOR_LABELS
from dss.deploy.monitoring.alerts import shared_alerts
from dss.deploy.monitoring.render_grafana import render_dashboards
from dss.deploy.monitoring.render_prometheus import HEADER, rule_groups
from tools.generate.chart_text import dump, template, when
from tools.generate.chart_values import (
    SETTINGS,
    Value,
    chart_values,
    render_schema,
    render_values,
)
from tools.generate.crd.backup import render_backup_crd
from tools.generate.crd.cluster import render_crd
from tools.generate.crd.resources import render_queue_crd, render_user_crd
from tools.generate.render_manifests import manifest_files

CHART: Final = "charts/dss-operator"
_NOTE: Final = f"{{{{- /* {HEADER[2:-1]} */ -}}}}\n"
_RELEASE: Final = "{{ $.Release.Namespace }}"
_IMAGE: Final = "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
_CHART: Final = {
    "apiVersion": "v2",
    "name": "dss-operator",
    "description": "The operator of DSS: locks, durable queues and a coherent cache in one cluster",
    "type": "application",
    "version": __version__,
    "appVersion": __version__,
    "kubeVersion": ">=1.31.0-0",
    "keywords": ["locks", "queue", "cache", "raft"],
}


def chart_files() -> dict[str, str]:
    """Return the chart's files by repository path. NOTES.txt and README.md are not generated."""
    values = values_of_chart()
    templates = {
        "crd.yaml": _crd(),
        "rbac.yaml": _rbac(),
        # Like the CRDs, these roles are cluster-scoped, so only one release can own them.
        "aggregated-roles.yaml": when(
            "and .Values.crds.install .Values.crds.aggregatedRoles",
            template(*_manifest("aggregated-roles.yaml")),
        ),
        "operator.yaml": _operator(),
        "test.yaml": _test(),
        "monitoring.yaml": _monitoring(),
    }
    files = {
        "Chart.yaml": HEADER + dump(_CHART),
        "values.yaml": render_values(values),
        "values.schema.json": render_schema(values),
        **{_dashboard_file(name): text for name, text in render_dashboards(shared=True).items()},
        "files/rules.yaml": HEADER + dump(rule_groups(shared_alerts())),
    } | {f"templates/{name}": _NOTE + text for name, text in templates.items()}
    return {f"{CHART}/{name}": text for name, text in files.items()}


def values_of_chart() -> tuple[Value, ...]:
    """Return the chart's values, with defaults taken from the manifests."""
    pod = _manifest("operator.yaml")[0]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    plain = {each["name"]: each.get("value") for each in container["env"]}
    return chart_values(container, pod, {name: plain[name] for name in SETTINGS if name in plain})


_manifest_files: Final = functools.cache(manifest_files)


def _manifest(name: str) -> list[Object]:
    """Load the objects of one manifest file and move them into the release's namespace."""
    found = list(yaml.safe_load_all(_manifest_files()[f"manifests/{name}"]))
    for each in found:
        for place in (each["metadata"], *each.get("subjects", ())):
            if "namespace" in place:
                place["namespace"] = _RELEASE
    return found


def _crd() -> str:
    crds = (render_crd(), render_backup_crd(), render_queue_crd(), render_user_crd())
    for crd in crds:
        crd["metadata"].setdefault("annotations", {})["helm.sh/resource-policy"] = "keep"
    return when(".Values.crds.install", template(*crds))


_SETTINGS: Final = """\
{{- range $name, $value := .Values.settings }}
- name: {{ $name }}
  value: {{ $value | quote }}
{{- end }}
"""
_WATCH: Final = """\
- name: WATCH_NAMESPACE
  {{- if eq (join "," .Values.watchNamespaces) .Release.Namespace }}
  valueFrom:
    fieldRef:
      fieldPath: metadata.namespace
  {{- else }}
  value: '{{ join "," .Values.watchNamespaces }}'
  {{- end }}
"""
"""The Helm template for the operator's WATCH_NAMESPACE environment variable.

If the operator watches only its own namespace, the template uses `valueFrom`, as the manifests in
manifests/namespaced do. This lets Helm adopt an installation made from those manifests. If the
template used `value`, Helm would merge it with the installed `valueFrom`, and the API server
rejects a variable that has both.
"""


def _operator() -> str:
    """Return the template of the operator's Deployment and Service."""
    deployment, service = _manifest("operator.yaml")
    pod = deployment["spec"]["template"]
    pod["metadata"]["labels"]["$more"] = "$.Values.podLabels"
    pod["metadata"]["annotations"] = "$.Values.podAnnotations"
    pod["spec"] |= _pod_values()
    (container,) = pod["spec"]["containers"]
    own = [each for each in container["env"] if each["name"] not in (*SETTINGS, "WATCH_NAMESPACE")]
    next(each for each in own if each["name"] == "NODE_IMAGE")["value"] = "{{ .Values.nodeImage }}"
    container |= _image() | {
        "env": ["$watch", *own, "$settings"],
        "resources": "$.Values.resources",
    }
    return template(deployment, service, watch=_WATCH, settings=_SETTINGS)


def _image() -> Object:
    return {"image": _IMAGE, "imagePullPolicy": "{{ .Values.image.pullPolicy }}"}


def _pod_values() -> Object:
    names = ("imagePullSecrets", "nodeSelector", "tolerations", "affinity", "priorityClassName")
    values = {name: f"$.Values.{name}" for name in names}
    return values | {"securityContext": "$.Values.podSecurityContext"}


_TEST_PROGRAM: Final = f"""\
import sys, time, urllib.request
url = "http://{OPERATOR_METRICS}:{OPERATOR_METRICS_PORT}/metrics"
for _ in range(60):
    try:
        text = urllib.request.urlopen(url, timeout=5).read()
        if b"\\ndss_operator_lease_held 1.0" in text:
            sys.exit(print("the operator is active"))
        found = "the operator responds, but another instance holds the Lease"
    except OSError as error:
        found = f"the operator does not respond: {{error}}"
    time.sleep(1)
sys.exit(found)
"""


def _test() -> str:
    """Return the template of the `helm test` pod, which checks that the operator is active."""
    pod = _manifest("operator.yaml")[0]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    kept = {name: container[name] for name in ("name", "resources", "securityContext")}
    spec = {name: pod[name] for name in ("enableServiceLinks", "securityContext")} | {
        "automountServiceAccountToken": False,
        "restartPolicy": "Never",
        "containers": [kept | _image() | {"command": ["python", "-c", _TEST_PROGRAM]}],
    }
    metadata = {
        "name": "dss-operator-test",
        "namespace": _RELEASE,
        "annotations": {
            "helm.sh/hook": "test",
            "helm.sh/hook-delete-policy": "before-hook-creation,hook-succeeded",
        },
    }
    body = {"metadata": metadata, "spec": spec | _pod_values()}
    return template({"apiVersion": "v1", "kind": "Pod", **body})


def _rbac() -> str:
    """Return the RBAC template: a ClusterRole, or one Role per watched namespace.

    The operator's own namespace also gets a Role for the leader election Lease. If that namespace
    is watched too, one Role has both sets of rules, as in manifests/namespaced.
    """
    account, cluster_role, cluster_binding, role, binding = _manifest("rbac.yaml")
    watched = '{{- include "dss-operator.rules" . }}\n'
    cluster_role["rules"] = role["rules"] = "$rules"
    for each in (role, binding):
        each["metadata"]["namespace"] = "{{ $namespace }}"
    rules = when("has $namespace $.Values.watchNamespaces", watched)
    rules += when("eq $namespace $.Release.Namespace", dump(rbac.rules("own")))
    everywhere = template(
        cluster_role, cluster_binding, rules=f"rules:\n{watched}{dump(rbac.rules('everywhere'))}"
    )
    return (
        '{{- define "dss-operator.rules" }}\n'
        + dump(rbac.rules("watched"))
        + "{{- end }}\n"
        + template(account)
        + when("not .Values.watchNamespaces", f"---\n{everywhere}")
        + "{{- range $namespace := append .Values.watchNamespaces .Release.Namespace | uniq }}\n"
        + "---\n"
        + template(role, binding, rules=f"rules:\n{rules}")
        + "{{- end }}\n"
    )


_NAMESPACES: Final = """\
namespaceSelector:
  {{- if .Values.watchNamespaces }}
  matchNames:
    {{- toYaml .Values.watchNamespaces | nindent 4 }}
  {{- else }}
  any: true
  {{- end }}
"""


_AUTHORIZATION: Final = """\
authorization:
  credentials:
    name: {{ .Values.monitoring.tokenSecret | quote }}
    key: token
"""


def _monitoring() -> str:
    """Return the template of the ServiceMonitors, PrometheusRule and Grafana dashboards."""
    nodes = {
        "selector": {"matchLabels": {"app.kubernetes.io/name": "dss"}},
        "namespaceSelector": "$namespaces",
        "endpoints": [all_clusters_endpoint() | {"authorization": "$token"}],
    }
    operator = {"selector": {"matchLabels": OPERATOR_LABELS}, "endpoints": [operator_endpoint()]}
    monitors = template(
        _monitoring_object("ServiceMonitor", "dss-nodes", spec=nodes),
        _monitoring_object("ServiceMonitor", "dss-operator", spec=operator),
        namespaces=_NAMESPACES,
        token=when(".Values.monitoring.tokenSecret", _AUTHORIZATION),
    )
    rules = template(
        _monitoring_object("PrometheusRule", "dss", spec="$rules"),
        rules='spec:\n  {{- .Files.Get "files/rules.yaml" | nindent 2 }}\n',
    )
    dashboard = _monitoring_object("ConfigMap", "dss-dashboard", data="$files")
    dashboard["apiVersion"] = "v1"
    dashboard["metadata"]["labels"]["grafana_dashboard"] = "1"
    files = "".join(
        f'  {name}: |\n    {{{{- .Files.Get "{_dashboard_file(name)}" | nindent 4 }}}}\n'
        for name in render_dashboards(shared=True)
    )
    board = template(dashboard, files=f"data:\n{files}")
    return (
        when(".Values.monitoring.serviceMonitor", f"---\n{monitors}")
        + when(".Values.monitoring.prometheusRule", f"---\n{rules}")
        + when(".Values.monitoring.dashboard", f"---\n{board}")
    )


def _dashboard_file(name: str) -> str:
    """Return a dashboard's path in the chart, such as files/dashboard-locks.json."""
    return f"files/dashboard{name.removeprefix('dss')}"


def _monitoring_object(kind: str, name: str, **body: Any) -> Object:
    labels = OPERATOR_LABELS | {"$more": "$.Values.monitoring.labels"}
    metadata = {"name": name, "namespace": _RELEASE, "labels": labels}
    return {"apiVersion": "monitoring.coreos.com/v1", "kind": kind, "metadata": metadata, **body}
