"""Polls the few INFO fields that DSS uses. The whole reply is about ten times as large."""

from typing import Final

from redis.exceptions import ResponseError

from dss.server.backing_store.redis.pipeline import Command, Pipeline

_SCRIPT: Final = """#!lua flags=no-writes
local info, lines = redis.call('INFO') .. redis.call('INFO', 'commandstats'), {}
for name in string.gmatch('FIELDS', '%S+') do
  local start = string.find(info, '\\n' .. name .. ':', 1, true)
  lines[#lines + 1] = start and string.match(info, '^%C+', start + 1)
end
for line in string.gmatch(info, '\\n(db%d%C+)') do lines[#lines + 1] = line end
return table.concat(lines, '\\n')
"""


async def brief_info(pipeline: Pipeline, fields: str) -> Command | None:
    """Return a command that reads the space-separated `fields` and the key counts.

    Return None if the server or its user cannot run it, as in Redis 6.
    """
    try:
        sha = await pipeline.call("SCRIPT", "LOAD", _SCRIPT.replace("FIELDS", fields))
        await pipeline.call("EVALSHA", sha, 0)
    except ResponseError:
        return None
    return ("EVALSHA", sha, 0)
