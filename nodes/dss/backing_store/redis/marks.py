"""Reads and writes the mark that names a Redis server's installation (see tenancy.py)."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from redis.exceptions import RedisError, ResponseError

from dss.backing_store.redis.pipeline import Pipeline
from dss.backing_store.tenancy import Tenancy, parse_mark, stored_form
from dss.base.slots import SLOTS

_SAMPLED_SLOTS: Final = range(0, SLOTS, SLOTS // 16)
"""A store counts as used if one of these hash slots has an owner."""


class Marks:
    """The marks of the cluster whose Redis keys start with `prefix`."""

    def __init__(self, prefix: str, tenancy: Tenancy) -> None:
        self.tenancy = tenancy
        self._prefix, self._key = prefix, f"{prefix}installation"

    async def read(self, pipeline: Pipeline) -> str:
        owners: list[list[bytes | None]] = []
        [stored] = await pipeline.call("HMGET", self._key, "id")
        if not stored:  # The mark is read last, because another node writes it first.
            reads = [("HMGET", f"{self._prefix}slot:{slot}", "owner") for slot in _SAMPLED_SLOTS]
            *owners, [stored] = await pipeline.call_all(*reads, ("HMGET", self._key, "id"))
        return parse_mark((stored or b"").decode("latin-1"), is_used=any(map(any, owners)))

    async def verify(self, pipeline: Pipeline, swap_sha: str) -> None:
        """Bring the server's mark up to date, or raise RedisError if it is foreign."""
        mark = await self.read(pipeline)
        if (wanted := self.tenancy.wanted(mark)) != mark:
            with suppress(ResponseError):  # A server that refuses writes can still serve reads.
                await pipeline.call(
                    "EVALSHA", swap_sha, 1, self._key, stored_form(mark), stored_form(wanted)
                )
            mark = await self.read(pipeline)
        if refusal := self.tenancy.check(mark):
            raise RedisError(refusal)
