"""Summarizes a queue node's partitions for the tables of `dss up` and `dss status`.

This is a separate module so that `dss status` does not have to import aiohttp.
"""

from collections.abc import Mapping, Sequence
from typing import Any


def summarize_partitions(name: str, groups: Sequence[Mapping[str, Any]]) -> str:
    """Return a summary for the queue node `name`, such as "leads 3 of 8 partitions".

    `groups` holds the status of the node's Raft groups, one per partition. Groups that the node has
    left are not counted; their status has an empty `voters` list.
    """
    hosted = [group for group in groups if group.get("voters", True)]
    if not hosted:
        return f"no partitions: run dss members add {name}"
    leads = sum(1 for group in hosted if group["role"] == "leader")
    return f"leads {leads} of {len(hosted)} partitions"
