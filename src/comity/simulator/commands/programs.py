"""The one Lua program of the generated workload, as a script and as a function library.

The program takes a list of calls from its arguments, makes them, and returns a version and their replies. It
continues a scan until the cursor is 0. A call may also be one of the instructions `IDLE`, `FAIL` and `RESP3`,
and its words may be `LAST` or `DUMPED`, which make a write depend on an earlier read.
"""

from collections.abc import Sequence
from hashlib import sha1

IDLE = "!idle"
"""`!idle count key` reads a key many times, which makes the script long."""
FAIL = "!fail"
"""Raises an error."""
RESP3 = "!resp3"
"""Selects RESP3 for the replies to later calls."""
LAST = "<last>"
"""Stands for the latest reply that does not vary: its value, or the size of an array."""
DUMPED = "<dumped>"
"""Stands for the latest reply to DUMP."""

_VARYING = (
    "TTL PTTL EXPIRETIME PEXPIRETIME RANDOMKEY SRANDMEMBER HRANDFIELD ZRANDMEMBER "
    "XADD DUMP OBJECT MEMORY XINFO"
)

_BODY = f"""
local function printed(n) -- Converting a larger number to an integer can overflow.
  return type(n) == 'number' and math.abs(n) > 2^53 and string.format('%.17g', n) or n
end
local call = ARGV[1] == 'call' and redis.call or redis.pcall
local replies, at, last, dumped = {{}}, 2, '0', ''
while at <= #ARGV do
  local words = {{unpack(ARGV, at + 1, at + ARGV[at])}}
  at = at + #words + 1
  for i, word in ipairs(words) do
    if word == '{LAST}' then words[i] = last elseif word == '{DUMPED}' then words[i] = dumped end
  end
  local name, reply = string.upper(words[1]), 0
  if words[1] == '{IDLE}' then
    for _ = 1, tonumber(words[2]) do redis.pcall('EXISTS', words[3]) end
  elseif words[1] == '{FAIL}' then
    error('failed on purpose')
  elseif words[1] == '{RESP3}' then
    redis.setresp(3)
  else
    reply = call(unpack(words))
    local scans = string.sub(name, -4) == 'SCAN'
    if scans and reply[1] then
      while reply[1] ~= '0' do
        words[name == 'SCAN' and 2 or 3] = reply[1]
        local page = call(unpack(words))
        reply[1] = page[1]
        for _, item in ipairs(page[2]) do table.insert(reply[2], item) end
      end
    end
    reply = printed(reply)
    if name == 'BITFIELD' or name == 'BITFIELD_RO' then
      for i, item in ipairs(reply) do reply[i] = printed(item) end
    end
    if name == 'DUMP' and type(reply) == 'string' then dumped = reply end
    if reply and not string.find(' {_VARYING} ', ' ' .. name .. ' ', 1, true) then
      last = tostring(type(reply) ~= 'table' and reply or #(scans and reply[2] or reply))
    end
  end
  replies[#replies + 1] = reply or false
end
return {{version, replies}}
"""

SCRIPT = "local version = 0" + _BODY
_SHA = sha1(SCRIPT.encode(), usedforsecurity=False).hexdigest()

NAMES = {
    "EVAL": SCRIPT,
    "EVAL_RO": SCRIPT,
    "EVALSHA": _SHA,
    "EVALSHA_RO": _SHA,
    "FCALL": "run",
    "FCALL_RO": "run_read_only",
}
"""The first argument of each command that runs the program."""


def library(version: int) -> str:
    """Return the source of the function library."""
    return (
        f"#!lua name=generated\nlocal version = {version}\nlocal function run(KEYS, ARGV){_BODY}end\n"
        "redis.register_function('run', run)\n"
        "redis.register_function{function_name='run_read_only', callback=run, flags={'no-writes'}}\n"
    )


def arguments(calls: Sequence[Sequence[str]], stops_at_error: bool) -> list[str]:
    """Return the program's arguments: how it calls, and then each call after its length."""
    return [
        "call" if stops_at_error else "pcall",
        *(word for call in calls for word in (str(len(call)), *call)),
    ]


def calls_of(words: list[bytes]) -> list[list[bytes]]:
    """Return the calls in a command that runs the program."""
    calls, at = [], 4 + int(words[2])
    while at < len(words):
        end = at + 1 + int(words[at])
        calls.append(words[at + 1 : end])
        at = end
    return calls
