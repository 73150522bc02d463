"""Secrets stay out of messages, reprs and tracebacks, and everything else stays in.

tests/processes/integrations/test_error_reports.py checks the integrations with real reporters.
"""

import asyncio
import pickle
import traceback

import pytest

from dss.base.errors import Invalid
from dss.base.redaction import conceal, redact, scrubbed
from dss.cli.main import main
from dss.client import sync
from dss.client.errors import error_of
from dss.limits import DssStorage
from dss.server.backup.locations import open_location
from dss.server.config.config import load_node_config
from dss.server.config.memory_url import parse_memory_url
from dss.server.observe import logs
from dss.server.pki.authority import KeyPair
from dss.server.pki.pem import Identity, parse_identity
from dss_operator.changes.remediator import Target
from dss_operator.state import Action, Observed
from helpers.processes.free_ports import free_port

SECRET = "zq7marked".ljust(32, "0")
S3_KEYS = {"AWS_ACCESS_KEY_ID": SECRET, "AWS_SECRET_ACCESS_KEY": SECRET}


def captured(call):
    try:
        call()
    except Exception as error:
        return traceback.TracebackException.from_exception(error, capture_locals=True)
    pytest.fail("the call did not fail")


@pytest.mark.parametrize(
    "text",
    [
        "no node at http://user:{}@a:1, https://:{}@b (refused)",
        "cache key 'django:shop:shop:1:django.contrib.sessions.cache{}': no response",
        "PUT /v1/cache/django%3A%3A%3A1%3Adjango.contrib.sessions.cached_db{}?ttl_ms=5",
        "django:::1:shop.sessions.custom{}",
        "POST /v1/sessions/{}/keepalive",
        "endpoint http://a:1?token={}&db=1 is not a node, nor is 'redis://b?x=1&password={}'",
        "no node at http://:{} (refused)",
    ],
)
def test_errors_and_node_logs_mask_only_the_secret(text):
    plain, masked = text.replace("{}", SECRET), text.replace("{}", "***")
    assert str(Invalid(plain)) == Invalid(plain).message == masked
    assert SECRET not in str(logs.redact({"name": plain, "keys": [plain]}))


@pytest.mark.parametrize(
    "text",
    [
        "http://node:8001/v1/cache/ann@example.com",
        "expected redis://[:password@]host or dss://:TOKEN@HOST:PORT",
        "session 0123abcd… has ended",
        "http://:8001 has no host",
        "GET /v1/locks/a?token=42",
        "django.contrib.sessions.cached_db",
        f"django:sessions:sessions:1:page.{'a' * 32}",
    ],
)
def test_text_without_a_secret_is_unchanged(text):
    assert redact(text) == text


def test_a_traceback_keeps_its_lines_and_the_variables_of_the_application():
    def endpoints(region="north"):
        yield {}[region]

    stack = captured(lambda: sync.connect(endpoints(), token=SECRET)).stack
    assert stack[-1].locals == {"region": "'north'"}
    [frame] = [frame for frame in stack if frame.name == "_start"]
    assert frame.filename.endswith("loop_thread.py")
    assert "self._connect()" in frame.line
    assert not frame.locals


def test_an_error_that_the_application_is_handling_is_unchanged():
    def fail_twice():
        try:
            asyncio.run(None)
        except TypeError, ValueError:
            scrubbed(int)("text")

    assert captured(fail_twice).__context__.stack[-1].locals


def test_concealed_settings_keep_their_values_and_have_distinct_reprs():
    settings = {"token": SECRET, "headers": {"Key": SECRET}, "urls": [f"x://:{SECRET}@a"], "n": 1}
    concealed, other = conceal(settings), conceal(settings | {"token": "other"})
    assert concealed == settings == pickle.loads(pickle.dumps(concealed))
    assert SECRET not in repr(concealed)
    assert type(conceal("worker@host")) is str  # msgspec cannot encode a subclass
    assert repr(concealed["token"]) != repr(other["token"])


def read_from_stopped_s3():
    endpoint = {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{free_port()}"}
    open_location("s3://bucket", S3_KEYS | endpoint | {"AWS_SESSION_TOKEN": SECRET}).read("file")


FAILURES = {
    "token": lambda: sync.connect(token=f"{SECRET}\nmore"),
    "endpoint": lambda: sync.connect(f"redis://:{SECRET},more@redis"),
    "node settings": lambda: load_node_config({"CLUSTER_SECRET": SECRET}),
    "Redis URL": lambda: parse_memory_url(f"redis://:{SECRET}@redis/x"),
    "TLS key": lambda: parse_identity("", SECRET),
    "S3 key": lambda: open_location("s3://b", S3_KEYS | {"AWS_SESSION_TOKEN": f"{SECRET}\nmore"}),
    "S3 URL": lambda: open_location(f"s3://{SECRET}:a/{SECRET}@bucket", {}),
    "S3 outage": read_from_stopped_s3,
}


@pytest.mark.parametrize("name", FAILURES)
def test_a_traceback_with_variables_has_no_secret(name, monkeypatch):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    report = captured(FAILURES[name])
    assert "/dss/" in report.stack[-1].filename
    assert SECRET not in "".join(report.format())


def test_the_frames_of_a_rate_limit_do_not_show_its_key():
    storage = DssStorage(f"dss://127.0.0.1:{free_port()}")
    storage._client.close()
    stack = captured(lambda: storage.incr(SECRET, 1)).stack
    assert SECRET not in str([frame.locals for frame in stack if "/dss/limits/" in frame.filename])


def test_reprs_have_no_secret():
    holders = [
        parse_memory_url(f"redis://:{SECRET}@redis"),
        KeyPair(b"", SECRET.encode()),
        Identity((), SECRET),
        Target(namespace="", pod="", pod_uid="", address="", token=SECRET),
        Observed(owned={("Secret", "a"): {"data": SECRET}}, pods={}),
        Action(verb="create", kind="Secret", name="a", obj={"data": SECRET}),
        error_of(400, f"Bad request. Authorization: Bearer {SECRET}"),
    ]
    assert SECRET not in repr(holders)


@pytest.mark.parametrize("words", [["--token", SECRET], [f"--password={SECRET}"]])
def test_the_command_line_does_not_print_the_value_of_an_unknown_credential_option(words, capsys):
    with pytest.raises(SystemExit):
        main(["status", *words])
    printed = "".join(capsys.readouterr())
    assert "DSS_TOKEN" in printed
    assert SECRET not in printed


def test_a_login_in_an_endpoint_together_with_a_token_is_refused():
    with pytest.raises(Invalid, match="Remove the login"):
        sync.connect(f"http://:{SECRET}@127.0.0.1:{free_port()}", token="other")


@pytest.mark.parametrize("scheme", ["http://", "redis://", ""])
def test_the_command_line_does_not_print_the_password_of_an_endpoint(scheme, capsys):
    address = f"127.0.0.1:{free_port()}"
    assert main(["status", "--endpoints", f"{scheme}user:{SECRET}@{address}"]) != 0
    printed = "".join(capsys.readouterr())
    assert address in printed
    assert SECRET not in printed
