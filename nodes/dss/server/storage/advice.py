"""What an administrator can do about a data directory that a node cannot use."""

from typing import Final

_REPLACE: Final = (
    "If most nodes of its role are intact, this node must be re-admitted with an empty data "
    "directory (dss members replace); its peers have the data. Otherwise, as with dss serve,"
)
IF_COPY: Final = (
    "If this directory is a copy, keep the original, and copy it again while no node runs on it: "
    "rsync -a --delete --checksum."
)
IF_LOST: Final = (
    f"{_REPLACE} move the node's directory away and run dss recover, or restore a backup."
)
IF_IDENTITY_LOST: Final = f"{_REPLACE} keep the directory and run dss recover."
