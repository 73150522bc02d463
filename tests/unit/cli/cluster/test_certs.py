"""`dss certs`: issuing certificates, renewing them, and replacing the CA."""

import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from dss.cli.cluster.tls_summary import tls_problems
from dss.cli.main import main
from dss.server.config.variables import PEERS_EXAMPLE
from dss.server.pki import authority
from helpers.inputs.tls_files import subject

EXAMPLE = str(Path(__file__).parents[4] / ".env.example")


@pytest.fixture
def certs(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("RAFT_PEERS", PEERS_EXAMPLE)
    monkeypatch.setenv("QUEUE_NODES", "[]")
    monkeypatch.setenv("CACHE_PEERS", "[]")

    def run(command, *options, expect=0):
        assert main(["certs", command, str(tmp_path / "certs"), *options]) == expect
        return "".join(capsys.readouterr())

    return run


def mode(path):
    return stat.S_IMODE(path.stat().st_mode)


def test_issue__keeps_a_good_certificate_and_replaces_one_with_other_names(certs, tmp_path):
    assert "lock-1: issued" in certs("issue")
    key = tmp_path / "certs/lock-1/tls.key"
    first = key.read_bytes()
    assert mode(key) == mode(tmp_path / "certs/ca.key") == 0o600
    assert "lock-1: still valid" in certs("issue")
    assert key.read_bytes() == first
    assert "its names have changed" in certs("issue", "--host", "dss.example.com")
    assert key.read_bytes() != first


@pytest.mark.parametrize("host", ["https://a", "dss.example.com:443", "10.0.0.1:8001", "a,b"])
def test_host_that_no_client_would_match__is_refused(certs, host):
    assert "expected an ASCII host name" in certs("issue", "--host", host, expect=78)


def test_issue_without_the_earlier_host_options__keeps_the_names_that_clients_use(certs, tmp_path):
    certs("issue", "--host", "dss.example.com", "--host", "::1")
    certs("add-ca")
    before = (tmp_path / "certs/lock-1/tls.crt").read_bytes()
    assert "lock-1 would no longer be valid for dss.example.com, ::1" in certs("issue", expect=78)
    assert (tmp_path / "certs/lock-1/tls.crt").read_bytes() == before
    assert "lock-1: issued" in certs("issue", "--force")


def test_add_ca__needs_an_existing_ca_and_never_overwrites_the_key_of_another(certs, tmp_path):
    assert "has no ca.crt" in certs("add-ca", expect=78)
    assert not (tmp_path / "certs").exists()
    certs("issue")
    key = tmp_path / "certs/ca.key"
    key.write_text("the key of a company's CA")
    assert "Move it" in certs("add-ca", expect=78)
    assert key.read_text() == "the key of a company's CA"
    key.unlink()
    certs("add-ca")


def test_compose__each_container_can_read_its_key_but_other_users_cannot(
    certs, tmp_path, monkeypatch
):
    monkeypatch.delenv("CACHE_PEERS")
    assert "redis: issued" in certs("issue", "--env-file", EXAMPLE)
    modes = [mode(tmp_path / "certs" / name) for name in ("", "cache-2", "cache-2/tls.key")]
    assert modes == [0o700, 0o755, 0o644]


def test_ca_rotation__removes_the_old_ca_only_after_every_node_has_a_new_certificate(
    certs, tmp_path
):
    def trusted():
        return (tmp_path / "certs/lock-1/ca.crt").read_text().count("BEGIN")

    certs("issue")
    certs("add-ca")
    assert "certificates of lock-1" in certs("remove-old-ca", expect=78)
    assert trusted() == 2
    assert "another CA issued it" in certs("issue")
    certs("remove-old-ca")
    assert trusted() == 1
    assert "still valid" in certs("issue")


def test_missing_inputs__are_named_and_an_existing_ca_is_kept(certs, tmp_path, monkeypatch):
    certs("issue")
    bundle = (tmp_path / "certs/ca.crt").read_bytes()
    (tmp_path / "certs/ca.key").unlink()
    assert "ca.key cannot be read" in certs("issue", expect=78)
    assert (tmp_path / "certs/ca.crt").read_bytes() == bundle
    monkeypatch.delenv("RAFT_PEERS")
    assert "RAFT_PEERS is not set" in certs("issue", expect=78)


@pytest.mark.parametrize(("age_days", "reason"), [(243, ""), (244, "it expires soon")])
def test_renewal__is_due_after_two_thirds_of_the_lifetime(age_days, reason):
    now, node = datetime.now(UTC), subject("lock-1")
    ca = authority.create_authority(now)
    later = now + timedelta(days=age_days)
    assert authority.renewal_reason(authority.issue(ca, node, now), ca[0], node, later) == reason


@pytest.mark.parametrize(("days", "verb"), [(15, None), (13, "expires"), (-1, "expired")])
def test_status__reports_a_certificate_that_expires_within_14_days(days, verb):
    at_ms = (datetime.now(UTC) + timedelta(days=days)).timestamp() * 1_000
    report = {"problem": None, "expires_ms": at_ms, "ca_expires_ms": at_ms * 2}
    problems = tls_problems({"lock-1": report, "lock-2": None})
    assert [each.split()[3] for each in problems] == ([verb] if verb else [])
