"""The objects through which other programs reach a cluster's nodes follow its TLS state."""

import pytest
import yaml

from dss.deploy.backup_spec import BackupLocation, BackupSpec
from dss.deploy.crd import cluster_of_resource
from dss.deploy.kube import ClusterRef, render_objects
from dss.deploy.kube.backup import Backup, backup_job

REQUIRED = {"tls_mode": "require", "https": True, "tls_only": True}


def cluster(**spec):
    return cluster_of_resource({"metadata": {"name": "demo"}, "spec": spec})


def render(state, **spec):
    ref = ClusterRef(name="demo", namespace="ns", uid="u", operator_namespace="op", **state)
    return {(o["kind"], o["metadata"]["name"]): o for o in render_objects(cluster(**spec), ref)}


@pytest.mark.parametrize(
    ("controller", "key", "annotation"),
    [
        ("nginx", ("Ingress", "demo"), "nginx.ingress.kubernetes.io/backend-protocol"),
        ("contour", ("Service", "demo-queue"), "projectcontour.io/upstream-protocol.tls"),
        (
            "traefik",
            ("Service", "demo-lock"),
            "traefik.ingress.kubernetes.io/service.serversscheme",
        ),
    ],
)
def test_ingress__uses_tls_only_once_every_node_speaks_it(controller, key, annotation):
    ingress = {"enabled": True, "host": "dss.example", "controller": controller}
    for https in (False, True):
        found = render({"tls_mode": "allow", "https": https}, ingress=ingress)[key]
        assert (annotation in found["metadata"].get("annotations", {})) == https


def test_prometheus_and_service_monitor__verify_each_roles_service_name():
    objects = render(REQUIRED, monitoring={"serviceMonitor": True})
    names = [f"demo-{role}.ns.svc" for role in ("lock", "queue", "cache")]
    config = yaml.safe_load(objects["ConfigMap", "demo-prometheus"]["data"]["prometheus.yml"])
    assert [job["tls_config"]["server_name"] for job in config["scrape_configs"][:3]] == names
    endpoints = objects["ServiceMonitor", "demo-nodes"]["spec"]["endpoints"]
    assert [each["tlsConfig"]["serverName"] for each in endpoints] == names


def test_redis_policy__closes_the_plaintext_port_once_no_node_uses_it():
    def ports(state):
        rules = render(state)["NetworkPolicy", "demo-redis"]["spec"]["ingress"]
        return {rule["ports"][0]["port"] for rule in rules}

    assert ports({}) == {6379}
    assert ports(REQUIRED | {"tls_only": False}) == {6379, 6380}
    assert ports(REQUIRED) == {6380}


def test_cache_nodes__trust_only_the_clusters_cas_for_the_managed_redis():
    pod = render(REQUIRED)["StatefulSet", "demo-cache"]["spec"]["template"]["spec"]
    assert {"name": "SSL_CERT_FILE", "value": "/etc/dss/tls/ca.crt"} in pod["containers"][0]["env"]


def test_backup_job__gets_the_ca_bundle_and_no_key():
    spec = BackupSpec(cluster="demo", to=BackupLocation(claim_name="backups"))
    backup = Backup(name="b", namespace="ns", uid="u", generation=1, spec=spec, https=True)
    pod = backup_job(backup, cluster())["spec"]["template"]["spec"]
    env = {each["name"]: each.get("value") for each in pod["containers"][0]["env"]}
    assert env["DSS_ENDPOINTS"] == "https://demo-lock.ns.svc:8000"
    assert env["DSS_CA_FILE"] == "/etc/dss/tls/ca.crt"
    assert [v["configMap"]["name"] for v in pod["volumes"] if "configMap" in v] == ["demo-ca"]
    assert not any("secret" in volume for volume in pod["volumes"])
