"""Validate the `.env` file of the Docker Compose stack.

Compose passes these settings to the containers. As in Compose, the shell's variables take
precedence over the file's.
"""

from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Final

from dss.deploy.model import HTTP_PORT, PEER_PORT, DSSCluster
from dss.server.config.config import Problem, Settings
from dss.server.config.envfile import EnvFile
from dss.server.config.variables import BY_NAME, EXAMPLE_SECRETS, PEER_LISTS, VARIABLES

_SCOPES: Final = ("cluster", "stack")
_PASSED_TO_CONTAINERS: Final = tuple(
    variable.name for variable in VARIABLES if variable.scope in _SCOPES
)
"""The variables that Compose passes to the containers. `*_FILE` variants are not among them."""


def check_env_file(env: EnvFile, environ: Mapping[str, str] | None = None) -> list[Problem]:
    """Return all problems in a `.env` file overlaid with `environ`, including likely typos."""
    parse_problems = [
        Problem(env.name, fault.message, origin=f"{env.name} line {fault.line}")
        for fault in env.faults
    ]
    shell = environ or {}
    commented = [
        name
        for name in _PASSED_TO_CONTAINERS
        if name not in shell and "\t#" in env.values.get(name, "")
    ]
    parse_problems += [
        Problem(
            name,
            "a tab precedes '#', so Compose treats the comment as part of the value: "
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
        settings.add("CLUSTER_SECRET", "is not set: it is required in containers")
    return parse_problems + settings.sorted_problems() + list(_typos(env))


def env_file_warnings(env: EnvFile, environ: Mapping[str, str] | None = None) -> list[Problem]:
    """Warn about secrets that still have their example value, and overridden `.env` lines.

    A line is overridden if the shell (`environ`) sets the same variable to another value.
    """
    shell = environ or {}
    values = _settings(env, shell).values
    known = [
        Problem(
            name,
            "is still the example, which is publicly known",
            origin=_origin(env, name, shell),
            example=f"{name}={BY_NAME[name].example}",
        )
        for name, example in EXAMPLE_SECRETS.items()
        if values.get(name) == example
    ]
    return known + [
        Problem(name, "is set in this shell, which overrides the file", origin=_line(env, name))
        for name in _PASSED_TO_CONTAINERS
        if name in env.lines and shell.get(name, env.values[name]) != env.values[name]
    ]


def _settings(env: EnvFile, shell: Mapping[str, str], reported: set[str] | None = None) -> Settings:
    found = {**env.values, **shell}
    values = {name: found[name] for name in _PASSED_TO_CONTAINERS if name in found}
    origins = {name: _origin(env, name, shell) for name in values}
    return Settings(values, _SCOPES, origins, reported or ())


def _origin(env: EnvFile, name: str, shell: Mapping[str, str]) -> str:
    if name not in shell:
        return _line(env, name) if name in env.lines else ""
    overridden = f", not {_line(env, name)}" if name in env.lines else ""
    return f"from this shell{overridden}"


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
    """Check that the peer lists match the services in docker/docker-compose.yml."""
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
    maxmemory = settings.values.get("REDIS_MAXMEMORY_MIB")
    limit = settings.values.get("REDIS_CONTAINER_MIB")
    if maxmemory and limit and limit < 2 * maxmemory:
        settings.add(
            "REDIS_CONTAINER_MIB",
            f"expected at least twice REDIS_MAXMEMORY_MIB, {2 * maxmemory}, found {limit}: Redis "
            "would be killed while it rewrites its append-only file",
        )
