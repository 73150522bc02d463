"""The rights of one token: their limits, their loss, and how denials are explained and logged."""

import json
from asyncio import sleep
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dss.base.errors import Forbidden, Unauthenticated
from dss.base.limits import SCOPE_PREFIXES_MAX
from dss.server.api.cache.stream import OPERATIONS as CACHE
from dss.server.api.common import auth
from dss.server.api.common.audit import AuditLog
from dss.server.api.common.auth import Guard, Token, authorize, check_origin
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import Permission, Requirement, on_any_name
from dss.server.api.common.token_monitor import TokenMonitor
from dss.server.api.queues.stream import OPERATIONS as QUEUES
from dss.server.config import tokens
from dss.server.config.scopes import ACTION_PATTERNS, Rule, rules_problem
from dss.server.observe.metrics import Registry
from helpers.inputs.token_specs import audit_lines, secret_of, token_entry, token_spec
from helpers.instant_timers import instant

UNTIL = "1970-01-01T00:00:10Z"


def connected(spec):
    guard, close = Guard([spec]), Mock()
    guard.valid_tokens()[0].connections["stream"] = close
    return guard, close


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        (token_spec("t", "a/b"), token_spec("t", "a/"), ""),
        (token_spec("t", "a/"), token_spec("t", role="admin"), ""),
        (token_spec("t", "a/"), token_spec("t", "a/b"), "narrowed"),
        (token_spec("t"), token_spec("t", "a/"), "narrowed"),
        (token_spec("t"), token_spec("t", role="viewer"), "narrowed"),
        (token_spec("t"), token_spec("t", until=UNTIL), "expired"),
        (token_spec("t"), token_spec("other"), "removed"),
    ],
)
def test_reload__closes_connections_only_if_a_right_is_lost(before, after, reason, caplog):
    caplog.set_level("INFO", "dss.audit")
    guard, close = connected(before)
    assert (guard.replace([after]), guard.replace([after]), close.called) == (
        True,
        False,
        bool(reason),
    )
    assert "".join(fields["reason"] for _, fields in audit_lines(caplog)) == reason


@pytest.mark.parametrize("is_stopped", [False, True])
@instant
async def test_expiry__a_running_monitor_closes_the_connections(is_stopped, monkeypatch):
    monkeypatch.setattr(auth, "time", SimpleNamespace(time=lambda: 9))
    guard, close = connected(token_spec("t", until=UNTIL))
    [token], monitor = guard.valid_tokens(), TokenMonitor(guard, "", Registry())
    await monitor.start()
    if is_stopped:
        await monitor.stop()
    auth.time.time = lambda: 10
    await sleep(1)
    assert close.called != is_stopped
    with pytest.raises(Unauthenticated, match="expired"):
        authorize(token, None, None)


@pytest.mark.parametrize(
    ("spec", "action", "role", "words"),
    [
        (token_spec("t", role="viewer"), None, "client", "read-only viewer token; .* a client or"),
        (token_spec("t"), None, "admin", "is a client token; this route needs an admin"),
        (token_spec("t", "a"), None, "client", "needs a token without `allow`"),
        (token_spec("t", *"abcde"), "lock.read", "client", "allow lock.read on 'x', .*'e'$"),
        (token_spec("t", *"abcdef"), "lock.read", "client", "'e', …$"),
        (token_spec("t", "xy"), "lock.read", "client", "start with 'xy'$"),
        (token_spec("t", "x", actions=["cache.*"]), "lock.read", "client", "allow lock.read: add"),
    ],
)
def test_denial__names_the_missing_right(spec, action, role, words):
    with pytest.raises(Forbidden, match=words):
        authorize(Token(spec), Permission(action).for_path(), {"name": "x"}, role)


def test_requirements__include_destinations_and_any_name_for_listings():
    change = QUEUES["queue.change"].permission.requirements
    assert list(change(Mock(queue="q", settings={}))) == [Requirement("queue.create", "q")]
    found = change(Mock(queue="q", settings={"dead_letter_queue": "dead"}))
    assert list(found) == [Requirement("queue.manage", "q"), Requirement("queue.send", "dead")]
    redrive = QUEUES["dead.redrive"].permission.requirements({"queue": "q", "to": "r"})
    assert list(redrive) == [Requirement("queue.manage", "q"), Requirement("queue.send", "r")]
    token = Token(token_spec("t", "a/b"))
    authorize(token, Permission("cache.read").for_path(), {})
    authorize(token, on_any_name("cache.read").for_path(), {"name": "x"})
    authorize(token, CACHE["keys"].permission.requirements, Mock(prefix="a/"))


@pytest.mark.parametrize(
    ("token", "name", "prefixes"),
    [(None, "host", ("",)), (Token(token_spec("t", "a")), "t", ("a",))],
)
@instant
async def test_caller__is_audited_by_token_or_else_by_address(token, name, prefixes, caplog):
    caplog.set_level("INFO", "dss.audit")
    caller = Caller(token, caller_of(Mock(remote="host")).address, Mock(wraps=AuditLog()))
    assert caller.prefixes("lock.read") == prefixes
    caller.audit_denial("get", Forbidden("denied"))
    caller.audit_log.admit.assert_called_once_with("access_denied", "t" if token else "")
    assert await caller.audit_removal("node_removed", "lock-3", sleep(0, "view")) == "view"
    lines = [(event, fields["by"], fields["status"]) for event, fields in audit_lines(caplog)]
    assert lines == [("access_denied", name, 403), ("node_removed", name, 200)]


def test_other_origin__is_named_in_the_denial():
    with pytest.raises(Forbidden, match="'http://other'"):
        check_origin({"Origin": "http://other"})


def test_scope__may_reach_its_limits_over_all_rules():
    full, one = Rule(ACTION_PATTERNS, ("a",) * SCOPE_PREFIXES_MAX), Rule(("*",), ("a",))
    assert rules_problem([full]) is None
    assert rules_problem([full, one]).endswith(f"found {SCOPE_PREFIXES_MAX + 1}")
    assert rules_problem([one, Rule((), ("a",))]).startswith("rule 2 has an unknown action")


def test_token_list__may_reach_its_limit(monkeypatch):
    monkeypatch.setattr(tokens, "AUTH_TOKENS_MAX", 2)
    lists = [json.dumps(list(map(token_entry, names))) for names in ("", "ab", "abc")]
    assert [len(tokens.parse_tokens(text)[1]) for text in lists] == [1, 0, 1]


def test_valid_token_under_another_scheme__is_refused():
    with pytest.raises(Unauthenticated, match="not a bearer token"):
        Guard([token_spec("t")]).authenticate(f"Digest {secret_of('t')}")
