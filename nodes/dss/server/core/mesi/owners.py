"""The name under which the backing store records the owner of a hash slot."""

from typing import Final, NamedTuple

UNKNOWN_BOOT: Final = "?"


class SlotOwner(NamedTuple):
    """A process that owns hash slots.

    A home has only the first two fields, and so has a successor that 0.2.0 or earlier stored.
    """

    node: str
    boot: str
    attempt: int = 0
    """Numbers a process's takeovers, so that one that is applied late gives the process nothing."""
    home_boot: str = ""
    """The process of the home that last owned the slots, or "" if that is unknown."""
    lease_ms: int = 0
    """The length of that process's leases, or 0 if it is unknown."""

    def __str__(self) -> str:
        return "/".join(map(str, self if self.attempt else self[:2]))

    @classmethod
    def parse(cls, name: str) -> SlotOwner:
        """Parse the output of `str`. A missing or foreign name matches no process."""
        try:
            node, boot, attempt, home_boot, lease_ms = name.split("/")
            return cls(node, boot, int(attempt), home_boot, int(lease_ms))
        except ValueError:
            node, _, boot = name.partition("/")
            return cls(node, boot)
