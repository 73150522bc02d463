"""The operator installs the user's certificates only if the pods can work with them."""

import base64
import threading
from datetime import timedelta

import pytest
from cryptography import x509

from dss.server.pki import pem, validator
from helpers.in_process.operator.changes import scenario
from helpers.in_process.operator.tls import serving
from helpers.inputs.certificate_chains import SERVER_ONLY, ca, intermediate, leaf, rsa_key

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PARTS = ("lock", "queue", "cache", "redis")
OWN = {"enabled": True, "secretNames": {part: f"own-{part}" for part in PARTS}, "caOverlap": "1s"}
UNUSABLE = ("True", "CertificatesUnusable")


def issued(part, issuer, **options):
    return leaf(issuer, (f"demo-{part}.ns.svc", f"*.demo-{part}-nodes.ns.svc"), **options)


def put_all(lab, issuer, *trusted):
    for part in PARTS:
        lab.put_secret(f"own-{part}", issued(part, issuer).files(*trusted))


async def serving_from(issuer, *trusted):
    return await serving(lambda lab: put_all(lab, issuer, *trusted), tls=OWN)


def installed(lab):
    return [lab.bundle(), *(lab.secret(f"demo-{part}-identity") for part in PARTS)]


@scenario
async def test_unusable_secret__nothing_is_copied_and_the_problem_is_named():
    root = ca("root")
    lab = await serving_from(root)
    before, good = installed(lab), issued("lock", root)
    excluded = x509.NameConstraints(None, [x509.DNSName("svc")])
    cases = {
        "excluded subtree violation": issued("lock", ca("team", root, excluded)).files(),
        "usage clientAuth": issued("lock", ca("team", root, SERVER_ONLY)).files(),
        "key that is too weak": issued("lock", root, key=rsa_key(1_024)).files(),
        "ca.crt has tls.crt itself": good.files(good),
        "ca.crt is missing": good.files() | {"ca.crt": b""},
        "tls.key is missing, empty or not PEM": good.files() | {"tls.key": b"0\x82"},
        "tls.crt has no PEM certificate": good.files() | {"tls.crt": b"text"},
        "at most 16": good.files(root, *(ca(f"other-{at}") for at in range(16))),
    }
    lab.put_secret("own-queue", issued("queue", root).files())
    for problem, files in cases.items():
        lab.put_secret("own-lock", files)
        await lab.run_rounds(1)
        assert lab.condition("Degraded") == UNUSABLE
        assert lab.message("Degraded").startswith("Secret own-lock of spec.tls is not used: ")
        assert problem in lab.message("Degraded")
        assert installed(lab) == before


@scenario
async def test_ca_per_role__is_accepted_unless_the_cas_conflict_in_one_bundle():
    def put_different(lab):
        for part in PARTS:
            usages = [SERVER_ONLY] if part == "redis" else []
            lab.put_secret(f"own-{part}", issued(part, ca(part, None, *usages)).files())

    lab = await serving(put_different, tls=OWN)
    before = installed(lab)
    assert len(lab.bundle()) == len(PARTS)
    for part in ("lock", "queue"):
        lab.put_secret(f"own-{part}", issued(part, ca("namesake")).files())
    await lab.run_rounds(1)
    assert "signature failure" in lab.message("Degraded")
    assert installed(lab) == before


@scenario
async def test_new_ca_conflicts_with_the_current_one__is_refused():
    lab = await serving_from(ca("root"))
    before = installed(lab)
    put_all(lab, ca("root"))
    await lab.run_rounds(1)
    assert lab.condition("Degraded") == UNUSABLE
    assert "Give the new CA another name" in lab.message("Degraded")
    assert installed(lab) == before


@pytest.mark.parametrize("name", ["root", "other"])
@scenario
async def test_earlier_operator_installed_unusable_files__good_ones_replace_them_at_once(name):
    old = ca("root")
    lab = await serving_from(old)
    for part in PARTS:
        files = issued(part, ca("team", old, x509.NameConstraints(None, [x509.DNSName("svc")])))
        data = {key: base64.b64encode(value).decode() for key, value in files.files().items()}
        lab.api.get("secrets", f"demo-{part}-identity")["data"].update(data)
    put_all(lab, ca(name))
    await lab.reconcile()
    for part in PARTS:
        expected = lab.secret(f"own-{part}")["tls.key"]
        assert lab.secret(f"demo-{part}-identity")["tls.key"] == expected


@scenario
async def test_unchanged_secrets__need_no_handshake_and_are_reported_when_they_expire(monkeypatch):
    threads, handshake = [], validator._handshake_problem

    def recorded(*args):
        threads.append(threading.current_thread())
        return handshake(*args)

    monkeypatch.setattr(validator, "_handshake_problem", recorded)
    lab = await serving_from(intermediate(years=(2020, 2025)))
    assert threads
    assert threading.current_thread() not in threads
    threads.clear()
    await lab.run_rounds(2)
    assert not threads
    await lab.run_rounds(1, timedelta(days=800).total_seconds())
    assert "'CN=team' in tls.crt, which expired on 2025-01-01" in lab.message("Degraded")


@scenario
async def test_bundle_with_only_an_intermediate__cache_nodes_get_it_as_a_trust_anchor():
    team = intermediate()
    lab = await serving_from(team, team)
    anchors = pem.to_anchors(lab.bundle().values())
    assert lab.secret("demo-lock-identity")["ca.crt"] == team.pem.decode()
    assert lab.secret("demo-cache-identity")["ca.crt"] == anchors + team.pem.decode()
    lab.api.forget_calls()
    await lab.run_rounds(2)
    assert lab.api.writes == []
