"""The probes of a Redis pair's pods, run against real servers."""

import contextlib
import subprocess

import pytest
import redis

from dss.deploy.kube import ClusterRef
from dss.deploy.kube.redis import PASSWORD_PATH, redis_stateful_set
from dss.deploy.kube.tls import ANCHORS, BUNDLE, REDIS_TLS_PORT, TLS_PATH
from dss.deploy.model import DSSCluster
from dss.server.pki import pem
from helpers.inputs.certificate_chains import intermediate, leaf
from helpers.processes.backing_stores import redis_server, server_program
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until


class Server:
    def __init__(self, files, port):
        self.files, self.port, self.tls_port = files, port, free_port()
        self.client = redis.Redis("127.0.0.1", port, password="sesame")

    def passes(self, probe):
        ref = ClusterRef(name="demo", namespace="ns", uid="1", redis_stage="paired")
        pod = redis_stateful_set(DSSCluster(), ref)["spec"]["template"]["spec"]
        *shell, script = pod["containers"][0][f"{probe}Probe"]["exec"]["command"]
        local = {
            str(REDIS_TLS_PORT): self.tls_port,
            "redis-cli": f"{server_program().removesuffix('server')}cli -p {self.port}",
            PASSWORD_PATH: self.files,
            TLS_PATH: self.files,
        }
        for old, new in local.items():
            script = script.replace(old, str(new))
        return subprocess.run([*shell, script], check=False).returncode == 0

    def follow(self, port, *, tls):
        self.client.config_set("tls-replication", "yes" if tls else "no")
        self.client.replicaof("127.0.0.1", port)
        wait_until("the link is up", lambda: self.client.info()["master_link_status"] == "up")


@pytest.fixture
def servers(tmp_path, tmp_path_factory):
    (tmp_path / "password").write_text("sesame")
    settings = "--requirepass sesame --masterauth sesame --repl-diskless-sync-delay 0"
    with contextlib.ExitStack() as stack:
        started = (redis_server(tmp_path_factory.mktemp("data"), *settings.split()) for _ in "12")
        found = [Server(tmp_path, stack.enter_context(each)) for each in started]
        for server in found:
            stack.callback(server.client.close)
        yield found


def test_readiness__only_the_primary_and_an_admitted_standby_pass(servers):
    primary, standby = servers
    assert primary.passes("startup")
    assert not primary.passes("readiness")
    for server, is_ready in ((standby, False), (primary, True)):
        primary.client.config_set("masteruser", f"dss-{server.client.info()['run_id']}")
        assert primary.passes("readiness") == is_ready
    standby.follow(primary.port, tls=False)
    assert not standby.passes("readiness")
    standby.client.config_set("replica-priority", 1)
    assert standby.passes("readiness")
    standby.client.replicaof("127.0.0.1", primary.tls_port)  # which is closed
    assert not standby.passes("readiness")
    assert standby.passes("liveness")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("issuer", [intermediate(), None], ids=["intermediate", "self-signed"])
def test_bundle_without_a_root_ca__replicates_with_tls_and_later_without(servers, tmp_path, issuer):
    primary, standby = servers
    own = leaf(issuer, ["demo-redis.ns.svc"])
    files = own.files(issuer or own)
    files[ANCHORS] = pem.to_anchors(pem.parse_bundle(files[BUNDLE]).values()).encode()
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    assert all(server.passes("liveness") for server in servers)
    standby.follow(primary.tls_port, tls=True)
    for name in files:
        (tmp_path / name).unlink()
    assert all(server.passes("liveness") for server in servers)
    standby.follow(primary.port, tls=False)
