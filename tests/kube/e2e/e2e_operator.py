"""Install, control and inspect the operator under test."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import yaml
from e2e_kubectl import Kubectl, Object, forwarded, log, pod_ready

from dss import __version__
from helpers.waiting import wait_until
from tools.cluster.http import http

SYSTEM: Final = "dss-system"
DEPLOYMENT: Final = "dss-operator"
DEFAULT_NODE_IMAGE: Final = f"dss-node:{__version__}"
DEFAULT_OPERATOR_IMAGE: Final = f"dss-operator:{__version__}"
NODE_IMAGE: Final = os.environ.get("E2E_NODE_IMAGE", DEFAULT_NODE_IMAGE)
OPERATOR_IMAGE: Final = os.environ.get("E2E_OPERATOR_IMAGE", DEFAULT_OPERATOR_IMAGE)
USER: Final = f"system:serviceaccount:{SYSTEM}:{DEPLOYMENT}"
"""The operator's user name in the audit log."""
METRICS_PORT: Final = 8_080
TICK_S: Final = 10.0
"""The reconcile interval. It is below the default of 30 s because many tests wait for it."""


class Operator:
    """An operator that is installed with `kubectl apply -k`."""

    def __init__(self, kubectl: Kubectl, scratch: Path, base: str = "manifests") -> None:
        self.kubectl, self._scratch, self.base = kubectl, scratch, base

    def folder(self) -> str:
        """Return the directory to pass to `kubectl -k`.

        By default, this is the manifests' directory. With a custom operator image, it is a
        generated kustomize overlay that selects the image.
        """
        if OPERATOR_IMAGE == DEFAULT_OPERATOR_IMAGE:
            return self.base
        name, _, tag = OPERATOR_IMAGE.rpartition(":")
        above = os.path.relpath(Path(self.base).resolve(), self._scratch)
        overlay = {
            "apiVersion": "kustomize.config.k8s.io/v1beta1",
            "kind": "Kustomization",
            "resources": [above],
            "images": [{"name": "dss-operator", "newName": name, "newTag": tag}],
        }
        (self._scratch / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
        return str(self._scratch)

    def install(self) -> str:
        output = self.kubectl("apply", "-k", self.folder())
        self.wait()
        return output

    def uninstall(self) -> None:
        """Delete the installation except the CRDs, whose deletion would remove all DSSClusters."""
        rendered = yaml.safe_load_all(self.kubectl("kustomize", self.folder()))
        objects = [obj for obj in rendered if obj["kind"] != "CustomResourceDefinition"]
        # The admission policies protect the namespace only while it has this label.
        self.kubectl.run("label", "namespace", SYSTEM, "app.kubernetes.io/name-")
        self.kubectl(
            "delete", "-f", "-", "--ignore-not-found", "--timeout=300s",
            stdin=yaml.safe_dump_all(objects), timeout_s=310,
        )  # fmt: skip

    def wait(self, timeout_s: float = 300.0) -> None:
        """Wait until the Deployment's rollout is complete."""
        self.kubectl(
            "-n", SYSTEM, "rollout", "status", f"deployment/{DEPLOYMENT}",
            f"--timeout={timeout_s:.0f}s", timeout_s=timeout_s + 10,
        )  # fmt: skip

    def deployment(self) -> Object:
        return self.kubectl.get("-n", SYSTEM, "deployment", DEPLOYMENT)

    def pods(self) -> list[Object]:
        selector = self.deployment()["spec"]["selector"]["matchLabels"]
        labels = ",".join(f"{key}={value}" for key, value in selector.items())
        return self.kubectl.items("-n", SYSTEM, "pods", "-l", labels)

    def pod(self) -> str:
        """Wait for a ready operator pod and return its name."""

        def ready() -> list[str]:
            return [p["metadata"]["name"] for p in self.pods() if pod_ready(p)]

        return wait_until("an operator pod is ready", ready)[0]

    def scale(self, replicas: int) -> None:
        self.kubectl("-n", SYSTEM, "scale", f"deployment/{DEPLOYMENT}", f"--replicas={replicas}")
        if replicas:
            self.wait()
        else:
            wait_until("the operator's pods are gone", lambda: not self.pods())

    def set_env(self, **values: str) -> None:
        """Set environment variables (an empty value unsets one), and wait for the new pod."""
        assignments = [f"{name}={value}" if value else f"{name}-" for name, value in values.items()]
        self.kubectl("-n", SYSTEM, "set", "env", f"deployment/{DEPLOYMENT}", *assignments)
        self.wait()
        wait_until("the old operator pod is gone", lambda: len(self.pods()) == 1)
        log(f"operator restarted with {' '.join(assignments)}")

    @contextmanager
    def downgraded(self, image: str, namespace: str) -> Iterator[None]:
        """Run an earlier release for one namespace, and restore the current one afterwards.

        An earlier release must not see the other clusters, because it would undo their Redis pairs.
        """
        self.set_env(WATCH_NAMESPACE=namespace)
        try:
            self.kubectl("-n", SYSTEM, "set", "image", f"deployment/{DEPLOYMENT}", f"*={image}")
            self.wait()
            wait_until("only the released operator runs", lambda: len(self.pods()) == 1)
            yield
        finally:
            self.install()
            self.set_env(WATCH_NAMESPACE="")

    def logs(self, *args: str) -> str:
        return self.kubectl("-n", SYSTEM, "logs", f"deployment/{DEPLOYMENT}", *args)

    def metrics(self) -> Metrics:
        with forwarded(self.kubectl, SYSTEM, f"pod/{self.pod()}", METRICS_PORT) as url:
            response = http("GET", f"{url}/metrics")
        assert response.status == 200, response.body
        return Metrics(response.body.decode())


class Metrics:
    """The parsed samples of a Prometheus scrape."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._samples: list[tuple[str, dict[str, str], float]] = []
        for line in text.splitlines():
            found = re.match(r"([a-zA-Z_:][\w:]*)(?:\{(.*)\})? (\S+)", line)
            if found and not line.startswith("#"):
                labels = dict(re.findall(r'(\w+)="([^"]*)"', found[2] or ""))
                self._samples.append((found[1], labels, float(found[3])))

    def sum(self, name: str, **labels: str) -> float:
        """Return the sum of all series of metric `name` that have these labels."""
        return sum(value for found, have, value in self._samples
                   if found == name and labels.items() <= have.items())  # fmt: skip

    def names(self) -> set[str]:
        return {name for name, _, _ in self._samples}

    def by(self, name: str, label: str) -> dict[str, Any]:
        found: dict[str, float] = {}
        for sample, labels, value in self._samples:
            if sample == name:
                found[labels.get(label, "")] = found.get(labels.get(label, ""), 0.0) + value
        return found
