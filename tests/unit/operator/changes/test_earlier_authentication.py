"""An operator upgrade restarts no pod for NO_AUTH or the metrics token, but new nodes get both."""

import pytest
import yaml

from dss.deploy.kube import nodes
from dss.server.config.metrics_token import metrics_token
from dss_operator import cluster
from dss_operator.plan.plan import decoded_secret
from helpers.in_process.operator.changes import NEW, scenario, serving

pytestmark = [pytest.mark.slow, pytest.mark.smoke]


def restarted(lab):
    return [pod.removeprefix("demo-") for pod, _ in lab.api.evictions]


@scenario
async def test_cluster_without_authentication__only_new_pods_get_the_opt_out(monkeypatch):
    def opts_out(member):
        env = lab.api.get("pods", f"demo-{member}")["spec"]["containers"][0]["env"]
        return {"name": "NO_AUTH", "value": "1"} in env

    render = nodes.node_environment
    with monkeypatch.context() as earlier:
        earlier.setattr(
            nodes,
            "node_environment",
            lambda *args: [each for each in render(*args) if each["name"] != "NO_AUTH"],
        )
        earlier.setattr("helpers.in_process.operator.changes.Members.accepts", lambda *_: True)
        lab = await serving(auth={"enabled": False})
    lab.nodes.accepts = lambda token: True
    pods = lab.uids("pods")
    lab.process()
    await lab.run_rounds(10)
    assert (lab.uids("pods"), lab.condition("Progressing")) == (pods, ("False", "Settled"))
    assert not opts_out("lock-1")
    lab.want(image=NEW)
    await lab.converge()
    assert len(restarted(lab)) == 8
    assert all(map(opts_out, restarted(lab)))


def scrape_token(lab):
    """Return the token that the Prometheus pod sends to the queue nodes, or None."""
    config = yaml.safe_load(lab.api.get("configmaps", "demo-prometheus")["data"]["prometheus.yml"])
    [job] = [job for job in config["scrape_configs"] if job["job_name"] == "dss-queue"]
    if "authorization" not in job:
        return None
    folder, _, key = job["authorization"]["credentials_file"].rpartition("/")
    pod = lab.api.get("pods", "demo-prometheus-1")["spec"]
    [mount] = [m for m in pod["containers"][0]["volumeMounts"] if m["mountPath"] == folder]
    [secret] = [volume["secret"] for volume in pod["volumes"] if volume["name"] == mount["name"]]
    assert secret["items"] == [{"key": key, "path": key}]
    return decoded_secret(lab.api.get("secrets", secret["secretName"]))[key]


def admitted_to_prometheus(lab):
    [rule] = lab.api.get("networkpolicies", "demo-prometheus")["spec"]["ingress"]
    [source] = rule["from"]
    return source["podSelector"].get("matchLabels", {}).get("app.kubernetes.io/component", "all")


@pytest.mark.parametrize("change", ["upgrade", "restart"])
@scenario
async def test_earlier_prometheus__gets_the_token_when_the_nodes_restart(monkeypatch, change):
    with monkeypatch.context() as earlier:
        earlier.setattr(cluster, "prometheus_predates_token", lambda *_: True)
        lab = await serving()
        lab.want(monitoring={"grafana": {"enabled": False}, "prometheus": {"enabled": True}})
        await lab.converge()
    pods = lab.uids("pods")
    lab.process()
    await lab.run_rounds(10)
    assert (lab.uids("pods"), scrape_token(lab), admitted_to_prometheus(lab)) == (pods, None, "all")
    if change == "upgrade":
        lab.want(image=NEW)
    else:
        note = {"dss.io/restartedAt": "now"}
        lab.api.edit("dssclusters", "demo", lambda obj: obj["metadata"].update(annotations=note))
    await lab.run_rounds(3)
    await lab.converge()
    await lab.run_rounds(3)
    secret = decoded_secret(lab.api.get("secrets", "demo-cluster"))["cluster-secret"]
    assert (scrape_token(lab), admitted_to_prometheus(lab)) == (metrics_token(secret), "grafana")
    assert restarted(lab).count("prometheus-1") == 1
    if change == "upgrade":
        assert restarted(lab).index("prometheus-1") < restarted(lab).index("queue-3")


@scenario
async def test_authentication_is_turned_on_later__prometheus_gets_the_token(monkeypatch):
    monkeypatch.setattr("helpers.in_process.operator.changes.Members.accepts", lambda *_: True)
    lab = await serving(auth={"enabled": False})
    lab.want(monitoring={"grafana": {"enabled": False}, "prometheus": {"enabled": True}})
    await lab.converge()
    lab.want(auth={"enabled": True})
    await lab.converge()
    await lab.run_rounds(3)
    assert (bool(scrape_token(lab)), admitted_to_prometheus(lab)) == (True, "grafana")
