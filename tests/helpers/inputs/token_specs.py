"""Builds AUTH_TOKENS entries for tests, and reads the audit log."""

from hashlib import sha256

import msgspec

from dss.server.config.nodes import TokenSpec


def secret_of(name):
    return f"secret-of-{name}"


def bearer_of(name):
    return {"Authorization": f"Bearer {secret_of(name)}"}


def token_entry(name, *prefixes, role="client", actions=("*",), **more):
    """Return the entry of the token `secret_of(name)`. With `prefixes`, the token is scoped."""
    entry = {"name": name, "role": role, "sha256": sha256(secret_of(name).encode()).hexdigest()}
    if prefixes:
        entry["allow"] = [{"actions": list(actions), "prefixes": list(prefixes)}]
    return entry | more


def token_spec(name, *prefixes, **more):
    return msgspec.convert(token_entry(name, *prefixes, **more), TokenSpec)


def audit_lines(caplog):
    """Return each audit record as (event, fields)."""
    return [(one.getMessage(), one.dss_fields) for one in caplog.records if one.name == "dss.audit"]
