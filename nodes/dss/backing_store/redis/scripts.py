"""The Lua scripts of redis.py. Each checks who owns the key's hash slot, and acts atomically.

KEYS are two Redis hashes. The first is the hash slot's ownership record, with the fields `owner`,
`epoch` (the version of the hash ring), `sequence` (the newest value version used in the slot) and
`floor` (values with a version up to it count as missing). The second is the cached value, with the
fields `v` (value), `n` (version), `t` (content type) and `x` (expiry in Unix ms).

* The acquire script makes a process the slot's owner. ARGV is the new owner, its epoch and the
  minimum sequence. A takeover adds the home's first slot to KEYS. It adds to ARGV the owner which
  that slot must have (empty for none), and the sequence below which the slot has lost writes. The
  script returns the new sequence, -1 if the slot has a newer epoch, or -2 for another owner.
* The read, write, delete and fence scripts take the sender's data for the ownership check (the
  fields owner, epoch, acquired, acknowledged and sent of `ledger.Stamp`), the value's version and
  the current Unix time in ms. They return {status, whether the slot's record was lost and restored,
  result}. ARGV[8] to ARGV[11] describe a written value. A retry adds the slot's journal: ARGV[12]
  is its horizon, and each further argument is the version of one key from KEYS[3] on.
* Control state gets no Redis TTL, because the `volatile` policies evict keys that have one. Its
  scripts take one more key, a sorted set of expiry times. The sweep script takes that set, the time
  and a limit. It deletes the values that are due, and returns their number.
* The listing script takes the prefix of the slot keys, SCAN's cursor and pattern, the page size,
  the scan limit and the number of slots. It returns the next cursor, {Redis key, n, x, t} for each
  value found, and {sequence, floor} for each slot. The slots are omitted if no value was found. The
  first slot's record is passed in KEYS, because some hosted services refuse a script without keys.

The first line of each script sets Redis 7 flags. With them, a Redis that is out of memory refuses
the write script before the script starts. It still runs the read, acquire, delete and fence
scripts, so that space can be freed. Redis 6 has no flags, so that line is removed for it, and a
full Redis 6 refuses everything except reads.
"""

from __future__ import annotations

from typing import Final

from dss.backing_store import batching
from dss.base import limits

CONTROL: Final = "control "
"""The prefix of the names of the scripts that write and delete control state."""
RESERVE: Final = "reserve"
MESSAGE_CHUNK: Final = "message chunk"
SWAP_MARK: Final = "swap mark"

_ALLOW_OOM: Final = "#!lua flags=allow-oom\n"
_DENY_OOM: Final = "#!lua\n"
_NO_WRITES: Final = "#!lua flags=no-writes\n"

_ACQUIRE: Final = """
local first = KEYS[2] and (redis.call('HMGET', KEYS[2], 'owner')[1] or '')
if first and first ~= ARGV[4] and first ~= ARGV[1] then return -2 end
local epoch, sequence = unpack(redis.call('HMGET', KEYS[1], 'epoch', 'sequence'))
if epoch and tonumber(epoch) > tonumber(ARGV[2]) then return -1 end
local number = ARGV[3]
if sequence and tonumber(sequence) >= tonumber(number) then
  number = string.format('%.0f', tonumber(sequence) + 1)
end
if not sequence or tonumber(sequence) < tonumber(ARGV[5] or 0) then
  redis.call('HSET', KEYS[1], 'floor', number)
end
redis.call('HSET', KEYS[1], 'owner', ARGV[1], 'epoch', ARGV[2], 'sequence', number)
return tonumber(number)
"""
_RENEW: Final = """
  if owner == ARGV[1] and not ARGV[12] then return {3} end
  if owner == ARGV[1] and sequence >= tonumber(ARGV[12]) then
    for i = 13, #ARGV do
      if tonumber(ARGV[i]) > sequence then redis.call('DEL', KEYS[i - 10]) end
    end
  else
    redis.call('HSET', KEYS[1], 'floor', ARGV[5])
    floor = tonumber(ARGV[5])
  end
  redis.call('HSET', KEYS[1], 'owner', ARGV[1], 'epoch', ARGV[2], 'sequence', ARGV[5])
  renewed, sequence = 1, tonumber(ARGV[5])
"""
_CHECK: Final = """
local owner, epoch, sequence, floor =
  unpack(redis.call('HMGET', KEYS[1], 'owner', 'epoch', 'sequence', 'floor'))
sequence, floor = tonumber(sequence or 0), tonumber(floor or 0)
local renewed = 0
if owner ~= ARGV[1] or sequence < tonumber(ARGV[4]) then
  if tonumber(ARGV[3]) < 0 then return {2} end
  if owner and owner ~= ARGV[1]
    and (tonumber(epoch) > tonumber(ARGV[2]) or sequence >= tonumber(ARGV[3]))
  then return {2} end
"""
_CHECK_AND_RENEW: Final = _CHECK + _RENEW + "end\n"
_REFUSE_STALE: Final = """
local version = tonumber(ARGV[6])
if version <= sequence then return {1, renewed} end
local n, x = unpack(redis.call('HMGET', KEYS[2], 'n', 'x'))
local existed, is_indexed = 0, false
if n and tonumber(n) > floor and (x == '0' or tonumber(x) > tonumber(ARGV[7])) then existed = 1 end
"""
_WRITE: Final = """
redis.call('HSET', KEYS[2], 'v', ARGV[8], 'n', ARGV[6], 't', ARGV[9], 'x', ARGV[10])
if ARGV[10] == '0' or is_indexed then redis.call('PERSIST', KEYS[2])
else redis.call('PEXPIRE', KEYS[2], ARGV[11]) end
redis.call('HSET', KEYS[1], 'sequence', ARGV[6])
return {0, renewed, existed}
"""
_DELETE: Final = """
redis.call('DEL', KEYS[2])
redis.call('HSET', KEYS[1], 'sequence', ARGV[6])
return {0, renewed, existed}
"""
# A Redis user that may not use sorted sets falls back to a Redis TTL.
_INDEX: Final = """
if ARGV[10] ~= '0' then
  local due = string.format('%.0f', ARGV[7] + ARGV[11])
  is_indexed = type(redis.pcall('ZADD', KEYS[#KEYS], due, KEYS[2])) == 'number'
end
"""
_UNINDEX: Final = "redis.pcall('ZREM', KEYS[#KEYS], KEYS[2])\n"
_MEMORY: Final = """
local info = redis.pcall('INFO', 'memory')
local function field(name) return tonumber(string.match(info, '%c' .. name .. ':(%d+)') or 0) end
local function needed()
  return field('used_memory') - field('mem_not_counted_for_evict') + #ARGV[8]
end
"""
_CHECK_RESERVE: Final = f"""{_MEMORY}
if type(info) ~= 'string' or needed() > field('maxmemory') + {limits.MEMORY_CONTROL_RESERVE_BYTES}
then return redis.error_reply('OOM the reserve for control state is used up') end
"""
_CHECK_HEADROOM: Final = f"""{_MEMORY}
if type(info) == 'string' and field('maxmemory') > 0 and string.find(info, 'policy:noeviction')
  and 100 * needed() > {limits.MEMORY_MESSAGES_PERCENT} * field('maxmemory')
then return redis.error_reply('OOM the remaining memory is kept for results') end
"""
_SWEEP: Final = """
local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[1], 'LIMIT', 0, ARGV[2])
for _, name in ipairs(due) do
  local expiry = tonumber(redis.call('HMGET', name, 'x')[1] or 0)
  if expiry > 0 and expiry < tonumber(ARGV[1]) then redis.call('DEL', name) end
  redis.call('ZREM', KEYS[1], name)
end
return #due
"""
_SWAP_MARK: Final = """
if (redis.call('HMGET', KEYS[1], 'id')[1] or '') ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
return ARGV[2] == '' or redis.call('HSET', KEYS[1], 'id', ARGV[2])
"""
_FENCE: Final = """
if tonumber(ARGV[6]) > sequence then redis.call('HSET', KEYS[1], 'sequence', ARGV[6]) end
"""
_LINE: Final = """
local line = redis.call('HMGET', KEYS[2], 'v', 'n', 't', 'x')
if not line[2] or tonumber(line[2]) <= floor then line = false end
return {0, renewed, line}
"""
_KEYS: Final = """
local cursor, count, left, lines = ARGV[2], tonumber(ARGV[4]), tonumber(ARGV[5]), {}
repeat
  local found = redis.call('SCAN', cursor, 'MATCH', ARGV[3], 'COUNT', count)
  cursor, left = found[1], left - count - 10  -- a call costs as much as a few names
  for _, name in ipairs(found[2]) do
    lines[#lines + 1] = {name, unpack(redis.call('HMGET', name, 'n', 'x', 't'))}
  end
until cursor == '0' or #lines >= count or left <= 0
local slots = {}
if #lines > 0 then
  for slot = 0, tonumber(ARGV[6]) - 1 do
    slots[slot + 1] = redis.call('HMGET', ARGV[1] .. slot, 'sequence', 'floor')
  end
end
return {cursor, lines, slots}
"""

SCRIPTS: Final = {
    batching.ACQUIRE: _ALLOW_OOM + _ACQUIRE,
    batching.READ: _NO_WRITES + _CHECK + "  return {3}\nend\n" + _LINE,
    batching.WRITE: _DENY_OOM + _CHECK_AND_RENEW + _REFUSE_STALE + _WRITE,
    batching.DELETE: _ALLOW_OOM + _CHECK_AND_RENEW + _REFUSE_STALE + _DELETE,
    batching.FENCE: _ALLOW_OOM + _CHECK_AND_RENEW + _FENCE + _LINE,
    batching.KEYS: _NO_WRITES + _KEYS,
    batching.SWEEP: _ALLOW_OOM + _SWEEP,
    CONTROL + batching.WRITE: _DENY_OOM + _CHECK_AND_RENEW + _REFUSE_STALE + _INDEX + _WRITE,
    CONTROL + batching.DELETE: _ALLOW_OOM + _CHECK_AND_RENEW + _REFUSE_STALE + _UNINDEX + _DELETE,
    SWAP_MARK: _ALLOW_OOM + _SWAP_MARK,
    MESSAGE_CHUNK: _DENY_OOM + _CHECK_HEADROOM + _CHECK_AND_RENEW + _REFUSE_STALE + _WRITE,
    RESERVE: _ALLOW_OOM + _CHECK_RESERVE + _CHECK_AND_RENEW + _REFUSE_STALE + _INDEX + _WRITE,
}


def without_flags(script: str) -> str:
    """Remove a Lua script's first line, which declares script flags that only Redis 7+ supports."""
    return script.split("\n", 1)[1]
