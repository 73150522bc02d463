"""The options of `dss up`, and the commands that its error messages suggest."""

from __future__ import annotations

import shlex
from pathlib import Path

import msgspec

from dss.deploy.model import BASE_PORT


class UpOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `dss up`.

    `program` is the name of the executable, for error messages that suggest a command to run.
    """

    program: str = "dss"
    lock: int = 3
    queue: int = 3
    cache: int = 2
    data_dir: Path = Path(".dss")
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

    def command_line(self, **changed: object) -> str:
        """Return the `dss up` command line for these options, with `changed` overriding them."""
        new = msgspec.structs.replace(self, **changed)
        words = [self.program, "up"]
        for field in msgspec.structs.fields(self)[1:]:
            value = getattr(new, field.name)
            if field.name == "memory" and "@" in value:
                value = "URL"  # hide the password
            if field.name in changed or value != field.default:
                words.append(f"--{field.encode_name.replace('_', '-')}")
                if value is not True:
                    words.append(str(value))
        return shlex.join(words)

    def down_command(self) -> str:
        """Return the command line that stops this cluster."""
        is_default = self.data_dir == UpOptions().data_dir
        options = () if is_default else ("--data-dir", str(self.data_dir))
        return shlex.join((self.program, "down", *options))

    def second_cluster_command(self) -> str:
        """Return a command line for a second cluster, with its own data directory and ports."""
        return self.command_line(data_dir=f"{self.data_dir}-2", base_port=self.other_port())

    def other_port(self) -> int:
        """Return a base port whose port range does not overlap this cluster's."""
        higher = self.base_port + 10_000
        return higher if higher + 3_000 < 65_536 else 18_000
