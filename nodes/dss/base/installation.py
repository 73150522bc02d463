"""How clients and nodes compare their installation ids (docs/guides/client.md)."""

from typing import Final

from dss.base.errors import DssError

INSTALLATION_HEADER: Final = "DSS-Installation"
"""In a request, the id that the client expects. In a stream's handshake response, the node's id."""


class WrongInstallation(DssError):
    """The request had no effect, because the node is not in the installation that it names."""

    code = "wrong_installation"
    status = 421


def differ(one: str, other: str) -> bool:
    """Return True if two installation ids conflict.

    An unknown id is "" and conflicts with none, because the nodes and clients of an upgraded
    cluster do not all learn its id at the same time.
    """
    return bool(one and other) and one != other
