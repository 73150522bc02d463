"""AUTH_TOKENS is parsed strictly; errors have positions and never contain a token."""

import json
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path

import pytest

from dss.base.errors import ConfigProblem
from dss.server.config.config import check, load_node_config, parse_watched
from dss.server.config.nodes import TokenSpec
from dss.server.config.scopes import Rule
from dss.server.config.tokens import parse_tokens
from helpers.inputs.config_examples import good

DIGEST = sha256(b"correct horse").hexdigest()


def entry(**changes: object) -> dict[str, object]:
    return {"name": "ops", "sha256": DIGEST, "role": "admin"} | changes


def test_good_list__all_tokens_in_order() -> None:
    other = sha256(b"other").hexdigest()
    text = json.dumps([entry(), entry(name="app", sha256=other, role="client")])
    tokens, faults = parse_tokens(text)
    assert not faults
    assert tokens == (TokenSpec("ops", DIGEST, "admin"), TokenSpec("app", other, "client"))


RULE = {"actions": ["queue.send"], "prefixes": ["a/"]}


def scoped(**changes: object) -> str:
    return json.dumps([entry(allow=[RULE, RULE | changes])])


def test_scope_and_expiry__are_parsed() -> None:
    [token], faults = parse_tokens(
        json.dumps([entry(allow=[RULE], until="2030-01-01T01:00:00+01:00")])
    )
    assert not faults
    assert token.allow == (Rule(("queue.send",), ("a/",)),)
    assert token.until == datetime(2030, 1, 1, tzinfo=UTC)


BAD = [
    (json.dumps([entry(allow=[])]), '"allow": expected at least one rule'),
    (json.dumps([entry(allow=None)]), '"allow": expected rules such as'),
    (scoped(prefix="a/"), '"allow": expected rules such as'),
    (scoped(prefixes="a/"), '"allow": expected rules such as'),
    (scoped(prefixes=[]), '"allow": rule 2 has no prefix'),
    (scoped(prefixes=["a/*"]), '"allow": rule 2 has a prefix that ends in "*"'),
    (scoped(prefixes=["\0tag:"]), '"allow": rule 2 has a prefix that is not printable'),
    (scoped(prefixes=["\ud800"]), "invalid JSON"),
    (scoped(prefixes=32 * ["a"]), '"allow": expected at most 32 prefixes'),
    (scoped(actions=["send"]), '"allow": rule 2 has an unknown action'),
    ('[{"allow": [{"a": 1, "a": 2}]}]', "the same field twice"),
    ('[{"allow":\n [{"a" 1}]}]', "line 2, column 8: invalid JSON: expected ':'"),
    ('[{"allow": ' + 60_000 * "[", "too much nesting"),
    (json.dumps([entry(until="2030-01-01T00:00:00")]), '"until" must be a time with'),
    (json.dumps([entry(until=1893456000)]), '"until" must be a string'),
    (f"[{json.dumps(entry())},\n]", "line 2, column 1: invalid JSON: trailing comma"),
    ("// ops\n[]", "line 1, column 1: invalid JSON"),
    ("{}", "is not a JSON array of objects"),
    ("[]", "the list is empty, so no client could log in: expected at least one token"),
    (json.dumps([entry(role="root")]), '"role" must be admin, client or viewer'),
    (json.dumps([entry(name="")]), '"name" must be 1 to 64 characters'),
    (json.dumps([entry(sha256=7)]), '"sha256" must be a string'),
    (json.dumps([entry(sha256=DIGEST.upper())]), '"sha256" must be the 64 hex digits'),
    (json.dumps([{"name": "a", "sha256": DIGEST}]), 'entry 1: the object lacks "role"'),
    (json.dumps([entry(token="x")]), "field 4 is unknown: expected name, sha256, role"),
    (json.dumps([entry(), entry(sha256="0" * 64)]), 'the name "ops" appears twice'),
    (json.dumps([entry(), entry(name="b")]), '"ops" and "b" have the same token'),
    ('[\n  {"name": "a" "role": 1}]', "line 2, column 16: invalid JSON: expected ',' or '}'"),
    ('[\n {"name": hunter2}]', "line 2, column 11: invalid JSON"),
]


@pytest.mark.parametrize(("text", "message"), BAD, ids=range(len(BAD)))
def test_bad_list__one_error_that_names_the_mistake(text: str, message: str) -> None:
    [problem] = check(good(AUTH_TOKENS=text))
    assert message in str(problem)


def test_token_in_the_wrong_place__never_shown() -> None:
    secret = "hunter2hunter2hunter2"
    for text in (
        json.dumps([entry(sha256=secret)]),
        json.dumps([entry(role=secret)]),
        json.dumps([entry(name=secret + "!")]),
        f'[{{"sha256": {secret}}}]',
        json.dumps([entry(**{secret: "admin"})]),
        json.dumps([entry(allow=[{secret: []}])]),
        f'[{{"{secret}": 1, "{secret}": 2}}]',
        json.dumps([secret]),
        f"[{secret}]",
        secret,
    ):
        [problem] = check(good(AUTH_TOKENS=text))
        assert problem.variable == "AUTH_TOKENS"
        assert secret not in str(problem)


def test_from_a_file__taken_with_its_path_and_read_again(tmp_path: Path) -> None:
    path = tmp_path / "tokens.json"
    path.write_text(json.dumps([entry()]))
    config = load_node_config(good(AUTH_TOKENS_FILE=str(path)))
    assert config.auth_tokens == (TokenSpec("ops", DIGEST, "admin"),)
    assert config.auth_tokens_file == str(path)
    assert parse_watched("AUTH_TOKENS", str(path), path.read_text()) == config.auth_tokens
    with pytest.raises(ConfigProblem, match=f"line 2, column 1: .*file {path}"):
        parse_watched("AUTH_TOKENS", str(path), "[\n")
    with pytest.raises(ConfigProblem, match="is empty"):
        parse_watched("AUTH_TOKENS", str(path), " \n")


def test_without_tokens__authentication_is_off() -> None:
    config = load_node_config(good())
    assert (config.auth_tokens, config.auth_tokens_file, config.cluster_secret_file) == (
        ((), "", "")
    )


def test_a_thousand_scoped_tokens__are_read_from_a_file(tmp_path: Path) -> None:
    scoped = entry() | {"allow": [{"actions": ["queue.*"], "prefixes": ["team/" * 40]}]}
    entries = [scoped | {"name": f"team-{at}", "sha256": f"{at:064}"} for at in range(1_000)]
    path = tmp_path / "tokens.json"
    path.write_text(json.dumps(entries))
    assert len(load_node_config(good(AUTH_TOKENS_FILE=str(path))).auth_tokens) == 1_000
