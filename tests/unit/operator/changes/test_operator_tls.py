"""The operator turns TLS on and off, and replaces certificates, CAs and the cluster secret.

helpers/in_process/operator/tls.py checks after every reconcile that all pods can still talk to each
other.
"""

import pytest
from msgspec.structs import replace

from dss.deploy import kube
from dss.server.pki import authority, pem
from helpers.in_process.operator.changes import scenario
from helpers.in_process.operator.tls import TlsLab, serving, user_secret
from helpers.marks import smoke_first

ON = {"enabled": True, "caOverlap": "1m"}
DAY_S = 86_400


def redis_restarts(lab):
    return [pod for pod, _ in lab.api.evictions].count("demo-redis-1")


@scenario
async def test_new_cluster__starts_in_require_and_no_pod_mounts_the_ca_key():
    lab = await serving(tls=ON)
    assert lab.modes() == {"require"}
    assert lab.api.evictions == []
    assert lab.status["endpoints"]["lock"] == "https://demo-lock.ns.svc:8000"
    assert lab.status["tls"].keys() == {
        "mode",
        "caConfigMap",
        "certificateExpiresAt",
        "caExpiresAt",
    }
    assert "SecretReplaced" not in lab.api.reasons()
    key = lab.secret("demo-ca-key")["ca.key"]
    for pod in lab.nodes.pods().values():
        names = [
            each["secret"]["secretName"] for each in pod["spec"]["volumes"] if "secret" in each
        ]
        assert not any(key in lab.secret(name).values() for name in names)
        assert not any("subPath" in each for each in pod["spec"]["containers"][0]["volumeMounts"])
    lab.api.forget_calls()
    await lab.run_rounds(2)
    assert lab.api.writes == []


@pytest.mark.slow
@pytest.mark.parametrize("writes", [0, 1, 3])
@scenario
async def test_on_and_off__passes_through_allow_and_leaves_nothing_behind(writes):
    lab = await serving()
    before = lab.state()
    if writes:
        lab.die_after(writes)
    lab.want(tls=ON)
    await lab.converge()
    assert lab.modes() == {"require"}
    assert [port["port"] for port in lab.api.get("services", "demo-redis")["spec"]["ports"]] == [
        6380
    ]
    assert "Repaired" not in lab.api.reasons()
    lab.want(tls={"enabled": False})
    await lab.converge()
    await lab.run_rounds(12)
    assert redis_restarts(lab) == 0
    assert (lab.modes(), lab.state()) == ({"off"}, before)
    assert "tls" not in lab.status
    assert lab.status["endpoints"]["lock"].startswith("http://")
    assert bool(lab.kills) == bool(writes)


@pytest.mark.slow
@scenario
async def test_redis_without_its_certificate__delays_require():
    lab = await serving()
    lab.nodes.frozen = {"redis-1"}
    lab.want(tls=ON | {"mode": "Require"})
    await lab.run_until(lambda: "Redis to load its certificate" in lab.message("Progressing"))
    await lab.run_rounds(5)
    assert lab.modes() == {"allow"}
    lab.nodes.frozen = set()
    await lab.converge()
    assert lab.modes() == {"require"}


@pytest.mark.slow
@scenario
async def test_redis_of_an_earlier_operator__restarts_only_when_tls_is_turned_on(monkeypatch):
    with monkeypatch.context() as earlier:
        render = kube.redis_stateful_set
        earlier.setattr(
            kube,
            "redis_stateful_set",
            lambda cluster, ref: render(cluster, replace(ref, redis_predates_tls=True)),
        )
        lab = await serving()
    await lab.run_rounds(5)
    assert redis_restarts(lab) == 0
    lab.want(tls=ON)
    await lab.converge()
    assert (lab.modes(), redis_restarts(lab)) == ({"require"}, 1)


@pytest.mark.slow
@scenario
async def test_plaintext_client__is_named_and_delays_require_unless_the_mode_is_set():
    lab = await serving()
    lab.nodes.plaintext_clients = [{"address": "10.0.0.7", "name": "shop"}]
    lab.want(tls=ON)
    await lab.run_until(lambda: "clients still use plaintext" in lab.message("Progressing"))
    await lab.run_rounds(10)
    assert lab.modes() == {"allow"}
    assert lab.status["tls"]["plaintextClients"] == ["10.0.0.7 (shop)"]
    assert lab.status["endpoints"]["lock"].startswith("https://")
    lab.want(tls=ON | {"mode": "Require"})
    await lab.converge()
    assert lab.modes() == {"require"}


@pytest.mark.slow
@pytest.mark.parametrize("mixed", [{"off", "allow"}, {"allow", "require"}])
@scenario
async def test_change_reverted_during_a_rollout__ends_without_tls(mixed):
    lab = await serving()
    lab.want(tls=ON | {"mode": "Require"})
    await lab.run_until(lambda: lab.modes() == mixed)
    lab.want(tls={"enabled": False})
    await lab.converge()
    assert lab.modes() == {"off"}


@pytest.mark.parametrize("writes", smoke_first(1, range(4)))
@scenario
async def test_requested_rotation__replaces_the_ca_once_without_a_restart(writes):
    lab = await serving(tls=ON)
    old, certificates, began = lab.bundle().keys(), lab.certificates(), lab.clock()
    if writes:
        lab.die_after(writes)
    lab.annotate("dss.io/rotate-ca", "1")
    await lab.run_until(lambda: lab.certificates() != certificates)
    assert lab.clock() - began > 60
    await lab.run_until(lambda: not lab.bundle().keys() & old)
    new = lab.bundle()
    await lab.run_rounds(8 if writes else 2)
    assert len(new) == 1
    assert all(lab.nodes.loaded(member)[1] == new == lab.bundle() for member in certificates)
    assert lab.api.evictions == []
    assert "Repaired" not in lab.api.reasons()
    assert bool(lab.kills) == bool(writes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pod", "waits_for"),
    [("queue-2", "to trust the new CA"), ("redis-1", "to present the new certificate")],
)
@scenario
async def test_pod_with_stale_files__holds_up_the_rotation(pod, waits_for):
    lab = await serving(tls=ON)
    lab.nodes.frozen.add(pod)
    lab.annotate("dss.io/rotate-ca", "1")
    await lab.run_rounds(15)
    assert lab.status["tls"]["caRotation"] == f"waiting for {pod} {waits_for}"
    assert len(lab.bundle()) == 2
    lab.nodes.frozen.clear()
    await lab.run_until(lambda: len(lab.bundle()) == 1)


@pytest.mark.slow
@scenario
async def test_time_passes__certificates_and_then_the_ca_are_renewed_before_they_expire():
    lab = await serving(tls=ON)
    first = lab.bundle()
    for period in range(1, 11):
        certificates = set(lab.certificates().values())
        await lab.run_rounds(1, 250 * DAY_S)
        await lab.run_until(lambda old=certificates: not old & set(lab.certificates().values()))
        await lab.run_rounds(2)
        assert (lab.bundle() == first) == (period < 10)
    assert len(lab.bundle()) == 1
    assert lab.api.evictions == []


@pytest.mark.slow
@scenario
async def test_lost_secrets__are_replaced_without_a_break_in_trust():
    lab = await serving(tls=ON)
    old = lab.bundle()
    lab.api.remove("secrets", "demo-queue-identity")
    lab.api.remove("configmaps", "demo-ca")
    await lab.run_rounds(2)
    assert lab.api.has("secrets", "demo-queue-identity")
    assert lab.bundle() == old
    lab.api.remove("secrets", "demo-ca-key")
    await lab.run_until(lambda: not lab.bundle().keys() & old.keys())


@pytest.mark.slow
@scenario
async def test_user_secrets__replace_the_operators_ca_and_may_change_their_own():
    lab = await serving(tls=ON)
    for _ in range(2):
        ca = authority.create_authority(lab.now)
        lab.want(tls=lab.issue_secrets(ca))
        expected = pem.parse_bundle(ca.certificate.decode())
        await lab.run_until(lambda expected=expected: lab.bundle() == expected)
    assert not lab.api.has("secrets", "demo-ca-key")
    lab.issue_secrets(ca)
    await lab.run_rounds(1)
    assert lab.secret("demo-lock-identity") == lab.secret("own-lock")
    lab.put_secret("own-lock", user_secret(ca, "lock", lab.now, hosts=("other",)))
    mounted = lab.secret("demo-lock-identity")
    await lab.run_rounds(2)
    assert lab.condition("Degraded") == ("True", "CertificatesUnusable")
    assert lab.message("Degraded") == (
        "Secret own-lock of spec.tls is not used: tls.crt names other, but not the host "
        "demo-lock.ns.svc. Add it as a subject alternative name"
    )
    assert lab.secret("demo-lock-identity") == mounted
    assert lab.api.evictions == []


@pytest.mark.slow
@scenario
async def test_missing_user_secret__restarts_no_pod():
    lab = await serving()
    lab.want(tls={"enabled": True, "secretName": "own"})
    await lab.run_rounds(4)
    assert lab.message("Degraded") == "Secret own of spec.tls is not used: it does not exist"
    assert "waiting for the certificates" in lab.message("Progressing")
    assert lab.api.evictions == []


@pytest.mark.parametrize("crash", [False, pytest.param(True, marks=pytest.mark.slow)])
@scenario
async def test_cluster_secret__changes_once_per_request(crash):
    lab = TlsLab()
    await lab.converge()
    seen = [lab.secret("demo-cluster")["cluster-secret"]]
    if crash:
        lab.die_after(1)
    for request in ("1", "2", ""):
        lab.annotate("dss.io/rotate-cluster-secret", request)
        for _ in range(2):
            await lab.run_rounds(1)
            seen.append(lab.secret("demo-cluster")["cluster-secret"])
    assert [seen.index(each) for each in seen] == [0, 1, 1, 3, 3, 3, 3]
    assert crash or "ClusterSecretRotated" in lab.api.reasons()
    lab.api.remove("secrets", "demo-cluster")
    if not crash:
        await lab.run_rounds(1)
        assert lab.secret("demo-cluster")["cluster-secret"] == seen[-1]
    assert lab.api.evictions == []
