"""Pod templates, per-component storage, Services and the switches for policies, as rendered."""

import copy
from pathlib import Path

import msgspec
import pytest
import yaml
from kube_rendering import REF, cluster, env_of, pod_of, rendered

from dss.deploy.backup_crd import backup_of_resource
from dss.deploy.kube.backup import Backup, backup_job
from dss.deploy.kube.names import selector
from dss.deploy.kube.override_checks import cluster_template_problems
from dss.deploy.kube.trial import trial_pod

SAMPLES = Path(__file__).parents[4] / "manifests/samples"
COMPONENTS = ("lock", "queue", "cache", "redis", "prometheus", "grafana")
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
SIDECAR = {"name": "proxy", "image": "proxy:1"}


def template(**spec):
    return {"podTemplate": {"spec": spec}}


def main(**fields):
    return template(containers=[{"name": "main", **fields}])


def problems(spec, *, allow=True):
    return cluster_template_problems(cluster(spec), allow_overrides=allow)


def sample(name):
    documents = yaml.safe_load_all((SAMPLES / f"{name}.yaml").read_text())
    return next(each["spec"] for each in documents if each["kind"] == "DSSCluster")


@pytest.mark.parametrize("name", ["placement", "overrides", "platform"])
def test_sample__accepted_and_changes_the_objects(name):
    spec = sample(name)
    before = copy.deepcopy(spec)
    assert problems(spec) == []
    assert rendered(spec) != rendered()
    assert spec == before


def test_empty_parts_of_a_template__change_nothing():
    spec = {"podTemplate": {"metadata": {"labels": {}}, "spec": {"containers": [], "volumes": []}}}
    assert rendered(spec) == rendered()


def test_component_template__changes_only_that_component():
    plain, changed = rendered(), rendered({"queue": main(env=[{"name": "A", "value": "b"}])})
    assert [key for key in plain if plain[key] != changed[key]] == [("StatefulSet", "demo-queue")]
    assert env_of(changed, "queue") == env_of(plain, "queue") | {"A": "b"}


def test_cluster_and_component_templates__both_apply_and_the_component_wins():
    everywhere = template(
        containers=[{"name": "main", "env": [{"name": "LOG_FORMAT", "value": "text"}]}],
        nodeSelector={"pool": "a", "os": "linux"},
        tolerations=[{"key": "b"}],
        serviceAccountName="mine",
    )
    source = {"configMapKeyRef": {"name": "logging", "key": "format"}}
    lock = template(
        containers=[{"name": "lock", "env": [{"name": "LOG_FORMAT", "valueFrom": source}]}],
        nodeSelector={"pool": "b"},
        tolerations=[{"key": "c"}],
    )
    objects = rendered(everywhere | {"lock": lock, "pod": {"tolerations": [{"key": "a"}]}})
    pod = pod_of(objects, "lock")
    assert pod["nodeSelector"] == {"pool": "b", "os": "linux"}
    assert [each["key"] for each in pod["tolerations"]] == ["a", "b", "c"]
    (variable,) = [each for each in pod["containers"][0]["env"] if each["name"] == "LOG_FORMAT"]
    assert variable == {"name": "LOG_FORMAT", "valueFrom": source}
    for component in COMPONENTS[1:]:
        assert pod_of(objects, component)["serviceAccountName"] == "mine"
        assert env_of(objects, component)["LOG_FORMAT"] == "text"


def test_sidecars__follow_the_own_container_and_are_restricted_by_default():
    own_context = {"name": "agent", "image": "agent:1", "securityContext": {"runAsUser": 7}}
    objects = rendered({"redis": template(containers=[SIDECAR, own_context, {"name": "main"}])})
    redis, proxy, agent = pod_of(objects, "redis")["containers"]
    assert redis == pod_of(rendered(), "redis")["containers"][0]
    assert proxy["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    assert agent == own_context


def test_security_context__merged_and_null_removes_a_field():
    objects = rendered(template(securityContext={"runAsUser": 5, "seccompProfile": None}))
    context = pod_of(objects, "lock")["securityContext"]
    assert (context["runAsUser"], context["fsGroup"], context["runAsNonRoot"]) == (5, 10_001, True)
    assert "seccompProfile" not in context


def test_platform_user_ids__no_pod_names_an_id():
    spec = {"pod": {"userIds": "Platform"}, "restoreFrom": {"claimName": "b", "path": "a"}}
    objects = rendered(spec)
    pods = [pod_of(objects, each) for each in (*COMPONENTS, "restore")]
    for pod in (*pods, trial_pod(cluster(spec), REF)["spec"]):
        assert pod["securityContext"]["runAsNonRoot"]
        assert not {"runAsUser", "runAsGroup", "fsGroup"} & pod["securityContext"].keys()


def test_spreading_rules_without_a_selector__select_the_own_component():
    objects = rendered(sample("placement"))
    for component in COMPONENTS:
        anti = pod_of(objects, component)["affinity"]["podAntiAffinity"]
        assert anti[REQUIRED][0]["labelSelector"] == {"matchLabels": selector(REF, component)}
    (zones,) = pod_of(objects, "lock")["topologySpreadConstraints"]
    assert zones["labelSelector"] == {"matchLabels": selector(REF, "lock")}
    assert len(pod_of(objects, "queue")["topologySpreadConstraints"]) == 2


def test_own_preferences__keep_the_default_preference_for_other_machines():
    term = {"topologyKey": "rack", "labelSelector": {"matchLabels": {"app": "noisy"}}}
    preference = {"weight": 5, "podAffinityTerm": term}
    objects = rendered(template(affinity={"podAntiAffinity": {PREFERRED: [preference]}}))
    mine, default = pod_of(objects, "lock")["affinity"]["podAntiAffinity"][PREFERRED]
    assert mine == preference
    assert default["podAffinityTerm"]["topologyKey"] == "kubernetes.io/hostname"


def test_restore__runs_after_the_users_init_containers_with_the_nodes_variables():
    role, scratch = {"name": "AWS_ROLE_ARN", "value": "a"}, {"name": "TMPDIR", "value": "/a"}
    spec = template(initContainers=[SIDECAR], containers=[{"name": "main", "env": [role, scratch]}])
    objects = rendered(spec | {"restoreFrom": {"claimName": "b", "path": "a"}})
    first, restore = pod_of(objects, "queue")["initContainers"]
    assert (first["name"], restore["name"]) == ("proxy", "restore")
    assert role in restore["env"]
    assert [each["value"] for each in restore["env"] if each["name"] == "TMPDIR"] == ["/restore"]


def test_trial_pod__is_admitted_like_a_lock_node_but_has_no_sidecar_or_spreading():
    spec = sample("placement")
    spec["lock"]["podTemplate"]["metadata"] = {"labels": {"team": "a"}, "annotations": {"b": "c"}}
    spec["lock"]["podTemplate"]["spec"] |= {"containers": [SIDECAR], "serviceAccountName": "mine"}
    pod = trial_pod(cluster(spec), REF)
    assert pod["metadata"]["labels"].items() > {"team": "a"}.items()
    assert pod["metadata"]["labels"]["app.kubernetes.io/component"] == "trial"
    assert pod["metadata"]["annotations"].keys() == {"b", "dss.io/tried"}
    assert pod["spec"]["serviceAccountName"] == "mine"
    assert [each["name"] for each in pod["spec"]["containers"]] == ["trial"]
    assert not {"affinity", "topologySpreadConstraints"} & pod["spec"].keys()


def test_backup_pod__gets_the_clusters_template_without_sidecars_and_then_its_own():
    spec = sample("placement") | {"pod": {"userIds": "Platform"}}
    spec["lock"]["podTemplate"]["spec"]["nodeSelector"] = {"pool": "locks"}
    variable = {"name": "HTTPS_PROXY", "value": "a"}
    spec["podTemplate"]["spec"] |= {
        "containers": [SIDECAR, {"name": "main", "env": [variable]}],
        "serviceAccountName": "nodes",
    }
    own = template(serviceAccountName="backups", containers=[SIDECAR | {"name": "mine"}])
    given = backup_of_resource({"spec": {"cluster": "demo", "to": {"claimName": "b"}} | own})
    backup = Backup(name="b", namespace="team", uid="u", generation=1, spec=given)
    pod = backup_job(backup, cluster(spec))["spec"]["template"]["spec"]
    assert [each["name"] for each in pod["containers"]] == ["backup", "mine"]
    assert variable in pod["containers"][0]["env"]
    assert pod["serviceAccountName"] == "backups"
    assert "runAsUser" not in pod["securityContext"]
    assert not {"affinity", "nodeSelector", "topologySpreadConstraints"} & pod.keys()


def nested(depth):
    return {"a": nested(depth - 1)} if depth else {}


REFUSED = [
    (template(hostname="a"), "spec.hostname cannot be set: the peer lists"),
    (template(hostNetwork=True), "spec.hostNetwork cannot be set"),
    (template(nodeName="a"), "use nodeSelector or affinity"),
    (template(nodeselector={}), "podTemplate.spec: Object contains unknown field `nodeselector`"),
    ({"podTemplate": {"containers": []}}, "unknown field `containers`"),
    ({"podTemplate": {"spec": []}}, "podTemplate.spec: Expected `object`, got `array`"),
    (template(volumes=None), "spec.volumes: Expected `array`, got `null`"),
    (template(containers=[{"image": "a"}]), "containers[0]: Object missing required field `name`"),
    (template(affinity={"podAntiAffinity": {PREFERRED: [{}]}}), "`podAffinityTerm`"),
    (template(volumes=[{"name": "data", "emptyDir": {}}]), "data is one of the operator's volumes"),
    (template(containers=[{"name": "dss"}]), "expected an image; to change the pod's own"),
    (template(containers=[SIDECAR | {"name": "redis"}]), "the name is reserved"),
    (template(initContainers=[SIDECAR | {"name": "restore"}]), "the name is reserved"),
    (template(containers=[SIDECAR | {"ports": [{"containerPort": 9000}]}]), "on port 9000"),
    (main(image="a", command=["b"]), "image, command cannot be set"),
    (main(env=[{"name": "LOG_LEVEL", "value": 5}]), "env[0].value: Expected `str`, got `int`"),
    (main(env=[{"name": "NODE_ID", "value": "a"}]), "the variable NODE_ID"),
    (main(env=[{"name": "RAFT_PEERS", "value": "a"}]), "the variable RAFT_PEERS"),
    (main(env=[{"name": "CLUSTER_SECRET_FILE"}]), "the variable CLUSTER_SECRET_FILE"),
    (main(env=[{"name": "TEST_MODE", "value": "split-vote"}]), "the variable TEST_MODE"),
    *(
        (main(volumeMounts=[{"name": "a", "mountPath": path}]), "would hide files in")
        for path in ("/data", "/data/raft", "data/", "//data", "/x/../data", "/etc", "/")
    ),
    ({"podTemplate": {"metadata": {"labels": {"app.kubernetes.io/component": "a"}}}}, "reserved"),
    ({"podTemplate": {"metadata": {"labels": {"apps.kubernetes.io/pod-index": "1"}}}}, "reserved"),
    ({"podTemplate": {"metadata": {"annotations": {"dss.io/tls": "off"}}}}, "reserved"),
    (template(dnsConfig={"a": "b" * 40_000}), "expected at most 32 KiB"),
    (template(dnsConfig=nested(30)), "and 20 levels"),
]


@pytest.mark.parametrize(("fragment", "message"), REFUSED, ids=range(len(REFUSED)))
def test_harmful_or_malformed_template__refused_with_its_path_and_the_reason(fragment, message):
    for spec, path in ((fragment, "spec"), ({"queue": fragment}, "spec.queue")):
        (problem,) = problems(spec)
        assert problem.startswith(f"{path}.podTemplate")
        assert message in problem


def test_every_volume_mount_and_node_variable_of_the_operator__is_protected():
    place = {"s3": {"bucket": "b", "secretName": "s", "caSecretName": "c"}, "path": "a"}
    redis = {"enabled": False, "secretRef": {"name": "a"}, "caSecretName": "c"}
    tls = msgspec.structs.replace(REF, tls_mode="require", https=True)
    objects = [*rendered({"restoreFrom": place}, tls).values()]
    objects += rendered({"redis": redis, "restoreFrom": {"claimName": "b", "path": "a"}}).values()
    pods = [obj["spec"]["template"]["spec"] for obj in objects if obj["kind"] == "StatefulSet"]
    assert len(pods) == 12
    for pod in pods:
        for volume in pod["volumes"]:
            assert problems(template(volumes=[volume])), volume
        for container in pod["containers"] + pod.get("initContainers", []):
            assert problems(template(containers=[SIDECAR | {"name": container["name"]}]))
            for mount in container["volumeMounts"]:
                assert problems(main(volumeMounts=[mount])), mount
        for variable in pod["containers"][0].get("env", ()):
            tunable = variable["name"].startswith(("LOG_", "GF_"))
            assert bool(problems(main(env=[variable]))) != tunable, variable


def test_overrides_turned_off__only_metadata_and_placement_are_accepted():
    labels = {"cache": {"podTemplate": {"metadata": {"labels": {"a": "b"}}}}}
    assert problems(sample("placement") | labels, allow=False) == []
    refused = problems(sample("overrides"), allow=False)
    assert len(refused) == 3
    assert refused[0].endswith("ALLOW_POD_OVERRIDES=0; remove serviceAccountName, securityContext")


def test_storage_class_of_a_component__overrides_the_clusters():
    objects = rendered(sample("placement"))
    classes = {
        part: objects["StatefulSet", f"demo-{part}"]["spec"]["volumeClaimTemplates"][0]["spec"]
        for part in ("lock", "queue")
    }
    assert [each["storageClassName"] for each in classes.values()] == ["standard", "local-nvme"]


def test_external_service__only_the_client_service_and_its_policy_change():
    service = sample("platform")["lock"]["service"]
    plain = rendered()
    changed = rendered(
        {"lock": {"service": service}, "monitoring": {"grafana": {"service": service}}}
    )
    assert {key for key in plain if plain[key] != changed[key]} == {
        ("Service", "demo-lock"), ("NetworkPolicy", "demo-nodes"),
        ("Service", "demo-grafana"), ("NetworkPolicy", "demo-grafana"),
    }  # fmt: skip
    lock = changed["Service", "demo-lock"]
    assert lock["metadata"]["annotations"] == service["annotations"]
    assert lock["spec"]["type"] == "LoadBalancer"
    assert lock["spec"]["loadBalancerSourceRanges"] == ["10.0.0.0/8"]
    for name, port in (("demo-nodes", 8000), ("demo-grafana", 3000)):
        rules = changed["NetworkPolicy", name]["spec"]["ingress"]
        assert [rule["ports"][0]["port"] for rule in rules if "from" not in rule] == [port]


@pytest.mark.parametrize(
    ("switch", "kind"),
    [("disruptionBudgets", "PodDisruptionBudget"), ("networkPolicies", "NetworkPolicy")],
)
def test_policy_turned_off__exactly_that_kind_is_omitted(switch, kind):
    restore = {"restoreFrom": {"claimName": "b", "path": "a"}}
    plain = rendered(restore)
    assert rendered(restore | {"policies": {switch: True}}) == plain
    expected = {key: obj for key, obj in plain.items() if key[0] != kind}
    assert rendered(restore | {"policies": {switch: False}}) == expected != plain
