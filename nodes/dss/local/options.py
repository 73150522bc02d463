"""The options of `dss up` and `dss serve`, and the commands that their error messages suggest."""

import shlex
from pathlib import Path
from typing import ClassVar, Final

import msgspec

from dss.deploy.model import BASE_PORT
from dss.deploy.render_local import HOST

UP_DATA_DIR: Final = Path(".dss")


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of a command that runs a cluster on this machine.

    `program` is the name of the executable, for error messages that suggest a command to run.
    """

    command: ClassVar[str]
    port_option: ClassVar[str]
    """The name of the field that selects the ports."""
    program: str = "dss"

    def command_line(self, **changed: object) -> str:
        """Return the command line for these options, with `changed` overriding them."""
        new = msgspec.structs.replace(self, **changed)
        words = [self.program, self.command]
        for field in msgspec.structs.fields(self)[1:]:
            value = getattr(new, field.name)
            if field.name == "memory" and "@" in value:
                value = "URL"  # hide the password
            if field.name in changed or value != field.default:
                for each in value if isinstance(value, tuple) else (value,):
                    words.append(f"--{field.encode_name.replace('_', '-')}")
                    if each is not True:
                        words.append(str(each))
        return shlex.join(words)

    def down_command(self, path: Path) -> str:
        """Return the command line that stops the cluster whose data directory is `path`."""
        options = () if path == UP_DATA_DIR else ("--data-dir", str(path))
        return shlex.join((self.program, "down", *options))

    def with_other_ports(self, **changed: object) -> str:
        """Return the command line with ports that do not overlap this cluster's."""
        higher = getattr(self, self.port_option) + 10_000
        port = higher if higher + 3_000 < 65_536 else 18_000
        return self.command_line(**changed, **{self.port_option: port})


class UpOptions(Options, frozen=True, kw_only=True):
    """The options of `dss up`."""

    command: ClassVar[str] = "up"
    port_option: ClassVar[str] = "base_port"
    lock: int = 3
    queue: int = 3
    cache: int = 2
    data_dir: Path = UP_DATA_DIR
    log_dir: Path | None = None
    base_port: int = BASE_PORT
    memory: str = ""
    """The URL of the cache's backing store (MEMORY_URL). Empty means a SQLite file in `data_dir`.
    """
    memory_mib: int = 0
    """The size in MiB at which the default SQLite backing store evicts values. 0 means no limit."""
    tls: bool = False
    """True to require TLS, with certificates from a CA in `data_dir`."""
    detach: bool = False
    wait: float = 120.0
    """With `detach`, the seconds within which the cluster must become ready."""


class ServeOptions(Options, frozen=True, kw_only=True):
    """The options of `dss serve`."""

    command: ClassVar[str] = "serve"
    port_option: ClassVar[str] = "port"
    data_dir: Path = Path("dss-data")
    host: str = HOST
    port: int = BASE_PORT + 1
    no_auth: bool = False
    """True to listen on an address other than loopback without bearer tokens."""
    tls: bool = False
    """True to require TLS, with a certificate from a CA in `data_dir`."""
    tls_name: tuple[str, ...] = ()
    """The names in that certificate, in addition to those of the loopback address."""
    memory_limit_mib: int = 0
    store_mib: int = 0
    """The size in MiB at which the SQLite backing store evicts values. 0 means no limit."""
