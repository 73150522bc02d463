"""DSSQueues and DSSUsers, on the cluster of examples/kubernetes. The last test deletes it."""

import base64
import json
import os
import re
import time

import pytest
import yaml
from e2e_dss import NAMESPACE, Cluster
from e2e_kubectl import ROOT, condition, log, pod_ready
from e2e_operator import DEPLOYMENT, NODE_IMAGE, SYSTEM

from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

SHOP, TEAM = f"{NAMESPACE}-shop", f"{NAMESPACE}-team"
QUEUE = "mail/outgoing"


@pytest.fixture(scope="module")
def shop(kubectl, operator, tmp_path_factory):
    """Apply the example, with only its namespace and images changed."""
    for namespace in (SHOP, TEAM):
        kubectl.delete_namespace(namespace)
        kubectl.namespace(namespace)
    folder, (name, _, tag) = tmp_path_factory.mktemp("example"), NODE_IMAGE.rpartition(":")
    image = [{"op": "add", "path": "/spec/image", "value": NODE_IMAGE}]
    overlay = {
        "namespace": SHOP,
        "resources": [os.path.relpath(ROOT / "examples/kubernetes", folder)],
        "images": [{"name": "dss-node", "newName": name, "newTag": tag}],
        "patches": [{"target": {"kind": "DSSCluster"}, "patch": json.dumps(image)}],
    }
    (folder / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
    kubectl("apply", "-k", str(folder))
    cluster = Cluster(kubectl, "shop", SHOP)
    cluster.wait()
    kubectl("-n", SHOP, "rollout", "status", "deployment/mailer", timeout_s=300)
    log(kubectl("-n", SHOP, "get", "dssqueues,dssusers", "-o", "wide"))
    yield cluster
    cluster.close()
    for namespace in (SHOP, TEAM):
        kubectl.delete_namespace(namespace, wait_s=0)


def workers(kubectl):
    pods = kubectl.items("-n", SHOP, "pods", "-l", "app=mailer")
    return {pod["metadata"]["name"] for pod in pods if pod_ready(pod)}


def dss(kubectl, token, *words):
    """Run the command line in the worker's pod, with another token."""
    shell = ("sh", "-c", 'read -r DSS_TOKEN; exec dss "$@"', "dss", *words)
    pod = min(workers(kubectl))
    return kubectl.run("-n", SHOP, "exec", "-i", pod, "--", *shell, stdin=f"{token}\n")


def wait_revoked(kubectl, token):
    def is_refused():
        return "not known here" in dss(kubectl, token, "queue", "list").stderr

    wait_until("the token is refused", is_refused, 180)


def secret(kubectl, name, key="DSS_TOKEN", namespace=SHOP):
    return base64.b64decode(kubectl.get("-n", namespace, "secret", name)["data"][key]).decode()


def resource(kind, name, **spec):
    return {
        "apiVersion": "dss.io/v1alpha1",
        "kind": kind,
        "metadata": {"name": name, "namespace": TEAM},
        "spec": {"cluster": "shop", "clusterNamespace": SHOP} | spec,
    }


def wait_reason(kubectl, kinds, *expected, namespace=TEAM):
    def have_them():
        found = kubectl.items("-n", namespace, kinds)
        return {condition(each, "Ready", "reason") for each in found} == set(expected)

    wait_until(f"{kinds} are {expected}", have_them, 240)


def containers(cluster):
    return [pod["status"]["containerStatuses"][0]["containerID"] for pod in cluster.pods().values()]


def test_example__processes_tasks_through_a_token_rotation_without_an_error(shop, kubectl):
    (first,), old, nodes = workers(kubectl), secret(kubectl, "mailer"), containers(shop)
    count, began = 500, time.monotonic()
    with kubectl.process("-n", SHOP, "logs", "--follow", first) as follower:
        try:
            kubectl("-n", SHOP, "exec", first, "--", "python", "mailer.py", str(count))
            kubectl("-n", SHOP, "annotate", "dssuser", "mailer", "dss.io/rotate-token=1")
            before = follower.communicate(timeout=240)[0]
        finally:
            follower.kill()
    (second,) = workers(kubectl) - {first}
    wait_revoked(kubectl, old)
    kubectl("-n", SHOP, "exec", second, "--", "python", "mailer.py", "1")

    def delivered():
        text = before + kubectl("-n", SHOP, "logs", second)
        assert not re.search("error|traceback|token", text, re.IGNORECASE), text
        return sorted(map(int, re.findall(r"delivered mail (\d+)", text)))

    wait_until("every task has run once", lambda: delivered() == [0, *range(count)], 240)
    log(f"the first worker ran {before.count('delivered')} of {count} tasks")
    assert time.monotonic() - began >= count / 5, "the rate limit was exceeded"
    wait_reason(kubectl, "dssqueues,dssusers", "AsDeclared", namespace=SHOP)
    assert (workers(kubectl), containers(shop)) == ({second}, nodes)


def test_user_renamed__the_worker_is_replaced_without_an_error(shop, kubectl):
    def rename(old, new):
        spec = kubectl.get("-n", SHOP, "dssuser", old)["spec"] | {"secretName": "mailer"}
        user = resource("DSSUser", new, **spec) | {"metadata": {"name": new, "namespace": SHOP}}
        kubectl("-n", SHOP, "delete", "dssuser", old, "--wait=false")
        kubectl.apply(user)

    # The second rename restores the name that the other tests use.
    for old, new in (("mailer", "sender"), ("sender", "mailer")):
        (first,), token = workers(kubectl), secret(kubectl, "mailer")
        with kubectl.process("-n", SHOP, "logs", "--follow", "--tail=0", first) as follower:
            try:
                rename(old, new)
                output = follower.communicate(timeout=240)[0]
            finally:
                follower.kill()
        assert not re.search("error|traceback|token", output, re.IGNORECASE), output
        wait_reason(kubectl, "dssusers", "AsDeclared", namespace=SHOP)
        (second,) = workers(kubectl) - {first}
        pod = kubectl.get("-n", SHOP, "pod", second)
        assert pod["status"]["containerStatuses"][0]["restartCount"] == 0
        (owner,) = kubectl.get("-n", SHOP, "secret", "mailer")["metadata"]["ownerReferences"]
        assert owner["name"] == new
        wait_revoked(kubectl, token)
        kubectl("-n", SHOP, "exec", second, "--", "python", "mailer.py", "1")


@pytest.mark.parametrize("order", ["sender first", "resource first"])
def test_queue_and_sender_in_either_order__the_queue_is_as_declared(shop, kubectl, order):
    token, name = secret(kubectl, "mailer"), f"mail/{order.split()[0]}"
    settings = {"ordered": True, "rate": {"count": 1}}
    queue = resource("DSSQueue", "late", queueName=name, reclaim="Delete", settings=settings)
    queue["metadata"]["namespace"] = SHOP
    admin = secret(kubectl, "shop-tokens", "admin")

    def send():
        assert dss(kubectl, token, "queue", "create", name).returncode == 0
        for body in "12":
            assert dss(kubectl, token, "queue", "send", name, body, "--key", "a").returncode == 0

    def stats():
        found = json.loads(dss(kubectl, admin, "queue", "stats", name, "--json").stdout)
        return found["ready"], found["behind"]

    steps = [send, lambda: kubectl.apply(queue)]
    for step in steps if order == "sender first" else reversed(steps):
        step()
    kubectl("-n", SHOP, "wait", "dssqueue/late", "--for=condition=Ready", "--timeout=90s")
    assert stats() == (1, 1)
    assert "created again" in dss(kubectl, admin, "queue", "delete", name, "--yes").stdout
    send()
    assert stats() == (1, 1)
    kubectl("-n", SHOP, "delete", "dssqueue", "late")
    assert dss(kubectl, admin, "queue", "stats", name).returncode != 0


def test_admin_token__is_rotated_and_cannot_change_a_declared_setting(shop, kubectl):
    old = secret(kubectl, "shop-tokens", "admin")
    shop.patch({"auth": {"overlapSeconds": 0}})
    kubectl("-n", SHOP, "annotate", "dss", "shop", "dss.io/rotate-admin-token=1")
    wait_revoked(kubectl, old)
    new = secret(kubectl, "shop-tokens", "admin")
    change = dss(kubectl, new, "queue", "create", QUEUE, "--rate", "100/s")
    assert f"DSSQueue {SHOP}/mail" in change.stderr


def test_team__serves_itself_once_it_is_admitted(shop, kubectl):
    nodes = containers(shop)
    for user, role in (("ann", "admin"), ("vic", "view")):
        kubectl(
            "-n", TEAM, "create", "rolebinding", user, f"--clusterrole={role}", f"--user={user}"
        )
        kubectl("-n", TEAM, "get", "dss,dssbackups,dssqueues,dssusers", f"--as={user}")
    for denied in (("create", "--as=vic"), ("patch", "--subresource=status", "--as=ann")):
        assert kubectl.run("-n", TEAM, "auth", "can-i", *denied, "dssusers").stdout.strip() == "no"
    settings = {"fair": True, "keyRate": {"count": 2}, "deadLetterQueue": "team-kept"}
    kubectl.apply(
        resource("DSSQueue", "team-jobs", settings=settings, reclaim="Delete"),
        resource("DSSQueue", "team-kept", settings={"partitions": 2}),
        *(resource("DSSUser", f"app-{at}", rotation={"overlapSeconds": 900}) for at in range(100)),
        args=["--as=ann"],
    )
    wait_reason(kubectl, "dssqueues,dssusers", "Forbidden")
    shop.patch({"auth": {"namespaces": [{"name": TEAM, "prefixes": ["team-"]}]}})
    wait_reason(kubectl, "dssqueues,dssusers", "AsDeclared")
    log("100 users are ready")
    old = secret(kubectl, "app-99", namespace=TEAM)
    kubectl("-n", TEAM, "annotate", "dssusers", "--all", "dss.io/rotate-token=1")
    wait_until("a new token", lambda: secret(kubectl, "app-99", namespace=TEAM) != old, 180)
    new = secret(kubectl, "app-99", namespace=TEAM)
    for token in (old, new):
        assert dss(kubectl, token, "queue", "send", "team-kept", "1").returncode == 0
    assert "does not allow" in dss(kubectl, new, "queue", "send", QUEUE, "1").stderr

    kubectl("-n", TEAM, "delete", "dssqueues", "--all")

    def left():
        items = json.loads(dss(kubectl, new, "queue", "list", "--json").stdout)["items"]
        return [(each["name"], each["ready"], each.get("managed_by")) for each in items]

    wait_until("one queue is released", lambda: left() == [("team-kept", 2, None)], 60)
    kubectl("-n", TEAM, "delete", "dssusers", "--all", "--wait=false")
    wait_revoked(kubectl, new)
    assert containers(shop) == nodes


def test_operator_without_the_permissions__manages_the_cluster(shop, kubectl, operator):
    role = kubectl.get("clusterrole", DEPLOYMENT)
    rules = [r for r in role["rules"] if not r["resources"][0].startswith(("dssuser", "dssqueue"))]
    kubectl.patch(SYSTEM, "clusterrole", DEPLOYMENT, {"rules": rules})
    try:
        operator.scale(0)
        kubectl("-n", SHOP, "delete", "pdb", "shop-lock")
        operator.scale(1)
        wait_until("the budget is back", lambda: kubectl.find("-n", SHOP, "pdb", "shop-lock"), 120)
        assert "cannot list DSSUsers" in operator.logs()
        assert ".mailer." in secret(kubectl, "shop-auth", "tokens.json")
    finally:
        kubectl.patch(SYSTEM, "clusterrole", DEPLOYMENT, {"rules": role["rules"]})


def python(kubectl, pod, code):
    return kubectl("-n", SHOP, "exec", pod, "--", "python", "-c", code).strip()


def logs(kubectl, pod):
    return kubectl.run("-n", SHOP, "logs", pod).stdout


def start_worker_pod(kubectl, name, code):
    """Start a pod like the example's, whose process 1 is a worker of the module `code`."""
    spec = kubectl.get("-n", SHOP, "deployment", "mailer")["spec"]["template"]["spec"]
    spec["volumes"] = [{"name": "code", "configMap": {"name": name}}]
    common = {"apiVersion": "v1", "metadata": {"name": name, "namespace": SHOP}}
    kubectl.apply(
        common | {"kind": "ConfigMap", "data": {"mailer.py": code}},
        common | {"kind": "Pod", "spec": spec},
    )


def test_worker_deleted_while_it_imports__exits_at_once(shop, kubectl):
    start_worker_pod(kubectl, "slow", "import time; print('importing'); time.sleep(3600)")
    wait_until("the worker imports", lambda: "importing" in logs(kubectl, "slow"), 240)
    began = time.monotonic()
    kubectl("-n", SHOP, "delete", "pod", "slow", timeout_s=240)
    assert time.monotonic() - began < 60, "only SIGKILL, after 75 s, has ended the worker"


ORPHANS = """
import subprocess
from dss.client import sync
worker = sync.Worker(sync.connect(), queue="mail/orphans")
for _ in range(5):
    subprocess.run("sleep 0.1 &", shell=True, capture_output=True)
print("the orphans have exited")
"""


def test_worker_as_process_1__leaves_no_zombies(shop, kubectl):
    start_worker_pod(kubectl, "orphans", ORPHANS)
    wait_until("the orphans exit", lambda: "have exited" in logs(kubectl, "orphans"), 240)
    states = ("sh", "-c", "grep -hs ^State: /proc/[0-9]*/status; true")

    def has_no_zombie():
        return "zombie" not in kubectl("-n", SHOP, "exec", "orphans", "--", *states)

    wait_until("no zombie is left", has_no_zombie, 30)
    kubectl("-n", SHOP, "delete", "pod", "orphans")


def test_rollout_during_long_tasks__one_finishes_and_a_longer_one_starts_again(shop, kubectl):
    """This test leaves a task running, so only the deletion of the cluster may follow it."""
    (first,) = workers(kubectl)
    with kubectl.process("-n", SHOP, "logs", "--follow", first) as follower:
        try:
            python(kubectl, first, "from mailer import newsletter as n; n.send(3600); n.send(58)")
            wait_until("both tasks run", lambda: logs(kubectl, first).count("began a") == 2, 60)
            kubectl("-n", SHOP, "rollout", "restart", "deployment/mailer")
            before = follower.communicate(timeout=300)[0]
        finally:
            follower.kill()
    assert "finished a newsletter of 58 s" in before
    (second,) = workers(kubectl) - {first}
    wait_until("the longer task runs again", lambda: "of 3600 s" in logs(kubectl, second), 120)
    assert "of 58 s" not in logs(kubectl, second)
    kubectl("-n", SHOP, "scale", "deployment/mailer", "--replicas=0")
    # The worker may first use its whole grace period.
    kubectl("-n", SHOP, "delete", "pod", second, "--ignore-not-found", timeout_s=240)


def test_cluster_is_gone__namespaces_can_be_deleted(shop, kubectl):
    shop.patch({"auth": {"namespaces": [{"name": TEAM, "prefixes": ["team-"]}]}})
    kubectl.patch(SHOP, "dssqueue", "mail", {"spec": {"reclaim": "Delete"}})
    kubectl.apply(resource("DSSQueue", "team-last", reclaim="Delete"), resource("DSSUser", "last"))
    wait_reason(kubectl, "dssqueues,dssusers", "AsDeclared")
    kubectl.delete_namespace(SHOP)
    wait_reason(kubectl, "dssqueues,dssusers", "NoCluster")
    kubectl.delete_namespace(TEAM)
