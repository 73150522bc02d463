"""A cluster runs under a managed platform's admission rules, and with its own pod settings."""

import base64
import subprocess
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import yaml
from admission_webhook import UID
from e2e_dss import ROLES, Cluster, Ledger, small_spec
from e2e_faults import ingress_url
from e2e_kubectl import ROOT, assert_holds, condition
from e2e_operator import DEPLOYMENT, NODE_IMAGE, SYSTEM, TICK_S

from dss.client import sync
from dss.deploy.kube.pods import container_security, security_context
from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-platform"
HOSTNAME = "kubernetes.io/hostname"


@pytest.fixture
def namespace(kubectl, operator):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    yield NAMESPACE
    kubectl.delete_namespace(NAMESPACE, wait_s=0)


def manifest(api_version, kind, name, **body):
    metadata = {"name": name, "namespace": NAMESPACE, "labels": {"app": name}}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, **body}


@pytest.fixture
def platform(kubectl, namespace, tmp_path):
    """Run admission_webhook.py for the test's namespace."""
    key, certificate = tmp_path / "tls.key", tmp_path / "tls.crt"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=webhook",
         "-addext", f"subjectAltName=DNS:webhook.{namespace}.svc", "-keyout", key,
         "-out", certificate],
        check=True, capture_output=True,
    )  # fmt: skip
    container = {
        "name": "webhook",
        "image": NODE_IMAGE,
        "command": ["python", "-c", Path(__file__).with_name("admission_webhook.py").read_text()],
        "readinessProbe": {"tcpSocket": {"port": 8443}, "periodSeconds": 2},
        "securityContext": container_security(),
        "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
    }
    pod = {
        "containers": [container],
        "securityContext": security_context(10_001),
        "terminationGracePeriodSeconds": 0,
        "volumes": [{"name": "tls", "secret": {"secretName": "webhook"}}],
    }
    files = {path.name: path.read_text() for path in (key, certificate)}
    service = {"selector": {"app": "webhook"}, "ports": [{"port": 443, "targetPort": 8443}]}
    account = ("-n", namespace, "serviceaccount", "default")
    wait_until("the namespace has its ServiceAccount", lambda: kubectl.find(*account))
    kubectl.apply(
        manifest("v1", "Secret", "webhook", stringData=files),
        manifest("v1", "Pod", "webhook", spec=pod),
        manifest("v1", "Service", "webhook", spec=service),
    )
    kubectl("-n", namespace, "wait", "--for=condition=Ready", "pod/webhook", "--timeout=100s")
    rule = {"apiGroups": ["*"], "apiVersions": ["v1"]}
    webhook = {
        "name": "platform.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
        "clientConfig": {
            "service": {"namespace": namespace, "name": "webhook"},
            "caBundle": base64.b64encode(certificate.read_bytes()).decode(),
        },
        "rules": [
            rule | {"operations": ["CREATE"], "resources": ["pods", "poddisruptionbudgets"]},
            rule | {"operations": ["CREATE", "UPDATE"], "resources": ["statefulsets"]},
        ],
    }
    kind = "MutatingWebhookConfiguration"
    kubectl.apply(manifest("admissionregistration.k8s.io/v1", kind, namespace, webhooks=[webhook]))
    try:
        probe = yaml.safe_dump(manifest("v1", "Pod", "probe", spec=pod))
        create = ("create", "--dry-run=server", "-f", "-")
        wait_until(
            "the webhook rejects", lambda: "range" in kubectl.run(*create, stdin=probe).stderr
        )
        yield
    finally:
        kubectl("delete", kind, namespace)


def uids(cluster):
    return {name: pod["metadata"]["uid"] for name, pod in cluster.pods().items()}


def shell(cluster, pod, script):
    return cluster.kubectl("-n", NAMESPACE, "exec", pod, "--", "sh", "-c", script).strip()


def test_platform_assigns_user_ids_and_changes_pods__cluster_serves_and_stays_quiet(
    kubectl, operator, platform
):
    cluster = Cluster(kubectl, "managed", NAMESPACE)
    cluster.apply(small_spec(monitoring={"grafana": {"enabled": False}}))
    wait_until(
        "the refusal is named", lambda: "forbidden" in cluster.condition("Degraded", "message")
    )
    cluster.patch({"pod": {"userIds": "Platform"}, "policies": {"disruptionBudgets": False}})
    cluster.wait_settled()
    assert {shell(cluster, pod, "id -u") for pod in cluster.pods()} == {str(UID)}
    assert len(cluster.pods()) == 6
    ledger = Ledger(cluster, "e2e-platform")
    ledger.write(locks=2, messages=5)
    assert ledger.cache()

    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    backup = {"cluster": cluster.name, "to": {"claimName": "backups"}}
    kubectl.apply(
        manifest("v1", "PersistentVolumeClaim", "backups", spec=claim),
        manifest("dss.io/v1alpha1", "DSSBackup", "once", spec=backup),
    )
    wait_until(
        "the backup succeeded",
        lambda: condition(kubectl.get("-n", NAMESPACE, "dssbackup", "once"), "Ready") == "True",
    )

    # A new operator, here under another user ID, has no memory of what the webhook changed.
    before = uids(cluster)
    try:
        set_operator_user(operator, UID)
        assert kubectl("-n", SYSTEM, "exec", operator.pod(), "--", "id", "-u").strip() == str(UID)
        assert_holds(
            "no pod restarts and the cluster is not degraded",
            lambda: uids(cluster) == before and cluster.condition("Degraded") == "False",
            3 * TICK_S,
        )
        edit = ("set", "env", "statefulset/managed-cache", "EDITED=1")
        kubectl("-n", NAMESPACE, *edit)
        wait_until(
            "the edit is reverted", lambda: "EDITED" not in str(cluster.owned("statefulsets"))
        )
    finally:
        set_operator_user(operator, None)
    cluster.wait_settled()
    ledger.check()
    cluster.close()


def set_operator_user(operator, uid):
    context = {"securityContext": {"runAsUser": uid}}
    operator.kubectl.patch(
        SYSTEM, "deployment", DEPLOYMENT, {"spec": {"template": {"spec": context}}}
    )
    operator.wait()
    wait_until("the old operator pod is gone", lambda: len(operator.pods()) == 1)


def test_overrides_sample_on_a_running_cluster__applied_and_harmful_ones_refused(
    kubectl, namespace
):
    account, sample = yaml.safe_load_all((ROOT / "manifests/samples/overrides.yaml").read_text())
    sample["spec"]["queue"]["podTemplate"]["spec"]["containers"][0]["image"] = NODE_IMAGE
    kubectl.apply(account, args=("-n", namespace))
    cluster = Cluster(kubectl, "demo", namespace)
    cluster.apply(small_spec(redis={"replicas": 1}))
    cluster.wait_settled()
    ledger = Ledger(cluster, "e2e-overrides")
    ledger.write(locks=2, messages=5)
    cluster.patch(sample["spec"])
    cluster.wait_settled()
    for pod in cluster.pods().values():
        assert pod["metadata"]["labels"]["team"] == "payments"
        assert pod["spec"]["serviceAccountName"] == "demo-pods"
    assert shell(cluster, "demo-lock-1", "echo $LOG_LEVEL; id -G").split() == [
        "DEBUG",
        "10001",
        "5000",
    ]
    sidecar = ("exec", "demo-queue-1", "-c", "disk-usage", "--", "cat", "/report/usage")
    assert kubectl("-n", namespace, *sidecar).split()[1] == "/data"

    before = uids(cluster)
    cluster.patch({"lock": {"podTemplate": {"spec": {"subdomain": "other"}}}})
    wait_until("it is refused", lambda: cluster.condition("Progressing", "reason") == "InvalidSpec")
    assert "subdomain cannot be set" in cluster.condition("Progressing", "message")
    # The API server stores any nesting in a podTemplate, and the operator must survive reading it.
    deep = '{"a":' * 2_000 + "1" + "}" * 2_000
    patch = '{"spec": {"lock": {"podTemplate": {"spec": {"subdomain": null, "dnsConfig": %s}}}}}'
    kubectl("-n", namespace, "patch", "dss", "demo", "--type=merge", "-p", patch % deep)
    message = ("get", "dss", "demo", "-o", "jsonpath={.status.conditions[*].message}")
    wait_until("it is refused", lambda: "20 levels" in kubectl("-n", namespace, *message))
    cluster.patch({"lock": {"podTemplate": {"spec": {"dnsConfig": None}}}})
    cluster.wait_settled()
    assert uids(cluster) == before
    ledger.check()
    cluster.close()


def test_node_port_services__reachable_with_the_sdk_and_reverted_without_a_restart(
    kubectl, namespace
):
    cluster = Cluster(kubectl, "exposed", namespace)
    # The operator's certificates do not name a machine's address.
    cluster.apply(small_spec(redis={"replicas": 1}, tls={"enabled": False}))
    cluster.wait_settled()
    before = uids(cluster)
    service = {"type": "NodePort", "annotations": {"example.com/owner": "a"}}
    cluster.patch({role: {"service": service} for role in ROLES})
    cluster.wait_settled()
    # A test cluster may open its node ports only on the ingress's address.
    host_ip = cluster.pods()["exposed-lock-1"]["status"]["hostIP"]
    machine = urlsplit(ingress_url()).hostname or host_ip
    specs = [cluster.owned("services")["Service", f"exposed-{role}"]["spec"] for role in ROLES]
    endpoints = [f"http://{machine}:{spec['ports'][0]['nodePort']}" for spec in specs]
    with sync.connect(endpoints, token=cluster.token("client")) as client:
        with client.lock("report", ttl=30, wait=30) as held:
            assert held.token > 0
        client.queue("jobs").create()
        client.queue("jobs").send({"n": 1})
        client.cache.set("key", "value")
        assert client.cache.get("key") == "value"
    cluster.patch({role: {"service": None} for role in ROLES})
    cluster.wait_settled()
    services = cluster.owned("services").values()
    assert {each["spec"]["type"] for each in services} == {"ClusterIP"}
    assert not any("example.com/owner" in each["metadata"]["annotations"] for each in services)
    assert uids(cluster) == before


def test_placement_per_role__followed_and_a_shared_machine_is_reported(kubectl, namespace):
    machines = [each["metadata"]["labels"][HOSTNAME] for each in kubectl.machines()]
    if len(machines) < 3:
        pytest.skip("needs three machines")
    apart = {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": HOSTNAME}]}
    lock = {"replicas": 3, "podTemplate": {"spec": {"affinity": {"podAntiAffinity": apart}}}}
    redis = {"replicas": 2, "podTemplate": {"spec": {"nodeSelector": {HOSTNAME: machines[1]}}}}
    cluster = Cluster(kubectl, "placed", namespace)
    cluster.apply(small_spec(lock=lock, redis=redis))
    cluster.wait_settled()

    def machines_of(role):
        return {pod["spec"]["nodeName"] for pod in cluster.pods(role).values()}

    assert len(machines_of("lock")) == 3
    (shared,) = machines_of("redis")
    assert cluster.condition("Spread", "reason") == "SharedMachine"
    assert f"2 of 2 redis pods are on {shared}" in cluster.condition("Spread", "message")
