"""The operator's settings, which are read from environment variables.

Invalid values stop the process before it connects to anything, with one line per variable and exit
code 78.
"""

import os
import re
import socket
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.deploy.model import KUBE_DEFAULTS
from dss.deploy.spec import Image

EXIT_CONFIG: Final = 78


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's configuration. `VARIABLES` maps environment variables to these fields."""

    watch_namespaces: tuple[str, ...] = ()
    """The namespaces to watch, or empty for all.

    The setting limits everything that the operator reads and writes, because an installation for
    specific namespaces has no permissions in others.
    """

    pod_namespace: str = "dss-system"
    """The operator's own namespace, from the downward API. The default matches the manifests.

    The leader election Lease is in this namespace, and the clusters' NetworkPolicies allow traffic
    from the operator's pods in it.
    """

    pod_id: str = ""
    """The identity for leader election. It comes from the downward API, so that a restarted
    container reacquires its Lease immediately. The default is the host name and process ID.
    """

    pod_ip: str = ""
    """The pod's IP address, from the downward API. It selects IPv4 or IPv6 for the listeners."""

    node_image: str = KUBE_DEFAULTS.image
    """The image of a new cluster without `spec.image`. Existing clusters keep their image."""

    allow_test_mode: bool = False
    """Whether the dss.io/test-mode annotation and the DSS_TEST_* variables take effect. Off by
    default, so that an annotation cannot force a production cluster into a split vote.
    """

    allow_pod_overrides: bool = True
    """Whether a `podTemplate` may set more than labels, annotations and placement."""

    resync_s: float = 30.0
    """The seconds between periodic reconciles.

    Drift in kinds of object that the operator does not watch is repaired within this time. The
    default makes about 15 reads every 30 s, which is a light load for the API server.
    """

    sample_s: float = 5.0
    """The maximum seconds between two polls of the nodes.

    A sixth of `spec.remediation.windowSeconds` is used if that is shorter, so that the diagnosis of
    a stuck election gets more than the three samples that it needs.
    """

    lease_s: float = 15.0
    """The Lease duration in seconds, and so the failover time of the operator. The holder tries to
    renew three times per duration, so one lost renewal does not cause a failover.
    """

    metrics_port: int = 8_080
    """The port of /metrics, or 0 to disable it. The default is the usual one for controllers."""

    health_port: int = 8_081
    """The port of /healthz (kopf's liveness endpoint), or 0 to disable it."""

    parallel: int = 8
    """The most concurrent reconciles. This bounds memory: each holds about 40 objects."""

    log_level: str = "INFO"
    log_format: str = "text"
    """The log format: `text` or `json`."""

    exit_at_call: int = 0
    """Makes the process exit at a chosen Kubernetes API call, for crash tests. 0 disables it.

    The value 2n-1 exits just before the n-th call, and 2n just after it. The exit code is 137, as
    if the process were killed. The setting requires ALLOW_TEST_MODE.
    """

    @property
    def bind_host(self) -> str:
        """The wildcard address on which /healthz and /metrics listen, in URL form."""
        return "[::]" if ":" in self.pod_ip else "0.0.0.0"  # noqa: S104


def _text(value: str) -> str:
    return value.strip()


def _names(value: str) -> tuple[str, ...]:
    """Parse a comma-separated list of namespaces, and sort it.

    The leader election Lease is named after this list, and its name must not depend on the order.
    """
    names = tuple(sorted({name.strip() for name in value.split(",")}))
    if not all(re.fullmatch(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?", name) for name in names):
        raise ValueError("expected a comma-separated list of namespaces")
    return names


def _image(value: str) -> str:
    try:
        return str(msgspec.convert(value, Image))
    except msgspec.ValidationError:
        raise ValueError("expected an image reference like registry.example/name:tag") from None


def _flag(value: str) -> bool:
    if value not in ("0", "1"):
        raise ValueError("expected 0 or 1")
    return value == "1"


def _number(low: float, high: float) -> Callable[[str], float]:
    def parse(value: str) -> float:
        try:
            number = float(value)
        except ValueError:
            number = float("nan")
        if not low <= number <= high:
            raise ValueError(f"expected a number from {low:g} to {high:g}")
        return number

    return parse


def _integer(low: int, high: int) -> Callable[[str], int]:
    def parse(value: str) -> int:
        if not value.isascii() or not value.isdigit() or not low <= int(value) <= high:
            raise ValueError(f"expected an integer from {low} to {high}")
        return int(value)

    return parse


def _one_of(*choices: str, **aliases: str) -> Callable[[str], str]:
    known = {choice.lower(): choice for choice in choices} | aliases

    def parse(value: str) -> str:
        if value.lower() not in known:
            raise ValueError(f"expected one of {', '.join(choices)}")
        return known[value.lower()]

    return parse


VARIABLES: Final[Mapping[str, tuple[str, Callable[[str], Any]]]] = {
    "WATCH_NAMESPACE": ("watch_namespaces", _names),
    "POD_NAMESPACE": ("pod_namespace", _text),
    "POD_ID": ("pod_id", _text),
    "POD_IP": ("pod_ip", _text),
    "NODE_IMAGE": ("node_image", _image),
    "ALLOW_TEST_MODE": ("allow_test_mode", _flag),
    "ALLOW_POD_OVERRIDES": ("allow_pod_overrides", _flag),
    "TICK_S": ("resync_s", _number(1, 3_600)),
    "SAMPLE_S": ("sample_s", _number(0.5, 60)),
    "LEASE_S": ("lease_s", _number(3, 300)),
    "METRICS_PORT": ("metrics_port", _integer(0, 65_535)),
    "HEALTH_PORT": ("health_port", _integer(0, 65_535)),
    "PARALLEL": ("parallel", _integer(1, 100)),
    "LOG_LEVEL": ("log_level", _one_of("DEBUG", "INFO", "WARNING", "ERROR", warn="WARNING")),
    "LOG_FORMAT": ("log_format", _one_of("text", "json")),
    "DSS_TEST_EXIT_AT_CALL": ("exit_at_call", _integer(0, 1_000_000)),
}


def load_settings(environ: Mapping[str, str]) -> Settings:
    """Parse the settings from an environment. An empty variable counts as unset.

    Raises:
        ConfigProblem: with one line for each invalid variable.
    """
    values: dict[str, Any] = {}
    errors = []
    for name, (field, parse) in VARIABLES.items():
        text = environ.get(name, "").strip()
        if not text:
            continue
        try:
            values[field] = parse(text)
        except ValueError as error:
            errors.append(f"{name}: {error}, found {text!r}.")
    if values.get("exit_at_call") and not values.get("allow_test_mode"):
        errors.append("DSS_TEST_EXIT_AT_CALL: refused without ALLOW_TEST_MODE=1.")
    if errors:
        raise ConfigProblem("\n".join(errors))
    values.setdefault("pod_id", f"{socket.gethostname()}-{os.getpid()}")
    return Settings(**values)
