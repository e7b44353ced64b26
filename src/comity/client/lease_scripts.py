"""The Lua scripts that grant, renew and release a lease, and that keep its waiters in order.

Only the slots decide who holds a lease. The queue decides who may take a free slot, so a lost queue costs
order, but never exclusion. A waiter remembers its ticket, and returns to its old position with it.

When a slot is free, the first waiter is called, and has a grace period to take it. The slot is not handed to
it, because a dead waiter would keep it for a whole lease period, and a live one would not know when its lease
began. Waiters 2, 4, 8 and so on, and the last, are asked to look again after that period. One that finds the
call unanswered drops the first waiter and calls all others, so that many dead ones cost only one more period.

The queue is a string, which needs no further permission. Calls go to a stream for each `Listener`. A user who
may not add to it is mute, and those who wait behind such a user poll.
"""

_CLOCK_ERROR_MS = 7 * 86_400_000
"""The allowed error of the cluster's clock, and so the time by which a token counter outlives its value.

`comity fix-clock` sets the replicated clock back. If by less than this, the clock is still past the value of
every expired counter. It also shifts short TTLs, so this must be far above its `--short-ttl`.
"""
GRACE_MS = 500
"""How long a waiter has to answer a call. It must exceed the longest pause of a waiter that polls."""
_MAX_GRACE_MS = 16_000
"""A waiter's grace period doubles up to this whenever it was dropped, so that a slow one gets its turn."""
_CALL_TTL_MS = 10_000
_KEPT_CALLS = 256

SURVIVE_OUTAGES = """
local function may(...)
  local is_known, is_allowed = pcall(redis.acl_check_cmd, ...)
  return is_known and is_allowed
end
local function survive_outages(...)
  if may('COMITY.LEASE', ...) then redis.pcall('COMITY.LEASE', ...) end
end"""
"""A Lua function to call after each change of a lease's key or field. A store without the command, or a user
without the permission, has a plain TTL instead, which is as safe.
"""
_SLOTS = """
local function holder_of(slot)
  local held = redis.call('GET', slot)
  if held and string.sub(held, 1, 1) == '+' then return string.sub(held, 2), true end
  return held, false
end
local function may_call() return may('XADD', KEYS[1] .. '.0', '*', 'calls', '') end
"""
"""A slot's value begins with `+` if its holder will call the next waiter."""
_QUEUE = f"""
local WIDTH, MUTE = 74, '----------------'
local queue = redis.call('GET', KEYS[1]) or ''
local stored, id, calls, listeners = queue, string.sub(ARGV[1], 1, 16), {{}}, {{}}
local ttl, now, is_news, has_dropped, is_lost = 0, 0, false, false, false
if queue ~= '' then
  ttl = redis.call('PTTL', KEYS[1])
  now = redis.call('PEXPIRETIME', KEYS[1]) - ttl
end
local function length() return #queue / WIDTH end
local function get(at)
  local function field(from, to) return string.sub(queue, (at - 1) * WIDTH + from, (at - 1) * WIDTH + to) end
  return {{ticket = field(1, 16) + 0, id = field(18, 33), listener = field(35, 50),
    grace = field(52, 57) + 0, due = field(59, 73) + 0}}
end
local function encode(each)
  return string.format('%016.0f %s %s %06.0f %015.0f;',
    each.ticket, each.id, each.listener, each.grace, each.due)
end
local function splice(at, count, each)
  local rest = string.sub(queue, (at - 1 + count) * WIDTH + 1)
  queue = string.sub(queue, 1, (at - 1) * WIDTH) .. (each and encode(each) or '') .. rest
end
local function position(text)
  local found = queue ~= '' and string.find(queue, text, 1, true)
  return found and math.ceil(found / WIDTH)
end
local function call(each, within)
  if each.listener == MUTE then return end
  if not calls[each.listener] then listeners[#listeners + 1], calls[each.listener] = each.listener, {{}} end
  table.insert(calls[each.listener], each.id .. ':' .. within)
end
local function leave()
  local at = position(id)
  if not at then return end
  local own = get(at)
  if own.due == 0 then call(own, 0) end -- This ends its listener's read.
  splice(at, 1)
  is_news = true
end
local function drop_overdue(free)
  local at = 1
  while at <= math.min(free, length()) do
    local each = get(at)
    -- A time that is far ahead was set before the clock went back.
    if each.id ~= id and each.due > 0 and (each.due <= now or each.due > now + 2 * {_MAX_GRACE_MS}) then
      splice(at, 1)
      is_news, has_dropped = true, true
    else
      at = at + 1
    end
  end
end
local function call_all()
  local entries = {{}}
  for at = 1, length() do
    local each = get(at)
    if each.due == 0 and each.id ~= id then
      each.due = now + each.grace
      call(each, 0)
    end
    entries[at] = encode(each)
  end
  queue = table.concat(entries)
end
local function call_next(free, left)
  for at = 1, math.min(free, length()) do
    local each = get(at)
    if each.due == 0 then
      each.due, is_news = now + each.grace, true
      splice(at, 1, each)
    end
    if is_news then call(each, 0) end
    left = math.min(left, math.max(each.due - now, 0))
  end
  local at = free
  while is_news and at < length() do
    at = math.min(at == free and at + 1 or 2 * at, length())
    call(get(at), math.min(left, {GRACE_MS}))
  end
  return left
end
local function settle(free, left)
  if has_dropped and may_call() then call_all() end
  if free > 0 or has_dropped then left = call_next(free, left) end
  -- These may fail, because a full store must still release and renew.
  if queue == '' then
    if stored ~= '' then redis.call('PEXPIRE', KEYS[1], 0) end
  elseif queue ~= stored then
    is_lost = not redis.pcall('SET', KEYS[1], queue, 'PX', left + 3 * {GRACE_MS}).ok
  elseif ttl < left + 2 * {GRACE_MS} then
    redis.call('PEXPIRE', KEYS[1], left + 3 * {GRACE_MS})
  end
  for _, listener in ipairs(#listeners > 0 and may_call() and listeners or {{}}) do
    local stream = KEYS[1] .. '.' .. listener
    redis.pcall('XADD', stream, 'MAXLEN', {_KEPT_CALLS}, '*', 'calls', table.concat(calls[listener], ' '))
    redis.pcall('PEXPIRE', stream, {_CALL_TTL_MS})
  end
  return left
end
local function time_left(slot, left)
  local own = redis.call('PTTL', slot)
  return own < 0 and left or math.min(left, own)
end
"""
"""The queue in KEYS[1]. Its entries have a fixed width, so that a script decodes only those that it needs.

An entry's `due` is the time by which it must answer a call, or 0. `settle` makes the calls for `free` slots,
and stores the queue. It takes the milliseconds until a slot expires, and returns those until the next event.
"""
ACQUIRE = f"""{SURVIVE_OUTAGES}{_SLOTS}{_QUEUE}
local free, left, highest, is_announced, lapsed = {{}}, 1e9, 0, true, nil
for at = 3, #KEYS do
  local held, will_call = holder_of(KEYS[at])
  if not held then
    free[#free + 1] = KEYS[at]
  elseif held == ARGV[4] then
    lapsed = KEYS[at]
  elseif string.sub(held, 1, #ARGV[1]) == ARGV[1] then
    redis.call('PEXPIRE', KEYS[at], ARGV[2])
    survive_outages(KEYS[at])
    return {{tonumber(string.match(held, '%d+$'))}}
  else
    left, is_announced = time_left(KEYS[at], left), is_announced and will_call
    highest = math.max(highest, tonumber(string.match(held, '%d+$') or 0))
  end
end
drop_overdue(#free)
local ticket, at = tonumber(ARGV[6]), position(id)
local own = at and get(at)
if not own then
  at = length() + 1
  while ticket > 0 and at > 1 and get(at - 1).ticket > ticket do at = at - 1 end
end
local slot = lapsed or at <= #free and table.remove(free, 1)
if slot then
  local last, margin = redis.call('GET', KEYS[2]) or 0, {_CLOCK_ERROR_MS}
  redis.call('SET', KEYS[2], last, 'PX', margin)
  local replicated_ms = redis.call('PEXPIRETIME', KEYS[2]) - margin
  local number = math.max(last + 1, ARGV[3] + 1, replicated_ms * 1000, redis.call('TIME')[1] * 1e6)
  local digits = string.format('%.0f', number)
  redis.call('SET', KEYS[2], digits, 'PXAT', string.format('%.0f', number / 1000 + margin))
  redis.call('SET', slot, (may_call() and '+' or '') .. ARGV[1] .. ' ' .. digits, 'PX', ARGV[2])
  survive_outages(slot)
  leave()
  settle(#free, math.min(left, ARGV[2]))
  return {{number}}
end
if own then
  own.due = 0
  splice(at, 1, own)
elseif ARGV[5] ~= '' then
  own = {{ticket = ticket, id = id, listener = may_call() and ARGV[5] or MUTE, due = 0}}
  own.grace = ticket > 0 and math.min(2 * ARGV[7], {_MAX_GRACE_MS}) or {GRACE_MS}
  if ticket == 0 then
    local time = redis.call('TIME')
    own.ticket = math.max(time[1] * 1e6 + time[2], at > 1 and get(at - 1).ticket + 1 or 0)
  end
  splice(at, 0, own)
end
left = settle(#free, left)
if not own then return {{0, highest, left, 0, 0, 0, 0}} end
is_announced = is_announced and not is_lost and (position(MUTE) or at + 1) > at
  and may('XREAD', 'STREAMS', KEYS[1] .. '.0', 0)
return {{0, highest, left, own.ticket, own.grace, at - 1, is_announced and 1 or 0}}
"""
"""The Lua script that acquires a lease, idempotently. Its keys are the queue, token counter and slots.

Its arguments are the owner; the lease period; the highest token that the caller has seen, in case the counter
was lost; the value of a slot that the caller no longer uses and may replace; the caller's listener, or "" if
it will not wait; and its ticket and grace period from an earlier reply, or 0. It returns the token, or 0 and
the fields of a `Refusal`.

A token is at least the time in microseconds, so it does not go back when its counter has expired or was
restored from a backup. Expiry follows the replicated clock, which can be far ahead of TIME after a clock
step. No command returns that clock, so the script sets a TTL and reads back the expiry time.
"""
KEEP = f"""{SURVIVE_OUTAGES}{_SLOTS}{_QUEUE}
local found, free, left = 0, 0, 1e9
for at = 2, #KEYS do
  local held = holder_of(KEYS[at])
  if found == 0 and held and string.sub(held, 1, #ARGV[1]) == ARGV[1] then
    if ARGV[2] == '0' then
      redis.call('DEL', KEYS[at])
      held, is_news = false, true
    else
      redis.call('PEXPIRE', KEYS[at], ARGV[2])
    end
    survive_outages(KEYS[at])
    found = 1
    if queue == '' then return 1 end
  end
  if not held then free = free + 1 elseif queue ~= '' then left = time_left(KEYS[at], left) end
end
if ARGV[2] == '0' then leave() end
drop_overdue(free)
settle(free, left)
return found
"""
"""The Lua script that extends a lease. For a duration of 0, it frees the slot and leaves the queue.

Its keys are the queue and the slots. It returns whether the owner had a slot.
"""
