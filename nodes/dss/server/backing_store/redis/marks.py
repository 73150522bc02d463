"""Reads and writes the mark that names a Redis server's installation (see tenancy.py)."""

from contextlib import suppress
from typing import Final

from redis.exceptions import RedisError, ResponseError

from dss.base.slots import SLOTS
from dss.server.backing_store.redis.pipeline import Pipeline
from dss.server.backing_store.tenancy import Marking, Tenancy, parse_marking, stored_form

_SAMPLED_SLOTS: Final = range(0, SLOTS, SLOTS // 16)
"""A store counts as used if one of these hash slots has an owner."""
_SWAP_MARKING: Final = """
local found = redis.call('HMGET', KEYS[1], 'id', 'challenge')
if (found[1] or '') ~= ARGV[1] or (found[2] or '') ~= ARGV[2] then return 0 end
redis.call('DEL', KEYS[1])
if ARGV[3] ~= '' then redis.call('HSET', KEYS[1], 'id', ARGV[3]) end
if ARGV[4] ~= '' then redis.call('HSET', KEYS[1], 'challenge', ARGV[4]) end
return 1
"""
"""The first write is a DEL, after which even a full Redis lets a script continue."""


class Marks:
    """The marks of the cluster whose Redis keys start with `prefix`."""

    def __init__(self, prefix: str, tenancy: Tenancy) -> None:
        self.tenancy = tenancy
        self._prefix, self._key = prefix, f"{prefix}installation"

    async def read(self, pipeline: Pipeline) -> str:
        return (await self.read_marking(pipeline)).mark

    async def read_marking(self, pipeline: Pipeline) -> Marking:
        owners: list[list[bytes | None]] = []
        read = ("HMGET", self._key, "id", "challenge")
        fields = await pipeline.call(*read)
        if not fields[0]:  # The mark is read last, because another node writes it first.
            reads = [("HMGET", f"{self._prefix}slot:{slot}", "owner") for slot in _SAMPLED_SLOTS]
            *owners, fields = await pipeline.call_all(*reads, read)
        stored, challenge = ((field or b"").decode("latin-1") for field in fields)
        return parse_marking(stored, challenge, is_used=any(map(any, owners)))

    async def swap(self, pipeline: Pipeline, old: Marking, new: Marking) -> bool:
        """Store `new` and return True, if the server's marking is `old`."""
        sha = await pipeline.call("SCRIPT", "LOAD", _SWAP_MARKING)
        return bool(await pipeline.call("EVALSHA", sha, 1, self._key, *old.fields(), *new.fields()))

    async def verify(self, pipeline: Pipeline, swap_sha: str) -> None:
        """Bring the server's mark up to date, or raise RedisError if it is foreign."""
        marking = await self.read_marking(pipeline)
        mark = marking.mark
        if self.tenancy.answers(marking):
            with suppress(ResponseError):
                await self.swap(pipeline, marking, Marking(mark))
        if (wanted := self.tenancy.wanted(mark)) != mark:
            with suppress(ResponseError):  # A server that refuses writes can still serve reads.
                await pipeline.call(
                    "EVALSHA", swap_sha, 1, self._key, stored_form(mark), stored_form(wanted)
                )
            mark = await self.read(pipeline)
        if refusal := self.tenancy.check(mark):
            raise RedisError(refusal)
