"""Turns TLS on under load, replaces the CA and the cluster secret, and backs up and restores."""

import json
import os

import pytest
from e2e_backups import plugin
from e2e_clients import POD, clients, make_pod
from e2e_dss import Cluster, small_spec
from e2e_faults import ingress_url
from e2e_kubectl import forwarded, log
from e2e_operator import NODE_IMAGE

from helpers.processes.openssl_ca import OpensslCa
from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.kube

NAMESPACE = "dss-e2e-tls"
HOST = "tls.dss.test"


@pytest.fixture(scope="module")
def cluster(kubectl, operator):
    kubectl.delete_namespace(NAMESPACE)
    kubectl.namespace(NAMESPACE)
    cluster = Cluster(kubectl, "safe", NAMESPACE, HOST)
    spec = small_spec(lock={}, queue={"partitions": 4}, cache={"capacityMiB": 16}, image=NODE_IMAGE)
    spec["monitoring"]["prometheus"]["enabled"] = True
    ingress = {"enabled": True, "host": HOST, "plaintext": True}
    cluster.apply(spec | {"ingress": ingress, "tls": {"enabled": False}})
    cluster.wait_settled()
    make_pod(cluster)
    yield cluster
    cluster.close()
    if not os.environ.get("E2E_KEEP"):
        kubectl.delete_namespace(NAMESPACE, wait_s=0)


def tls(cluster):
    return cluster.status().get("tls", {})


def bundle(cluster):
    return cluster.kubectl.get("-n", NAMESPACE, "configmap", "safe-ca")["data"]["ca.crt"]


def uids(cluster):
    return {name: pod["metadata"]["uid"] for name, pod in cluster.pods().items()}


def in_pod(cluster, *command):
    return cluster.kubectl.run("-n", NAMESPACE, "exec", POD, "--", *command)


def plugin_output(cluster, *args):
    done = plugin(cluster, *args)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_enabling_tls_under_load__fails_no_client_and_does_not_restart_redis(cluster):
    redis = uids(cluster)["safe-redis-1"]
    with clients(cluster, "off to allow") as failures:
        cluster.patch({"tls": {"enabled": True, "mode": "Allow", "caOverlap": "100s"}})
    assert failures == []
    assert cluster.status()["endpoints"]["lock"].startswith("https://")
    assert tls(cluster)["mode"] == "allow"
    wait_until("the status names the client", lambda: tls(cluster).get("plaintextClients"))
    cluster.kubectl("-n", NAMESPACE, "delete", "pod", POD)
    make_pod(cluster)
    with clients(cluster, "allow to require") as failures:
        cluster.patch({"tls": {"mode": ""}})
    assert failures == []
    assert tls(cluster)["mode"] == "require"
    assert uids(cluster)["safe-redis-1"] == redis
    refused = in_pod(cluster, "dss", "lock", "list", "--endpoints=http://safe-lock:8000")
    assert "requires TLS" in refused.stderr


def test_rotating_the_ca_and_the_secret_under_load__fails_no_client_and_restarts_no_pod(cluster):
    old, secret, pods = bundle(cluster), cluster.secret("cluster"), uids(cluster)
    with clients(cluster, "CA rotation") as failures:
        cluster.annotate(**{"dss.io/rotate-ca": "1", "dss.io/rotate-cluster-secret": "1"})
        wait_until("the old CA is gone", lambda: old not in bundle(cluster), 600)
        wait_until(
            "every node trusts only the new CA",
            lambda: (
                "CAs" not in (out := plugin_output(cluster, "status", "--live"))
                and "bundles" not in out
            ),
            180,
        )
    assert failures == []
    assert cluster.secret("cluster")["cluster-secret"] != secret["cluster-secret"]
    assert "previous secret is no longer accepted" in plugin_output(cluster, "logs", "cache-1")
    assert uids(cluster) == pods
    # A new cache node makes a new connection to Redis, and trusts only the new CA.
    cluster.kubectl("-n", NAMESPACE, "delete", "pod", "safe-cache-2")
    cluster.wait_settled()


def test_switch_to_the_users_secrets_under_load__fails_no_client(cluster, tmp_path):
    ca, names, pods = OpensslCa(tmp_path / "ca"), {}, uids(cluster)
    for part in ("lock", "queue", "cache", "redis"):
        hosts = f"DNS:safe-{part}.{NAMESPACE}.svc,DNS:*.safe-{part}-nodes.{NAMESPACE}.svc"
        if part == "redis":
            hosts += "".join(f",DNS:safe-redis-{at}.{NAMESPACE}.svc" for at in (1, 2))
        certificate, key = ca.issue(part, f"{hosts},URI:urn:dss:role:{part}")
        files = {"tls.crt": certificate, "tls.key": key, "ca.crt": ca.bundle}
        options = [f"--from-file={name}={path}" for name, path in files.items()]
        names[part] = f"own-{part}"
        cluster.kubectl("-n", NAMESPACE, "create", "secret", "generic", names[part], *options)
    with clients(cluster, "the user's certificates") as failures:
        cluster.patch({"tls": {"secretNames": names}})
        wait_until(
            "only the user's CA remains", lambda: bundle(cluster) == ca.bundle.read_text(), 600
        )
    assert failures == []
    assert uids(cluster) == pods


def test_prometheus_the_ingress_and_the_plugin__reach_nodes_that_require_tls(cluster):
    query = "/api/v1/query?query=sum(up%7Bnode!=%22%22%7D)"

    def nodes_up():
        result = http("GET", url + query).json["data"]["result"]
        return result and result[0]["value"][1] == "8"

    with forwarded(cluster.kubectl, NAMESPACE, "service/safe-prometheus", 9090) as url:
        wait_until("Prometheus scrapes all nodes", nodes_up, 120)
    if ingress_url():
        assert cluster.api("GET", "/v1/locks").status == 200
    log(plugin_output(cluster, "status"))
    assert "TLS require" in plugin_output(cluster, "status", "--live")
    assert "lock-" in plugin_output(cluster, "hand-over")


def test_backup_over_tls__restores_into_a_cluster_that_can_turn_tls_off(cluster, kubectl):
    assert in_pod(cluster, "dss", "queue", "create", "kept").returncode == 0
    assert in_pod(cluster, "dss", "cache", "set", "celery/revoked/1", "1").returncode == 0
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "128Mi"}}}
    meta = {"name": "backups", "namespace": NAMESPACE}
    kubectl.apply(
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": meta, "spec": claim}
    )
    source = {"claimName": "backups"}
    source["path"] = json.loads(plugin_output(cluster, "backup", "--claim=backups", "--json"))[
        "path"
    ]
    cluster.delete()
    restored = Cluster(kubectl, "again", NAMESPACE)
    restored.apply(small_spec(image=NODE_IMAGE, tls={"enabled": True}, restoreFrom=source))
    restored.wait("Restored")
    restored.wait_settled()
    assert tls(restored)["mode"] == "require"
    restored.patch({"tls": {"enabled": False}})
    restored.wait_settled()
    assert restored.status()["endpoints"]["lock"].startswith("http://")
    assert restored.api("GET", "/v1/cache/celery%2Frevoked%2F1", role="cache").status == 200
    restored.close()
    wait_until(
        "the CA and the certificates are deleted",
        lambda: not any("identity" in n or "ca-key" in n for _, n in restored.owned("secrets")),
        180,
    )
