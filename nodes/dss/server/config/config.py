"""Load and validate a node's configuration from environment variables.

Validation collects all problems instead of stopping at the first. Callers print `report(problems)`
and exit with code 78. Messages never contain secrets.
"""

import os
from collections.abc import Collection, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.base.redaction import scrubbed
from dss.server.common.internal_limits import SETTING_FILE_BYTES_MAX
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.config.peers import parse_peers
from dss.server.config.tokens import parse_tokens
from dss.server.config.variables import BY_NAME, PEER_LISTS, VARIABLES, BadValue, Variable

WATCHED_FILES: Final = ("AUTH_TOKENS", *PEER_LISTS, "CLUSTER_SECRET", "MEMORY_URL")
"""The variables that a running node reloads when the file named by `<variable>_FILE` changes."""


class Problem(msgspec.Struct, frozen=True):
    """A validation error in one setting.

    Attributes:
        variable: the variable's name, or the name of the file that could not be parsed.
        message: what is wrong and what was expected.
        line, column: the 1-based position within the value, or 0 for the whole value.
        origin: where the value came from, such as `.env line 12`.
        example: a valid setting, as `NAME=value`.
    """

    variable: str
    message: str
    line: int = 0
    column: int = 0
    origin: str = ""
    example: str = ""

    def __str__(self) -> str:
        place = f" line {self.line}, column {self.column}" if self.line else ""
        origin = f" ({self.origin})" if self.origin else ""
        example = f" Example: {self.example}" if self.example else ""
        colon = "" if self.message.startswith(("is ", "lacks ")) else ":"
        return f"{self.variable}{place}{colon} {self.message}{origin}.{example}"


def report(problems: list[Problem]) -> str:
    """Format problems for display, one per line."""
    return "\n".join(str(problem) for problem in problems)


@scrubbed
def load_node_config(environ: Mapping[str, str]) -> NodeConfig:
    """Return the validated configuration of one node.

    Raises:
        ConfigProblem: the settings are invalid; the message has one line per problem.
    """
    settings = Settings(environ, ("node", "cluster"))
    settings.check_node()
    if settings.problems:
        raise ConfigProblem(report(settings.sorted_problems()))
    fields = {BY_NAME[name].field: value for name, value in settings.values.items()}
    for name in WATCHED_FILES:
        fields[f"{BY_NAME[name].field}_file"] = settings.files.get(name, "")
    return NodeConfig(**fields)


@scrubbed
def parse_watched(name: str, path: str, text: str) -> Any:
    """Parse the new content of a setting's `*_FILE`, which changed while the node was running.

    Raises:
        ConfigProblem: the content is invalid; the message has one line per problem.
    """
    settings = Settings({}, ())
    settings.origins[name] = f"file {path}"
    if not text.strip():
        settings.add(name, f"the file is empty: expected {BY_NAME[name].expected}")
    else:
        settings.parse(BY_NAME[name], text)
    if settings.problems:
        raise ConfigProblem(report(settings.problems))
    return settings.values[name]


@scrubbed
def load_variables(environ: Mapping[str, str], *names: str, host: str = "") -> dict[str, Any]:
    """Return the values of some variables, for a command that configures its nodes itself.

    Args:
        host: the address on which the command listens. `names` must then include AUTH_TOKENS and
            NO_AUTH.

    Raises:
        ConfigProblem: one of these variables is invalid, or `host` would lack authentication.
    """
    settings = Settings(environ, ("node", "cluster"), reported=BY_NAME.keys() - names)
    settings.check_authentication(host)
    if settings.problems:
        raise ConfigProblem(report(settings.sorted_problems()))
    return settings.values


def is_set(environ: Mapping[str, str], name: str) -> bool:
    """Return True if a variable or its `*_FILE` variant has a value."""
    return bool(environ.get(name, "").strip() or environ.get(f"{name}_FILE", "").strip())


def check(environ: Mapping[str, str]) -> list[Problem]:
    """Return all problems in a node's environment. An empty list means the node can start."""
    settings = Settings(environ, ("node", "cluster"))
    settings.check_node()
    return settings.sorted_problems()


class Settings:
    """Parses environment variables, and collects their values and validation errors.

    Args:
        scopes: which variables to parse: those of one `node`, the `cluster` or the Compose `stack`.
        origins: where each variable's value came from, for use in messages.
        reported: variables to skip, because the caller has already reported a problem for them.
    """

    def __init__(
        self,
        environ: Mapping[str, str],
        scopes: Collection[str],
        origins: Mapping[str, str] | None = None,
        reported: Collection[str] = (),
    ) -> None:
        self.environ = environ
        self.values: dict[str, Any] = {}
        self.problems: list[Problem] = []
        self.failed = dict.fromkeys(reported)
        self.origins = dict(origins or {})
        self.files: dict[str, str] = {}
        for variable in VARIABLES:
            if variable.scope in scopes and variable.name not in reported:
                self._load(variable)

    def sorted_problems(self) -> list[Problem]:
        order = {variable.name: at for at, variable in enumerate(VARIABLES)}
        return sorted(self.problems, key=lambda problem: order.get(problem.variable, -1))

    def add(self, name: str, message: str, line: int = 0, column: int = 0) -> None:
        example = f"{name}={BY_NAME[name].example}"
        self.failed[name] = None
        self.problems.append(
            Problem(name, message, line, column, self.origins.get(name, ""), example)
        )

    # --- loading a single variable ---

    def _load(self, variable: Variable) -> None:
        text = self._text(variable)
        if text is None:
            return
        if not text:
            if variable.default is None:
                given = variable.name in self.environ
                state = "is empty" if given else "is not set"
                self.add(variable.name, f"{state}: expected {variable.expected}")
                return
            text = variable.default
            if not text:
                self.values[variable.name] = () if variable.parse is None else ""
                return
        self.parse(variable, text)

    def parse(self, variable: Variable, text: str) -> None:
        """Parse `text` and record either the variable's value or its problems."""
        if variable.parse is None:
            read = parse_tokens if variable.name == "AUTH_TOKENS" else parse_peers
            items, faults = read(text)
            for fault in faults:
                self.add(variable.name, fault.message, fault.line, fault.column)
            if not faults:
                self.values[variable.name] = items
            return
        try:
            self.values[variable.name] = variable.parse(text.strip())
        except BadValue as fault:
            self.add(variable.name, str(fault))

    def _text(self, variable: Variable) -> str | None:
        """Return the variable's text from the environment or from its `*_FILE`.

        Return '' if the variable is unset, and None after recording a problem.
        """
        name, file_name = variable.name, f"{variable.name}_FILE"
        text = self.environ.get(name, "")
        text = text.rstrip() if text.strip() else ""
        path = self.environ.get(file_name, "").strip()
        if not path:
            return text
        if text:
            self.add(name, f"{name} and {file_name} are both set: expected one of them")
            return None
        content = self._read(name, file_name, path)
        if content is not None:
            self.origins[name] = f"file {path}"
            self.files[name] = path
            if not content:
                self.add(name, f"the file is empty: expected {variable.expected}")
                return None
        return content

    def _read(self, name: str, file_name: str, path: str) -> str | None:
        try:
            if not Path(path).is_file():
                reason = "is not a file" if Path(path).exists() else "does not exist"
                self.add(name, f"{file_name}: {path} {reason}: expected a readable file")
                return None
            with open(path, "rb") as file:
                data = file.read(SETTING_FILE_BYTES_MAX + 1)
            if len(data) > SETTING_FILE_BYTES_MAX:
                self.add(name, f"{file_name}: {path} has more than {SETTING_FILE_BYTES_MAX} bytes")
                return None
            return data.decode("utf-8-sig").rstrip()
        except UnicodeDecodeError:
            self.add(name, f"{file_name}: {path} is not UTF-8 text")
        except (OSError, ValueError) as error:
            reason = getattr(error, "strerror", None) or "it cannot be opened"
            self.add(name, f"{file_name}: {path} cannot be read: {reason}")
        return None

    # --- cross-variable checks ---

    def check_new_cluster(self) -> None:
        """Check the cluster-wide settings, plus the rules that apply only at bootstrap."""
        self.check_cluster()
        locks = self.peers("RAFT_PEERS")
        if locks and len(locks) % 2 == 0:
            self.add(
                "RAFT_PEERS",
                f"expected an odd number of lock nodes, found {len(locks)}: an even number adds "
                "no fault tolerance",
            )

    def check_cluster(self) -> None:
        """Check that the settings shared by all nodes are consistent with each other."""
        if self.peers("RAFT_PEERS") == ():
            self.add("RAFT_PEERS", "is an empty list: expected at least one lock node")
        self._check_collisions()
        self._check_timing()
        queues = self.peers("QUEUE_NODES")
        factor = self.values.get("REPLICATION_FACTOR")
        if queues and factor is not None and factor > len(queues):
            self.add(
                "REPLICATION_FACTOR",
                f"expected at most the number of queue nodes, {len(queues)}, found {factor}",
            )

    def check_node(self) -> None:
        """Check the cluster-wide settings and this node's own settings."""
        self.check_cluster()
        self._check_identity()
        role = self.values.get("NODE_ROLE")
        if role == "cache" and self.values.get("MEMORY_URL") == "":
            self.add("MEMORY_URL", f"is not set: a cache node needs {_expected('MEMORY_URL')}")
        host = self.values.get("BIND_HOST", "")
        if not is_loopback(host) and self.values.get("CLUSTER_SECRET") == "":
            self.add(
                "CLUSTER_SECRET",
                f"is not set, but BIND_HOST is {host}, which other machines may reach: "
                f"expected {_expected('CLUSTER_SECRET')}",
            )
        self.check_authentication(host)
        if (mode := self.values.get("TLS", "off")) != "off":
            for name in ("TLS_CERT_FILE", "TLS_KEY_FILE", "TLS_CA_FILE"):
                if self.values.get(name) == "":
                    self.add(name, f"is not set, but TLS is {mode}: expected {_expected(name)}")
        self._check_test_mode(role)
        data_dir = self.values.get("DATA_DIR")
        if data_dir and os.path.exists(data_dir) and not os.path.isdir(data_dir):
            self.add("DATA_DIR", f"expected a directory, but {data_dir} is a file")

    def check_authentication(self, host: str) -> None:
        """Check that a port on `host` has bearer tokens, unless it is local or NO_AUTH is set."""
        is_open = self.values.get("AUTH_TOKENS") == () and not self.values.get("NO_AUTH")
        if is_open and not is_loopback(host):
            message = (
                f"is not set, but other machines may reach {host}, so anyone could read and "
                "delete the data. Set AUTH_TOKENS_FILE (docs/operations/tokens.md). If only "
                "trusted clients can reach the port, set NO_AUTH=1 or add --no-auth"
            )
            self.problems.append(Problem("AUTH_TOKENS", message))

    def _check_test_mode(self, role: str | None) -> None:
        mode = self.values.get("TEST_MODE")
        if not mode:
            return
        if not self.values.get("ALLOW_TEST_MODE"):
            self.add(
                "TEST_MODE",
                f"is {mode}, which breaks elections on purpose: unset it, or set "
                "ALLOW_TEST_MODE=1 if this is a test",
            )
        elif role not in (None, "lock"):
            self.add("TEST_MODE", f"is set on a {role} node: expected it only on lock nodes")

    def peers(self, name: str) -> tuple[NodeSpec, ...] | None:
        peers: tuple[NodeSpec, ...] | None = self.values.get(name)
        return peers

    def _check_identity(self) -> None:
        node_id = self.values.get("NODE_ID")
        lists = {name: self.peers(name) for name in PEER_LISTS}
        if node_id is None:
            return
        found = [
            name for name, peers in lists.items() if any(peer.id == node_id for peer in peers or ())
        ]
        if not found:
            if lists["RAFT_PEERS"] and all(peers is not None for peers in lists.values()):
                ids = ", ".join(peer.id for peers in lists.values() for peer in peers or ())
                self.add(
                    "NODE_ID",
                    f'"{node_id}" is in none of {", ".join(PEER_LISTS)}: expected one of {ids}',
                )
            return
        role = self.values.get("NODE_ROLE")
        if role is not None and role not in [PEER_LISTS[name] for name in found]:
            self.add(
                "NODE_ROLE",
                f"is {role}, but {found[0]} lists {node_id}: expected {PEER_LISTS[found[0]]}",
            )

    def _check_collisions(self) -> None:
        """Check that node ids and addresses are unique across all peer lists."""
        ids: dict[str, str] = {}
        addresses: dict[tuple[str, int], str] = {}
        for name in PEER_LISTS:
            for peer in self.peers(name) or ():
                if peer.id in ids:
                    self.add(name, f'the id "{peer.id}" is also in {ids[peer.id]}')
                    continue
                ids[peer.id] = name
                for port in (peer.port, peer.peer_port):
                    other = addresses.setdefault((peer.host, port), peer.id)
                    if other != peer.id:
                        self.add(name, f"{peer.id} and {other} both have {peer.host}:{port}")

    def _check_timing(self) -> None:
        heartbeat = self.values.get("HEARTBEAT_MS")
        low, high = self.values.get("ELECTION_MIN_MS"), self.values.get("ELECTION_MAX_MS")
        if heartbeat is not None and low is not None and low <= 2 * heartbeat:
            self.add(
                "ELECTION_MIN_MS",
                f"expected more than twice HEARTBEAT_MS, {2 * heartbeat}, found {low}: one late "
                "heartbeat must not start an election",
            )
        if low is not None and high is not None and 2 * high < 3 * low:
            self.add(
                "ELECTION_MAX_MS",
                f"expected at least 1.5 times ELECTION_MIN_MS, {-(-3 * low // 2)}, found {high}: "
                "a narrow range causes split votes",
            )


def is_loopback(host: str) -> bool:
    """Return True if only this machine can connect to a listener on `host`."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host in ("localhost", "")


def _expected(name: str) -> str:
    return BY_NAME[name].expected
