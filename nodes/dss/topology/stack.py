"""The compose stack's `.env`: what its containers would refuse, and what is better changed.

Compose hands the settings on to the nodes, and the shell's variables win over the file's: so they
do here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Final

from dss.topology.config import Problem, Settings
from dss.topology.envfile import EnvFile
from dss.topology.model import HTTP_PORT, PEER_PORT, DSSCluster
from dss.topology.variables import BY_NAME, EXAMPLE_SECRETS, PEER_LISTS, VARIABLES

_SCOPES: Final = ("cluster", "stack")
_HANDED_ON: Final = tuple(variable.name for variable in VARIABLES if variable.scope in _SCOPES)
"""Compose hands on no X_FILE, so such a name is unknown here, like any other."""


def check_env_file(env: EnvFile, environ: Mapping[str, str] | None = None) -> list[Problem]:
    """Every problem of a compose `.env` beside the shell's `environ`, and typos."""
    unread = [
        Problem(env.name, fault.message, origin=f"{env.name} line {fault.line}")
        for fault in env.faults
    ]
    shell = environ or {}
    commented = [
        name for name in _HANDED_ON if name not in shell and "\t#" in env.values.get(name, "")
    ]
    unread += [
        Problem(
            name,
            "a tab stands before '#', so Compose takes the comment as a part of the value: "
            "expected a space there",
            origin=_origin(env, name, shell),
        )
        for name in commented
    ]
    reported = {fault.variable for fault in env.faults if fault.variable not in shell}
    settings = _settings(env, shell, reported | set(commented))
    settings.check_new_cluster()
    _check_containers(settings, DSSCluster())
    _check_redis(settings)
    if "CLUSTER_SECRET" not in settings.failed and not settings.values["CLUSTER_SECRET"]:
        settings.add("CLUSTER_SECRET", "is not set: containers listen for other machines")
    return unread + settings.sorted_problems() + list(_typos(env))


def env_file_warnings(env: EnvFile, environ: Mapping[str, str] | None = None) -> list[Problem]:
    """What works and is still worth a look: known secrets, lines that do not count."""
    shell = environ or {}
    values = _settings(env, shell).values
    known = [
        Problem(
            name,
            "is still the example, which anybody can read",
            origin=_origin(env, name, shell),
            example=f"{name}={BY_NAME[name].example}",
        )
        for name, example in EXAMPLE_SECRETS.items()
        if values.get(name) == example
    ]
    return known + [
        Problem(name, "is set in this shell, which Compose prefers", origin=_line(env, name))
        for name in _HANDED_ON
        if name in env.lines and shell.get(name, env.values[name]) != env.values[name]
    ]


def _settings(env: EnvFile, shell: Mapping[str, str], reported: set[str] | None = None) -> Settings:
    found = {**env.values, **shell}
    values = {name: found[name] for name in _HANDED_ON if name in found}
    origins = {name: _origin(env, name, shell) for name in values}
    return Settings(values, _SCOPES, origins, reported or ())


def _origin(env: EnvFile, name: str, shell: Mapping[str, str]) -> str:
    if name not in shell:
        return _line(env, name) if name in env.lines else ""
    wins = f", not {_line(env, name)}" if name in env.lines else ""
    return f"from this shell{wins}"


def _line(env: EnvFile, name: str) -> str:
    return f"{env.name} line {env.lines[name]}"


def _typos(env: EnvFile) -> Iterator[Problem]:
    known = [variable.name for variable in VARIABLES]
    for name in env.lines:
        if name in known:
            continue
        near = get_close_matches(name.upper(), known, n=1, cutoff=0.8)
        if near:
            message = f"unknown variable; did you mean {near[0]}"
            yield Problem(name, message, origin=_line(env, name))


def _check_containers(settings: Settings, cluster: DSSCluster) -> None:
    """What must hold for the services of docker/docker-compose.yml."""
    for name, role in PEER_LISTS.items():
        peers = settings.peers(name)
        if peers is None or name in settings.failed:
            continue
        listed = {peer.id: peer for peer in peers}
        for member in cluster.members():
            if member.role == role and member.id not in listed:
                settings.add(name, f"lacks {member.id}, which docker/docker-compose.yml starts")
        for peer in peers:
            if (peer.port, peer.peer_port) != (HTTP_PORT, PEER_PORT):
                settings.add(
                    name,
                    f"{peer.id} has the ports {peer.port} and {peer.peer_port}: in containers "
                    f"nodes listen on {HTTP_PORT} and {PEER_PORT}",
                )


def _check_redis(settings: Settings) -> None:
    holds = settings.values.get("REDIS_MAXMEMORY_MIB")
    limit = settings.values.get("REDIS_CONTAINER_MIB")
    if holds and limit and limit < 2 * holds:
        settings.add(
            "REDIS_CONTAINER_MIB",
            f"expected at least twice REDIS_MAXMEMORY_MIB, {2 * holds}, found {limit}: Redis would "
            "be killed while it rewrites its file",
        )
