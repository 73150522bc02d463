"""The mark of one server of a pair, which refuses writes unless it is the primary."""

from redis.exceptions import ReadOnlyError, ResponseError

from dss.server.backing_store.ports import NoPrimary
from dss.server.backing_store.redis.mark_holder import RedisMarkHolder
from dss.server.backing_store.redis.pair.probe import observe
from dss.server.backing_store.tenancy import Marking


class PairMarkHolder(RedisMarkHolder):
    async def swap(self, old: Marking, new: Marking) -> bool:
        async with self._connected() as (pipeline, _):
            try:
                return await self._marks.swap(pipeline, old, new)
            except ResponseError as error:
                # Redis 6 wraps these errors in a script error.
                lacks_role = isinstance(error, ReadOnlyError) or any(
                    code in str(error) for code in ("NOREPLICAS", "READONLY")
                )
                # A connected replica shows a primary that only this node cannot reach.
                if lacks_role and not (await observe(pipeline)).is_receiving:
                    raise NoPrimary(f"redis at {self._server.name}: {error}") from error
                raise
