"""The command line of `dss up`, and how to type it again with something changed."""

from __future__ import annotations

import shlex
from pathlib import Path

import msgspec

from dss.topology.model import BASE_PORT


class UpOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options; `program` is how the user calls this program, for what to type next."""

    program: str = "dss"
    lock: int = 3
    queue: int = 3
    cache: int = 2
    data_dir: Path = Path(".dss")
    log_dir: Path | None = None
    base_port: int = BASE_PORT
    memory: str = ""
    """A MEMORY_URL; empty: a SQLite file in `data_dir`."""
    memory_mib: int = 0
    """Beyond this, that file evicts; 0: it has no bound."""

    def again(self, **changed: object) -> str:
        """The command as it was typed, but for what is changed."""
        new = msgspec.structs.replace(self, **changed)
        words = [self.program, "up"]
        for field in msgspec.structs.fields(self)[1:]:
            value = getattr(new, field.name)
            if field.name == "memory" and "@" in value:
                value = "URL"  # it may have a password
            if field.name in changed or value != field.default:
                words += [f"--{field.encode_name.replace('_', '-')}", str(value)]
        return shlex.join(words)

    def beside(self) -> str:
        """The command for a second cluster."""
        return self.again(data_dir=f"{self.data_dir}-2", base_port=self.other_port())

    def other_port(self) -> int:
        """A base port whose whole range is another one."""
        higher = self.base_port + 10_000
        return higher if higher + 3_000 < 65_536 else 18_000
