"""The Lua scripts of store.py. Each checks who owns the key's hash slot, and acts atomically.

KEYS are two Redis hashes. The first is the hash slot's ownership record, with the fields `owner`,
`epoch` (the version of the hash ring), `sequence` (the newest value version used in the slot) and
`floor` (values with a version up to it count as missing). The second is the cached value, with the
fields `v` (value), `n` (version), `t` (content type) and `x` (expiry in Unix ms).

* The acquire script makes a process the slot's owner. ARGV is the new owner, its epoch and the
  minimum sequence. A takeover adds the home's first slot to KEYS. It adds to ARGV the owner which
  that slot must have (empty for none), and the sequence below which the slot has lost writes. The
  script returns the new sequence, -1 if the slot has a newer epoch, or -2 for another owner.
* The read, write, delete and fence scripts execute a group of operations, with two KEYS each. ARGV
  starts with the sender's name and epoch, the Unix time in ms, the number of operations, and how
  many bytes of values the group may read (negative if its first read may exceed that). The
  parameters of each operation follow (`_FOR_EACH`). Its reply is an error, or {status, whether the
  slot's record was lost and restored, result}. A normal change replies with only its result.
* A retry is a group of one, and adds the slot's journal: the next argument is its horizon, and each
  further argument is the version of one key from KEYS[3] on.
* The audit script takes the prefix of the slot keys, an owner, and a packed (slot, version) for
  each slot. It returns the slots whose record has another owner or an older sequence.
* Control state gets no Redis TTL, because the `volatile` policies evict keys that have one. Its
  scripts take one more key, a sorted set of expiry times. The sweep script takes that set, the time
  and a limit. It deletes the values that are due, and returns their number.
* The listing script takes SCAN's cursor and pattern, the page size and the scan limit. It returns
  the next cursor, and {Redis key, n, x, t} for each value found. The first slot's record is passed
  in KEYS, because some hosted services refuse a script without keys.
* The floors script takes the prefix of the slot keys, and the packed numbers of some slots. It
  returns the floor of each, or nil if the slot has no record.

The first line of each script sets Redis 7 flags. With them, a Redis that is out of memory refuses
the write script before the script starts. It still runs the read, acquire, delete and fence
scripts, so that space can be freed. Redis 6 has no flags, so that line is removed for it, and a
full Redis 6 refuses everything except reads.
"""

from typing import Final

from dss.base.limits import MIB
from dss.server.backing_store import batching

MEMORY_MESSAGES_PERCENT: Final = 75
"""A Redis that does not evict accepts large Celery messages only up to this share of its limit.
Workers need the rest for results, or they could not finish the tasks that have filled the store.
"""
MEMORY_CONTROL_RESERVE_BYTES: Final = 8 * MIB
"""How far control state may take Redis beyond its `maxmemory`. It fits thousands of revocations
and bindings, and stays well within the headroom that Redis needs anyway.
"""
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
_FOR_EACH: Final = """
local KEYS, ARGV, call, tonumber = KEYS, ARGV, redis.call, tonumber
local sender, now, count, budget = ARGV[1], ARGV[3], tonumber(ARGV[4]), tonumber(ARGV[5])
local horizon = 6 + WIDTH * count
local function execute(slot, line, acquired, acknowledged, sent, version, value, kind, expiry, ttl)
BODY
end
local replies = {}
for i = 1, count do
  local first, last = 6 + WIDTH * (i - 1), 5 + WIDTH * i
  local ok, reply = pcall(execute, KEYS[2 * i - 1], KEYS[2 * i], unpack(ARGV, first, last))
  if not ok then reply = {err = 'ERR user_script: -' .. (reply.err or reply)} end
  replies[i] = reply
end
return replies
"""
_RENEW: Final = """
  if owner == sender and not ARGV[horizon] then return {3} end
  if owner == sender and sequence >= tonumber(ARGV[horizon]) then
    for i = 1, #ARGV - horizon do
      if tonumber(ARGV[horizon + i]) > sequence then call('DEL', KEYS[2 + i]) end
    end
  else
    call('HSET', slot, 'floor', sent)
    floor = tonumber(sent)
  end
  call('HSET', slot, 'owner', sender, 'epoch', ARGV[2], 'sequence', sent)
  renewed, sequence = 1, tonumber(sent)
"""
_CHECK: Final = """
local record, renewed = call('HMGET', slot, 'owner', 'sequence', 'floor'), 0
local owner, sequence, floor = record[1], tonumber(record[2] or 0), tonumber(record[3] or 0)
if owner ~= sender or sequence < tonumber(acknowledged) then
  if tonumber(acquired) < 0 then return {2} end
  if owner and owner ~= sender and (sequence >= tonumber(acquired)
    or tonumber(call('HMGET', slot, 'epoch')[1]) > tonumber(ARGV[2]))
  then return {2} end
"""
_CHECK_AND_RENEW: Final = _CHECK + _RENEW + "end\n"
_REFUSE_STALE: Final = """
if tonumber(version) <= sequence then return {1, renewed} end
local old, existed, is_indexed = call('HMGET', line, 'n', 'x'), 0, false
local n, x = old[1], old[2]
if n and tonumber(n) > floor and (x == '0' or tonumber(x) > tonumber(now)) then existed = 1 end
"""
_WRITE: Final = """
if x and x ~= '0' and (expiry == '0' or is_indexed) then call('PERSIST', line) end
call('HSET', line, 'v', value, 'n', version, 't', kind, 'x', expiry)
if expiry ~= '0' and not is_indexed then call('PEXPIRE', line, ttl) end
"""
_DELETE: Final = "call('DEL', line)\n"
_ADVANCE: Final = """
call('HSET', slot, 'sequence', version)
return renewed == 0 and existed or {0, renewed, existed}
"""
# A Redis user that may not use sorted sets falls back to a Redis TTL.
_INDEX: Final = """
if expiry ~= '0' then
  local due = string.format('%.0f', now + ttl)
  is_indexed = type(redis.pcall('ZADD', KEYS[#KEYS], due, line)) == 'number'
end
"""
_UNINDEX: Final = "redis.pcall('ZREM', KEYS[#KEYS], line)\n"
_MEMORY: Final = """
local info = redis.pcall('INFO', 'memory')
local function field(name) return tonumber(string.match(info, '%c' .. name .. ':(%d+)') or 0) end
local function needed()
  return field('used_memory') - field('mem_not_counted_for_evict') + #value
end
"""
_CHECK_RESERVE: Final = f"""{_MEMORY}
if type(info) ~= 'string' or needed() > field('maxmemory') + {MEMORY_CONTROL_RESERVE_BYTES}
then return redis.error_reply('OOM the reserve for control state is used up') end
"""
_CHECK_HEADROOM: Final = f"""{_MEMORY}
if type(info) == 'string' and field('maxmemory') > 0 and string.find(info, 'policy:noeviction')
  and 100 * needed() > {MEMORY_MESSAGES_PERCENT} * field('maxmemory')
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
_LINE: Final = """
local found = call('HMGET', line, 'v', 'n', 't', 'x')
if not found[2] or tonumber(found[2]) <= floor then return {0, renewed, false} end
"""
_FENCE: Final = f"""{_CHECK_AND_RENEW}
if tonumber(version) > sequence then call('HSET', slot, 'sequence', version) end{_LINE}
return {{0, renewed, found}}
"""
_READ: Final = f"""
if budget == 0 then return {{4}} end{_CHECK}
  return {{3}}
end{_LINE}
local size = #(found[1] or '')
local fits = budget < 0 or size <= budget
budget = math.max(math.abs(budget) - size, 0)
return fits and {{0, 0, found}} or {{4}}
"""
_AUDIT: Final = """
local suspects = {}
for offset = 1, #ARGV[3], 10 do
  local slot, version = struct.unpack('<Hd', ARGV[3], offset)
  local owner, sequence = unpack(redis.call('HMGET', ARGV[1] .. slot, 'owner', 'sequence'))
  if owner ~= ARGV[2] or tonumber(sequence) < version then suspects[#suspects + 1] = slot end
end
return suspects
"""
_KEYS: Final = """
local cursor, count, left, lines = ARGV[1], tonumber(ARGV[3]), tonumber(ARGV[4]), {}
repeat
  local found = redis.call('SCAN', cursor, 'MATCH', ARGV[2], 'COUNT', count)
  cursor, left = found[1], left - count - 10  -- a call costs as much as a few names
  for _, name in ipairs(found[2]) do
    lines[#lines + 1] = {name, unpack(redis.call('HMGET', name, 'n', 'x', 't'))}
  end
until cursor == '0' or #lines >= count or left <= 0
return {cursor, lines}
"""
_FLOORS: Final = """
local floors = {}
for offset = 1, #ARGV[2], 2 do
  local slot = struct.unpack('<H', ARGV[2], offset)
  local record = redis.call('HMGET', ARGV[1] .. slot, 'sequence', 'floor')
  floors[#floors + 1] = record[1] and (record[2] or '0')
end
return floors
"""


def _for_each(body: str) -> str:
    return _FOR_EACH.replace("WIDTH", "8" if _WRITE in body else "4").replace("BODY", body)


def _change(steps: str, guard: str = "") -> str:
    return _for_each(guard + _CHECK_AND_RENEW + _REFUSE_STALE + steps + _ADVANCE)


SCRIPTS: Final = {
    batching.ACQUIRE: _ALLOW_OOM + _ACQUIRE,
    batching.READ: _NO_WRITES + _for_each(_READ),
    batching.WRITE: _DENY_OOM + _change(_WRITE),
    batching.DELETE: _ALLOW_OOM + _change(_DELETE),
    batching.FENCE: _ALLOW_OOM + _for_each(_FENCE),
    batching.KEYS: _NO_WRITES + _KEYS,
    batching.FLOORS: _NO_WRITES + _FLOORS,
    batching.SWEEP: _ALLOW_OOM + _SWEEP,
    batching.AUDIT: _NO_WRITES + _AUDIT,
    CONTROL + batching.WRITE: _DENY_OOM + _change(_INDEX + _WRITE),
    CONTROL + batching.DELETE: _ALLOW_OOM + _change(_UNINDEX + _DELETE),
    batching.SAVE_TOKENS: _ALLOW_OOM + "return redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])",
    SWAP_MARK: _ALLOW_OOM + _SWAP_MARK,
    MESSAGE_CHUNK: _DENY_OOM + _change(_WRITE, _CHECK_HEADROOM),
    RESERVE: _ALLOW_OOM + _change(_INDEX + _WRITE, _CHECK_RESERVE),
}


def without_flags(script: str) -> str:
    """Remove a Lua script's first line, which declares script flags that only Redis 7+ supports."""
    return script.split("\n", 1)[1]
