"""The certificate validator: its verdicts, their dependence on time, and their cache."""

import shutil
import subprocess
from datetime import UTC, datetime

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from dss.base.errors import ConfigProblem
from dss.server.pki import pem, validator
from dss.server.pki.validator import Purpose, validate
from helpers.inputs.certificate_chains import (
    CLIENT_ONLY,
    SERVER_ONLY,
    Issued,
    ca,
    intermediate,
    key_usage,
    leaf,
    rsa_key,
)

HOSTS = ("demo-lock.ns.svc",)
NODE, REDIS = Purpose(HOSTS, "lock"), Purpose(HOSTS)
UNKNOWN_EXTENSION = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00")


def problem(files, purpose=NODE, year=2030):
    try:
        identity = pem.parse_identity(files["tls.crt"], files["tls.key"])
        now = datetime(year, 6, 1, tzinfo=UTC)
        validate(identity, pem.parse_bundle(files["ca.crt"]), purpose, now)
    except ConfigProblem as error:
        return error.message
    return ""


def below(issuer, *extensions, **options):
    return leaf(issuer, HOSTS, *extensions, **options).files()


def limited_to(domain):
    return x509.NameConstraints([x509.DNSName(domain)], None)


UNUSABLE = {
    "excluded names": (
        lambda: below(intermediate(x509.NameConstraints(None, [x509.DNSName("svc")]))),
        "excluded subtree violation",
    ),
    "other permitted names": (
        lambda: below(intermediate(limited_to("example.com"))),
        "permitted subtree violation",
    ),
    "CA for clients": (
        lambda: below(intermediate(CLIENT_ONLY)),
        "'CN=team' in tls.crt, which lacks the extended key usage serverAuth",
    ),
    "weak key": (lambda: below(ca("root"), key=rsa_key(1_024)), "has a key that is too weak"),
    "weak intermediate": (lambda: below(intermediate(key=rsa_key(1_024))), "key is too weak"),
    "weak root": (lambda: below(ca("root", key=rsa_key(1_024))), "too weak"),
    "curve outside TLS 1.3": (
        lambda: below(ca("root"), key=ec.generate_private_key(ec.SECP256K1())),
        "cannot be used for TLS",
    ),
    "path length": (
        lambda: below(ca("team", ca("root", path_length=0))),
        "path length constraint exceeded",
    ),
    "CA may not sign": (lambda: below(intermediate(key_usage("crl_sign"))), "keys of 'CN=dss', "),
    "issuer is no CA": (lambda: below(Issued("team", ca("root"))), "keys of 'CN=dss', 'CN=team'"),
    "key may not sign": (lambda: below(ca("root"), key_usage("crl_sign")), "certificate purpose"),
    "critical extension": (lambda: below(ca("root"), UNKNOWN_EXTENSION), "unhandled critical"),
    "another CA": (
        lambda: leaf(intermediate(), HOSTS).files(ca("other")),
        "needs the certificate of the CA 'CN=root'",
    ),
    "another CA of that name": (
        lambda: leaf(ca("root"), HOSTS).files(ca("root")),
        "signature failure",
    ),
    "another host": (lambda: leaf(ca("root"), ["db"]).files(), "not the host demo-lock.ns.svc"),
}


@pytest.mark.parametrize(("make", "message"), UNUSABLE.values(), ids=UNUSABLE)
def test_unusable_chain__is_rejected_for_nodes_and_for_redis(make, message):
    files = make()
    assert message in problem(files)
    assert message in problem(files, REDIS)


@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed")
def test_sha1_signature__is_rejected(tmp_path):
    root, own = ca("root"), leaf(None, HOSTS)
    (tmp_path / "root").write_bytes(root.pem + root.key_pem)
    command = ["openssl", "x509", "-sha1", "-CA", tmp_path / "root", "-days", "800"]
    signed = subprocess.check_output([*command, "-set_serial", "1"], input=own.pem)
    files = own.files(root) | {"tls.crt": signed}
    assert "signature that is too weak" in problem(files, year=datetime.now(UTC).year + 1)


@pytest.mark.parametrize(
    "make",
    [
        lambda: below(intermediate(SERVER_ONLY)),
        lambda: below(ca("root"), SERVER_ONLY),
        lambda: below(ca("root"), key_usage("key_encipherment"), key=rsa_key(2_048)),
    ],
)
def test_chain_for_servers_only__is_accepted_only_for_redis(make):
    files = make()
    assert problem(files)
    assert not problem(files, REDIS)


def test_usable_chains__are_accepted():
    team = intermediate(limited_to("svc"))
    own = leaf(team, HOSTS)
    unordered = own.files() | {"tls.crt": own.pem + ca("other").pem + team.pem}
    for files in (own.files(), own.files(team), unordered, leaf(None, HOSTS).files()):
        assert not problem(files)


@pytest.mark.parametrize("short_lived", ["root", "team", "dss"])
def test_time_passes__the_cached_verdict_follows_each_certificates_dates(short_lived):
    def years(name):
        return (2040, 2050) if name == short_lived else (2020, 2099)

    team = ca("team", ca("root", years=years("root")), years=years("team"))
    files = below(team, years=years("dss"))
    for _ in range(2):
        assert "is not valid until 2040-01-01" in problem(files, year=2039)
        assert not problem(files, year=2045)
        assert "expired on 2050-01-01" in problem(files, year=2050)


def test_expired_cas_that_the_chain_does_not_need__are_ignored():
    old = ca("root", years=(2020, 2021))
    renewed = ca("root", key=old.key)
    team = ca("team", old)
    own = leaf(team, HOSTS)
    for trusted in ((old, renewed), (renewed, old), (old, team)):
        assert not problem(own.files(*trusted))


def test_same_content__is_verified_once_until_others_displace_it(monkeypatch):
    handshakes, handshake = [], validator._handshake_problem
    monkeypatch.setattr(validator, "_verdicts", {})
    monkeypatch.setattr(validator, "CERTIFICATE_VERDICTS_MAX", 2)
    monkeypatch.setattr(
        validator, "_handshake_problem", lambda *args: handshakes.append(1) or handshake(*args)
    )
    files = {name: below(ca("root")) for name in "abc"}
    counts = [problem(files[name]) or len(handshakes) for name in "aabacab"]
    assert counts == [1, 1, 2, 2, 3, 3, 4]


def test_system_without_files_in_memory__gives_the_same_verdicts(monkeypatch):
    monkeypatch.delattr("os.memfd_create", raising=False)
    assert not problem(below(intermediate()))
    assert "clientAuth" in problem(below(intermediate(SERVER_ONLY)))
