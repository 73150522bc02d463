"""The application pod, the queue and the user of the manual's Kubernetes pages work."""

from __future__ import annotations

import re

import pytest
import yaml
from manual import ROOT, examples
from waiting import wait_until

pytestmark = pytest.mark.kube


@pytest.mark.smoke
def test_application_pod__from_the_manual__holds_the_lock(demo) -> None:
    page = ROOT / "docs/operations/kubernetes.md"
    (pod,) = (yaml.safe_load(each.text) for each in examples(page) if each.file == "app.yaml")
    pod["spec"]["containers"][0]["image"] = demo.resource()["spec"]["image"]
    namespace = ("-n", demo.namespace)

    def logged_token() -> re.Match[str] | None:
        logs = demo.kubectl.run(*namespace, "logs", "app").stdout
        return re.search(r"^fencing token (\d+)$", logs, re.MULTILINE)

    demo.kubectl.apply(pod, args=namespace)
    try:
        token = wait_until("the pod logs its fencing token", logged_token, 120)[1]
        dss_lock = (*namespace, "exec", "app", "--", "dss", "lock")
        assert "report" in demo.kubectl(*dss_lock, "list").split()
        competitor = demo.kubectl.run(*dss_lock, "run", "report", "--", "true")
        assert competitor.returncode != 0
        assert re.search(rf"Held by .*token {token}\b", competitor.stderr)
    finally:
        demo.kubectl(*namespace, "delete", "pod", "app", "--now")


@pytest.mark.smoke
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
