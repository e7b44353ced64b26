"""Generates calls of the functions in Redis's Lua, as scripts that describe their results."""

import random

INTEGERS = ["0", "1", "2", "3", "-1", "-2", "7", "10", "16", "33", "65", "255", "'2'", "'15'", "'-3'"]
SMALL = [*INTEGERS, "1.5", "2.5", "-1.5", "0.1", "'2.7'", "' 3 '", "'0x10'", "'1e1'"]
NUMBERS = [*SMALL, "-129", "65536", "2^31", "-2^31", "2^32+5", "-2^40-1", "1700000000123", "'1700000000123'"]
FLOATS = [*NUMBERS, "1/0", "-1/0", "0/0", "1e300", "1/3", "2^53", "2^63", "1e-310"]
WORDS = [
    "31", "32", "-0", "0.5", "-0.5", "2^31-0.5", "2^32-1", "2^51-1", "2^51", "-2^51-1", "2^52+1", "-2^63",
    "'9007199254740993'", "0xFFFFFF", "0xFF00", "0x811C9DC5", "0xEDB88320", "0x12345678", "-0x5A5A5A5B",
]  # fmt: skip
TEXTS = [
    "''", "'a'", "'hello world'", "'k1=10,k2=20'", r"'a\0b'", r"'\255\1\127/\n\"'", "'ERR bad'",
    "'-ERR bad'", "'-bad'", "'ff'", "12", "1.5", "string.rep('ab', 20)", r"'bad news\r\n'",
]  # fmt: skip
ARRAYS = ["{}", "{1,2,3}", "{3,1,2}", "{'b','a'}", "{1,'x',2.5}"]
TABLES = [
    *ARRAYS, "{a=1}", "{{},{{1}}}", "{[1]=1,[3]=3}", "{[2]=1,[3]=3}", "{[20]=1}", "{[1.5]=1}",
    "{1,a={b=false}}", "{[true]=1}", "{cjson.null}",
    "setmetatable({1,[3]=3},{__index=function() return 9 end})",
]  # fmt: skip
ODD = ["nil", "true", "false", "{}", "'x'", "''", "1", "'1'"]
JSON = [
    "1", "-0", "1.5e3", "01", "+1", "0x10", ".5", "-.5", "1.", "1e", "1e999", "nan", "-inf",
    "Infinity", "null", "1 2", "",
    "true", "truex", "[]", "{}", "[1,]", " [1, [2, [null]]] ", '{"a":{"b":[]}}', '{"a" 1}', "[1-2]",
    r'"\u00e9\ud83d\ude00\n\/"', r'"\ud83d"', r'"\u0000"', r'"\q"', '"a\tb\x7f"', '"a',
    "12345678901234567890",
]  # fmt: skip
PACKED = [
    *(f"cmsgpack.pack({value})" for value in [*FLOATS, *TABLES, "1,'a',nil,{2}", "1,2,3"]),
    r"'\196\1a'", r"'\193'", r"'\146\1'", r"'\211\255\255\255\255\255\255\255\254'", "''", "12",
    r"'\207\127\255\255\255\255\255\255\255'",
]  # fmt: skip
POOLS = {
    "i": SMALL,
    "n": NUMBERS,
    "d": FLOATS,
    "u": [*FLOATS, *WORDS],
    "s": TEXTS,
    "a": ARRAYS,
    "t": TABLES,
    "v": [*FLOATS, *TEXTS, *TABLES, *ODD],
    "w": [each for each in FLOATS + TEXTS if each != "0/0"],  # The sign of NaN depends on the CPU.
    "b": ["true", "false", "nil", "'on'", "'off'", "'null'"],
    "p": ["'a'", "'%d+'", "'(%w+)=(%w+)'", "'^h.-o'", "'()'", "''", "'['", "'%z'", "1"],
    "f": ["function(...) return ... end", "function() end", "function(a, b) return a > b end", "type"],
    "F": ["'%d'", "'%5.2f'", "'%s %s'", "'%q'", "'%x'", "'%g'", "'%c'", "'%%'", "'%-5s|'", "'%.17g'"],
    "j": [f"[==[{text}]==]" for text in JSON],
    "m": PACKED,
    "c": [
        "coroutine.create(function(...) return coroutine.yield(...) end)",
        "coroutine.create(function() end)",
    ],
    "l": ["'return 1'", "'return ...'", "'('"],
    "g": ["'count'", "'collect'", "'step'"],
    "r": ["'PING'", "'NOSUCH'"],
}
SIGNATURES = {
    "": "assert:vs collectgarbage:g error:vi gcinfo: getmetatable:t ipairs:t load:f loadstring:ls next:ti "
    "pairs:t pcall:fvv rawequal:vv rawget:tv rawset:tiv select:ivv setmetatable:tt tonumber:vi "
    "tostring:d type:v unpack:aii xpcall:ff",
    "bit.": "arshift:uu band:uuu bnot:u bor:uuu bswap:u bxor:uuu lshift:uu rol:uu ror:uu rshift:uu tobit:u "
    "tohex:ui",
    "cjson.": "decode:j encode:v new: decode_invalid_numbers:b decode_max_depth:i encode_invalid_numbers:b "
    "encode_keep_buffer:b encode_max_depth:i encode_number_precision:i encode_sparse_array:bii",
    "cmsgpack.": "pack:vv unpack:m unpack_limit:mii unpack_one:mi",
    "coroutine.": "create:f resume:cv running: status:c wrap:f yield:v",
    "math.": "abs:d acos:d asin:d atan:d atan2:dd ceil:d cos:d cosh:d deg:d exp:d floor:d fmod:dd frexp:d "
    "ldexp:di log:d log10:d max:nnn min:nnn mod:dd modf:d pow:dd rad:d random:ii randomseed:n sin:d sinh:d "
    "sqrt:d tan:d tanh:d",
    "os.": "clock:",
    "redis.": "acl_check_cmd:rs breakpoint: call:rw debug:v error_reply:s log:iv pcall:rw "
    "replicate_commands: set_repl:i setresp:i sha1hex:v status_reply:s",
    "string.": "byte:sii char:ii dump:f find:spib format:Fnn gfind:sp gmatch:sp gsub:spsi len:s lower:s "
    "match:spi rep:si reverse:s sub:sii upper:s",
    "struct.": "pack: size: unpack:",
    "table.": "concat:asii foreach:af foreachi:af getn:a insert:aiv maxn:t remove:ai setn:ai sort:af",
}
FUNCTIONS = dict((prefix + each).split(":") for prefix, text in SIGNATURES.items() for each in text.split())
"""The kinds of each function's arguments, as keys of `POOLS`."""
STRUCT_ITEMS = [*"bBhHlLTiIfdsxc<>! ", "i1", "I2", "i3", "I8", "c0", "c2", "!2", "!4", "="]
ONLY_FITTING = {"tostring", "getmetatable", "struct.size"}
"""Other arguments would show an address, the hidden metatable of strings, or a format that `pack` rejects."""
VARYING = {"collectgarbage", "gcinfo", "os.clock", "string.dump"}
"""The functions of whose result only the type is compared."""

LIST_FUNCTIONS = """
local names = {}
for name, value in pairs(_G) do
  if type(value) == 'function' and name:sub(1, 2) ~= '__' then names[#names + 1] = name end
  if type(value) == 'table' and name ~= '_G' and name ~= 'server' then
    for field, member in pairs(value) do
      if type(member) == 'function' then names[#names + 1] = name .. '.' .. field end
    end
  end
end
return names
"""
_DESCRIBE = """
local function show(value)
  local kind = type(value)
  if kind == 'number' then return value ~= value and 'nan' or string.format('%.17g', value) end
  if kind == 'string' then return string.format('%q', value) end
  if kind ~= 'table' then return kind == 'boolean' and tostring(value) or kind end
  local parts = {}
  for key, each in next, value do parts[#parts + 1] = show(key) .. '=' .. show(each) end
  table.sort(parts)
  return '{' .. table.concat(parts, ',') .. '}'
end
local function describe(ok, ...) return ok and select('#', ...) .. show({...}) or 'error' end
local function try(...) return describe(pcall(...)) end
math.randomseed(1)
"""


def script_of(body: str) -> bytes:
    """Return a script that describes what `body` returns, or returns "error"."""
    return f"{_DESCRIBE} return try(function() {body} end)".encode()


def generate(name: str, rng: random.Random) -> str:
    """Return Lua statements that call a function, usually with fitting arguments, and return its effects."""
    args = [rng.choice(POOLS[kind]) for kind in FUNCTIONS[name]]
    if name.startswith("struct."):
        args = _struct_arguments(name, rng)
    if args and rng.random() < 0.15 and name not in ONLY_FITTING:
        args[rng.randrange(len(args))] = rng.choice(ODD)
    while args and rng.random() < 0.2:
        args.pop()
    if args and rng.random() < 0.05 and not name.endswith("_reply"):
        args.append("1")
    listed = ", ".join(args)
    call = f"{name}({listed})"
    if name in VARYING:
        return f"return type({call})"
    if name.startswith(("cjson.encode_", "cjson.decode_")):  # In Valkey a setting outlasts its script.
        use = (
            f"encode, {rng.choice(FLOATS + TABLES)}"
            if "encode" in name
            else f"decode, {rng.choice(POOLS['j'])}"
        )
        return f"local cjson = cjson.new() return {{{call}}}, try(cjson.{use})"
    if name in ("pairs", "ipairs", "string.gmatch", "string.gfind"):
        return f"local all = {{}} for a, b in {call} do all[#all + 1] = {{a, b}} end return all"
    if name.startswith("table.") and args:
        return f"local t = {args[0]} return t, {name}({', '.join(['t', *args[1:]])})"
    if name in ("load", "loadstring", "coroutine.wrap"):
        return f"return {call}(2, 1)"
    if name in ("pcall", "xpcall", "coroutine.resume"):  # The wording of errors differs.
        return f"local ok, value = {call} return ok, ok and value or type(value)"
    if name == "redis.pcall":
        return f"local reply = {call} return type(reply) == 'table' and type(reply.err) or reply"
    if name == "math.randomseed":
        return f"{call} return math.random(1000)"
    return f"return {call}.encode({{1}})" if name == "cjson.new" else f"return {call}"


def _struct_arguments(name: str, rng: random.Random) -> list[str]:
    items = rng.choices(STRUCT_ITEMS, k=rng.randint(1, 4))
    pools = {"s": TEXTS, "c": TEXTS, "f": FLOATS, "d": FLOATS}
    values = [rng.choice(pools.get(item[0], NUMBERS)) for item in items if item[0] not in "x<>!= "]
    layout = repr("".join(items))
    if name == "struct.unpack":
        data = "".join(f"\\{rng.choice([0, 0, 1, 2, 49, 128, 255])}" for _ in range(24))
        return [layout, rng.choice([f"'{data}'"] * 5 + ["12345678"]), rng.choice(SMALL)]
    return [layout, *values] if name == "struct.pack" else [layout]
