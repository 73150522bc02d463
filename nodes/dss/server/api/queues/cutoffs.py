"""The text form of a cutoff, which limits a bulk operation to what its preview has counted."""

import re
from typing import Annotated, Final

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import PARTITIONS_MAX
from dss.server.services.queues.admin.selections import Bound, Cutoff

CutoffText = Annotated[str, msgspec.Meta(min_length=1, max_length=44 * PARTITIONS_MAX)]

_BOUND: Final = re.compile(r"([0-9]{1,4})-([0-9]{1,18})-([0-9]{1,18})")
_NOTHING: Final = "none"
"""The cutoff of an empty queue. An empty text is too easily dropped, which would select all."""


def render_cutoff(cutoff: Cutoff) -> str:
    bounds = (f"{partition}-{one.through}-{one.log_ms}" for partition, one in cutoff.items())
    return ".".join(bounds) or _NOTHING


def parse_cutoff(text: str | None, partitions: int) -> Cutoff | None:
    """Return the bounds in `text`, given the number of the cluster's partitions."""
    if text is None:
        return None
    cutoff: Cutoff = {}
    for part in text.split(".") if text != _NOTHING else ():
        found = _BOUND.fullmatch(part)
        if found is None or int(found[1]) >= partitions:
            problem = f"{text[:40]!r} is not a cutoff. Pass the `cutoff` of a preview"
            raise Invalid(f"field 'cutoff': {problem}", field="cutoff")
        cutoff[int(found[1])] = Bound(int(found[2]), int(found[3]))
    return cutoff
