"""The commands of the Kubernetes tutorial succeed, and print what the page shows."""

import os
from contextlib import closing
from pathlib import Path

import pytest
import yaml
from e2e_dss import NAMESPACE
from e2e_kubectl import Kubectl, log
from e2e_operator import DEFAULT_NODE_IMAGE, NODE_IMAGE, Operator

from helpers.manual.examples import ROOT, Example, examples
from helpers.manual.shell import PATH, Shell, run_shell, save
from helpers.waiting import wait_until

pytestmark = pytest.mark.kube

PAGE = ROOT / "docs/start/kubernetes.md"


def follow(steps: list[Example], operator: Operator, namespace: str, folder: Path) -> None:
    """Run the steps with the images under test, in a context that selects `namespace`."""
    for name in ("manifests", "loadtest"):
        (folder / name).symlink_to(ROOT / name)
    config = folder / "kubeconfig"
    config.write_text(operator.kubectl("config", "view", "--minify", "--flatten"))
    Kubectl(str(config))("config", "set-context", "--current", f"--namespace={namespace}")
    env = os.environ | {"KUBECONFIG": str(config), "PATH": PATH}
    with closing(Shell(folder, 8_000, env)) as shell:
        shell.timeout_s = 600
        for step in steps:
            text = step.text.replace(DEFAULT_NODE_IMAGE, NODE_IMAGE)
            text = text.replace("-k manifests", f"-k {operator.folder()}")
            if step.file:
                save(step._replace(text=text), folder)
            elif step.needs != "installation":
                log(step.location)
                run_shell(shell, step._replace(text=text))


def test_whole_tutorial__works_and_leaves_nothing_behind(kubectl, operator, tmp_path) -> None:
    namespace = f"{NAMESPACE}-tutorial"
    kubectl.delete_namespace(namespace)
    kubectl.namespace(namespace)
    try:
        follow(examples(PAGE), operator, namespace, tmp_path)
        kinds = "pods,pvc,secrets,dss,dssbackups,dssqueues,dssusers"
        wait_until("nothing is left", lambda: not kubectl.items("-n", namespace, kinds), 120)
    finally:
        kubectl.delete_namespace(namespace, wait_s=0)


@pytest.mark.smoke
def test_queue_user_and_application__work_on_the_shared_cluster(demo, operator, tmp_path) -> None:
    lines = PAGE.read_text().splitlines()
    start, end = map(lines.index, ("## Declare a queue and a user", "## Kill the leader"))
    steps = [each for each in examples(PAGE) if start < each.line <= end]
    try:
        follow(steps, operator, demo.namespace, tmp_path)
    finally:
        demo.kubectl.run("-n", demo.namespace, "delete", "pod/app", "dssqueue/mail", "dssuser/shop")


def test_queue_and_user__from_the_manual__become_ready(demo) -> None:
    page, namespace = ROOT / "docs/operations/queues-and-users.md", ("-n", demo.namespace)
    resources = [yaml.safe_load(each.text) for each in examples(page) if "kind: DSS" in each.text]
    names = ("dssqueue/mail", "dssuser/shop")
    demo.kubectl.apply(*resources, args=namespace)
    try:
        wait = ("wait", "--for=condition=Ready", "--timeout=180s")
        demo.kubectl(*namespace, *wait, *names, timeout_s=200)
        assert "fair, 600/60s, 2 in flight per key" in demo.kubectl(*namespace, "get", "dssqueues")
    finally:
        demo.kubectl(*namespace, "delete", *names)
