"""`kubectl dss` with a fake kubectl. The tests in tests/kube/e2e use the real one."""

import json
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from dss.cli.common.http import CliError
from dss.cli.kube.kubectl import BACKUPS, CLUSTERS, Kubectl, Object
from dss.cli.kube.main import main
from dss.cli.main import main as dss

Capture = pytest.CaptureFixture[str]


class FakeKubectl:
    """A fake kubectl that replaces `subprocess.run`. The context's namespace is `here`."""

    def __init__(self) -> None:
        self.clusters = ["here/demo"]
        self.backups: list[Object] = []
        self.state = "Succeeded"
        self.success: Object = {"path": "p", "bytes": 1}
        self.pod_status: Object = {}
        self.log = ""
        self.resources: list[Object] = []
        """The DSSQueues and DSSUsers."""
        self.refusal: Callable[[str], str] = lambda command: ""
        """Returns the error with which a command line fails, or "" if it succeeds."""
        self.move: Object = {}
        self.conditions: list[Object] = []
        self.done: list[tuple[str, str]] = []
        """The (command line, standard input) of every call other than `get`."""

    def run(self, command: list[str], **options: Any) -> subprocess.CompletedProcess[bytes]:
        if error := self.refusal(" ".join(command)):
            return subprocess.CompletedProcess(command, 1, b"", error.encode())
        if "get" in command:
            return subprocess.CompletedProcess(command, 0, json.dumps(self._get(command)).encode())
        self.done.append((" ".join(command), options["input"].decode()))
        return subprocess.CompletedProcess(
            command, 0, self.log.encode() if "logs" in command else b""
        )

    def _get(self, command: list[str]) -> Object:
        named = [word.partition("=")[2] for word in command if word.startswith("--namespace")]
        if {"dssqueues.dss.io", "dssusers.dss.io"} & set(command):
            return {"items": [
                each for each in self.resources
                if f"{each['kind'].lower()}s.dss.io" in command
                and (each["metadata"]["namespace"] == named[-1] or "--all-namespaces" in command)
            ]}  # fmt: skip
        if CLUSTERS in command:
            return {"items": [
                {"apiVersion": "v", "metadata": {"namespace": namespace, "name": name},
                 "spec": {"auth": {"enabled": True, "namespaces": [{"name": "shop"}]}},
                 "status": {"conditions": self.conditions}}
                for namespace, name in (each.split("/") for each in self.clusters)
                if namespace in (named or ["here"]) or "--all-namespaces" in command
            ]}  # fmt: skip
        if BACKUPS in command:
            ready = {"type": "Ready", "reason": self.state, "message": "its words"}
            status = {"conditions": [ready, *self.conditions], "lastSuccessfulBackup": self.success}
            return {"items": self.backups, "status": status}
        if "configmap" in command:  # the operator finishes a move as soon as it is requested
            phase = self.state if self.done else "Succeeded"
            move = {"member": "lock-1", "started": len(self.done), "phase": phase} | self.move
            return {"metadata": {"annotations": {"dss.io/move": json.dumps(move)}}}
        if "pod" in command:
            return {"status": self.pod_status}
        if "secret" in command:
            return {"data": {"admin": "c2VzYW1l"}}
        return {"items": [{"metadata": {"name": "demo-lock-1"}, "status": {"phase": "Running"}}]}


@pytest.fixture
def kubectl(monkeypatch: pytest.MonkeyPatch) -> FakeKubectl:
    fake = FakeKubectl()
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr("subprocess.run", fake.run)
    return fake


@pytest.mark.parametrize(
    ("clusters", "words", "expected"),
    [
        ("here/a there/b", "status", "here/a:"),
        ("there/b", "status", "there/b:"),
        ("here/a there/b", "-c b status", "there/b:"),
        ("here/a there/b", "status -n there", "there/b:"),
        ("here/a here/b", "status", "Choose one: -n here -c a, -n here -c b"),
        ("there/b", "-n here status", "no DSSCluster in the namespace here"),
        ("", "status", "no DSSCluster in any namespace"),
    ],
)
def test_cluster__is_found_and_never_guessed(
    kubectl: FakeKubectl, capsys: Capture, clusters: str, words: str, expected: str
) -> None:
    kubectl.clusters = clusters.split()
    assert main(words.split()) != 0, "none is ready"
    assert expected in "".join(capsys.readouterr())


def test_token_value__never_appears_in_listings_or_command_lines(
    kubectl: FakeKubectl, capsys: Capture
) -> None:
    assert main(["tokens", "--json"]) == main(["--context=other", "replace", "lock-2"]) == 0
    ((command, stdin),) = kubectl.done
    assert "sesame" not in command + capsys.readouterr().out
    assert "--context=other" in command
    assert stdin == "sesame\n"
    assert main(["tokens", "admin"]) == 0
    assert capsys.readouterr().out == "sesame\n"


def test_promote__names_the_server_as_the_cache_nodes_do(kubectl: FakeKubectl) -> None:
    assert main(["promote", "redis-2", "--force"]) == 0
    ((command, _),) = kubectl.done
    assert re.search(r"store promote \w+-redis-2\.\w+\.svc --force", command)


@pytest.mark.parametrize(
    "words", ["logs locks", "hand-over cache-1", "tokens root", "move lock-9", "backup"]
)
def test_unknown_or_missing_target__is_a_usage_error(kubectl: FakeKubectl, words: str) -> None:
    assert main(words.split()) == 2
    assert kubectl.done == []


@pytest.mark.parametrize(
    ("state", "code"), [("Succeeded", 0), ("Failed", 1), ("MissingDependency", 1), ("Stalled", 75)]
)
def test_backup__uses_the_destination_of_the_schedule(
    kubectl: FakeKubectl, state: str, code: int
) -> None:
    spec = {"cluster": "demo", "to": {"claimName": "c"}, "resources": {}, "timeoutSeconds": 60}
    spec["podTemplate"] = {"spec": {"serviceAccountName": "backups"}}
    spec |= {"exclude": ["results"], "requireComplete": False}
    kubectl.backups = [{"metadata": {"name": "n"}, "spec": spec | {"schedule": "@daily"}}]
    kubectl.state = state
    assert main(["backup", "--wait=0.000001"]) == code
    assert json.loads(kubectl.done[0][1])["spec"] == spec | {"keep": 0}


def test_incomplete_backup__fails_unless_it_is_accepted(
    kubectl: FakeKubectl, capsys: Capture
) -> None:
    kubectl.success["cacheError"] = "no primary"
    assert main(["backup", "--claim=c"]) == 1
    assert main(["backup", "--claim=c", "--no-require-complete"]) == 0
    specs = [json.loads(stdin)["spec"] for _, stdin in kubectl.done]
    assert [spec.get("requireComplete") for spec in specs] == [None, False]
    assert capsys.readouterr().err.count("no primary") == 2


@pytest.mark.parametrize("status", ["True", "False", "Unknown"])
def test_backup__warns_unless_its_volume_is_retained(
    kubectl: FakeKubectl, capsys: Capture, status: str
) -> None:
    kubectl.conditions = [{"type": "VolumeRetained", "status": status, "message": "at risk"}]
    assert main(["backup", "--claim=c"]) == 0
    assert capsys.readouterr().err == ("" if status == "True" else "warning: at risk\n")


def _exited(code: int) -> Object:
    return {"containerStatuses": [{"name": "list", "state": {"terminated": {"exitCode": code}}}]}


def test_backups__lists_a_pvc_without_a_cluster_and_deletes_its_pod(
    kubectl: FakeKubectl, capsys: Capture, tmp_path: Path
) -> None:
    path = "shop/nightly/demo-20270101T030000Z-5f3a9c"
    (tmp_path / path).mkdir(parents=True)
    assert dss(["backups", str(tmp_path), "--json"]) == 0
    kubectl.clusters, kubectl.pod_status, kubectl.log = [], _exited(0), capsys.readouterr().out
    assert main(["backups", "-n", "shop", "--claim=kept"]) == 0
    row = capsys.readouterr().out.splitlines()[1].split()
    assert (row[0], row[-1]) == ("2027-01-01T03:00:00Z", path)
    pod = json.loads(kubectl.done[0][1])
    (volume,) = pod["spec"]["volumes"]
    assert volume["persistentVolumeClaim"] == {"claimName": "kept", "readOnly": True}
    assert f"--namespace=shop delete pod {pod['metadata']['name']}" in kubectl.done[-1][0]


@pytest.mark.parametrize(
    ("status", "log", "code"),
    [
        (_exited(1), '{"code": "storage_failed", "message": "the cause"}', 1),
        (_exited(2), "usage\nthe cause\n", 1),
        ({"conditions": [{"message": "the cause"}]}, "", 75),
    ],
)
def test_backups_pod_fails__the_cause_is_named_and_the_pod_is_deleted(
    kubectl: FakeKubectl, capsys: Capture, status: Object, log: str, code: int
) -> None:
    kubectl.pod_status, kubectl.log = status, log
    assert main(["backups", "--claim=kept", "--wait=0"]) == code
    assert ": the cause" in capsys.readouterr().err
    assert "delete pod" in kubectl.done[-1][0]


@pytest.mark.parametrize(("state", "code"), [("Succeeded", 0), ("Failed", 1), ("Running", 75)])
def test_move__annotates_the_pod_and_reports_the_result(
    kubectl: FakeKubectl, state: str, code: int
) -> None:
    kubectl.state = state
    assert main(["move", "lock-1", "--to=m4", "--wait=0.000001"]) == code
    assert "pod demo-lock-1 dss.io/move-to=m4" in kubectl.done[0][0]


def test_move__wakes_the_operator_if_the_user_may_annotate_the_cluster(
    kubectl: FakeKubectl,
) -> None:
    assert main(["move", "lock-1"]) == 0
    assert f"{CLUSTERS} demo dss.io/move-requested-at=2" in kubectl.done[1][0]
    kubectl.refusal = lambda command: "Forbidden" if "requested-at" in command else ""
    assert main(["move", "lock-1"]) == 0


def test_move_to_another_machine_is_running__is_not_reported_as_this_move(
    kubectl: FakeKubectl, capsys: Capture
) -> None:
    kubectl.move = {"phase": "Running", "target": "m3"}
    assert main(["move", "lock-1", "--to=m4", "--wait=0"]) == 75
    assert "lock-1 is moving to m3" in capsys.readouterr().err
    assert main(["move", "lock-1", "--to=m3", "--wait=0"]) == 0


@pytest.mark.parametrize("reason", ["Forming", "InvalidSpec"])
def test_operator_would_not_respond_to_a_move__is_refused_at_once(
    kubectl: FakeKubectl, reason: str
) -> None:
    kubectl.conditions = [{"type": "Progressing", "reason": reason, "message": ""}]
    assert (main(["move", "lock-1"]), kubectl.done) == (1, [])


def resource(path: str, reason: str, message: str = "why", cluster: str = "here/demo") -> Object:
    kind, namespace, name = path.split("/")
    spec = dict(zip(("clusterNamespace", "cluster"), cluster.split("/"), strict=True))
    ready = {"type": "Ready", "status": str(reason == "AsDeclared"), "observedGeneration": 1}
    conditions = [ready | {"reason": reason, "message": message}] if reason else []
    meta = {"namespace": namespace, "name": name, "generation": 1}
    return {"kind": kind, "metadata": meta, "spec": spec, "status": {"conditions": conditions}}


def unready(capsys: Capture) -> list[str]:
    main(["status", "--json"])
    out, errors = capsys.readouterr()
    assert errors == ""
    return [f"{each['name']} {each['reason']}" for each in json.loads(out)["unready_resources"]]


def test_status__lists_the_unready_queues_and_users_that_the_user_may_see(
    kubectl: FakeKubectl, capsys: Capture
) -> None:
    kubectl.resources = [
        resource("DSSQueue/here/new", ""),
        resource("DSSQueue/here/fine", "AsDeclared"),
        resource("DSSQueue/shop/mail", "Refused"),
        resource("DSSQueue/shop/foreign", "Refused", cluster="/demo"),
        resource("DSSUser/stranger/app", "Forbidden"),
    ]
    assert unready(capsys) == ["mail Refused", "app Forbidden", "new Waiting"]
    kubectl.refusal = lambda command: "(Forbidden)" if "--all-namespaces" in command else ""
    assert unready(capsys) == ["mail Refused", "new Waiting"]
    for error in ("(Forbidden)", "the server doesn't have a resource type"):
        kubectl.refusal = lambda command, text=error: text if "dssqueues" in command else ""
        assert unready(capsys) == ["app Forbidden"]


def test_status_with_many_refused_queues__is_bounded(kubectl: FakeKubectl, capsys: Capture) -> None:
    kubectl.resources = [resource(f"DSSQueue/here/q{n}", "Refused", "x" * 9_999) for n in range(50)]
    main(["status"])
    out = capsys.readouterr().out
    assert (out.count("Refused"), "and 30 more" in out, len(out) < 12_000) == (20, True, True)


def test_port_forward__works_without_select_and_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def printing(line: str) -> Kubectl:
        program = f"import time; print({line!r}, end='', flush=True); time.sleep(600)"
        return Kubectl([sys.executable, "-c", program])

    monkeypatch.delattr("select.select")  # on Windows it accepts only sockets
    with printing("Forwarding from 127.0.0.1:4711 -> 8000\n").port_forward("pod") as url:
        assert url == "http://127.0.0.1:4711"
    monkeypatch.setattr("dss.cli.kube.kubectl._FORWARD_TIMEOUT_S", 0.1)
    with pytest.raises(CliError, match="cannot port-forward"), printing("").port_forward("pod"):
        pass
