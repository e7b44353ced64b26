"""The forms in which data commands are generated, in the notation of `comity.store.introspection.syntax`.

A command's form is its syntax in the command table, so a new command or option is generated at once.
`_REPLACED` has the exceptions: the syntax leaves something out, or some of its uses would let chance decide
what is stored. A word that does not start with a letter is literal. `values.py` fills in the other words.
"""

from typing import NamedTuple

from comity.store.command_table import TABLE
from comity.store.commands.dumps import RESTORE_BLOCK
from comity.store.introspection import syntax

DATA_COMMANDS = {
    name.decode(): entry
    for name, entry in TABLE.items()
    if entry.flags.isdisjoint({"connection", "script"})
    and (name == RESTORE_BLOCK or not name.startswith(b"COMITY."))
}
"""The commands of Redis and Valkey that read or write keys, and the one with which tools load them."""


class Form(NamedTuple):
    """One way to call a command."""

    name: str
    arguments: list[syntax.Argument]


_BITFIELD = (
    "{GET encoding bit-offset|[OVERFLOW {WRAP|SAT|FAIL}] {SET|INCRBY} encoding bit-offset increment}..."
)
_COMBINED = "numkeys key... [WEIGHTS weight...] [AGGREGATE {SUM|MIN|MAX|COUNT}]"
_AREA = (
    "{FROMMEMBER member|FROMLONLAT longitude latitude} {BYRADIUS radius unit|BYBOX width height unit}"
    "|BYPOLYGON 3 12 37 16 37 14 39"
)
_NEAREST = "[{ASC|DESC} [COUNT count]|COUNT all ANY]"
_WITH = "[WITHCOORD] [WITHDIST] [WITHHASH]"
_SORT = "key [LIMIT offset count] [GET get-pattern [GET get-pattern]] [ASC|DESC] {ALPHA|[BY by-pattern]}"
_TRIM = "{{MAXLEN} [=] count|{MINID} [=] id|{MAXLEN} ~ {0|all} [LIMIT 0]}"
"""How much `~` trims is unspecified, unless that is everything or nothing."""
_REFERENCES = "[KEEPREF|DELREF|ACKED]"
_BLOOM_ERROR = "{0.01|0.2|0.00001}"
_BLOOM_CAPACITY = "{count|count|100000}"
"""A small filter soon grows or fills up, and a large one has many rows."""
_SPAN = "name [TO name|PREFIX]"
_PUT = "name value [LEASE lease-id] [KEEPVALUE] [KEEPLEASE] [PREV]"
_CONDITIONS = (
    f"[{{{{IF}} {_SPAN} {{{{VALUE}} relation value|{{VERSION|CREATE|MOD|LEASE}} relation revision}}}}...]"
)
_MAP_READS = f"{{{{RANGE}} {_SPAN} [REV revision]}}..."
_MAP_WRITES = f"{{{{PUT}} {_PUT}|{{DELETE}} {_SPAN} [PREV]|{{TXN}} {{THEN}} {_MAP_READS} {{END}}}}..."
_RANGES = "start stop [REV]|min max BYSCORE [REV] [LIMIT offset count]"

_REPLACED = {
    "COPY": "source destination [REPLACE]",
    "SETRANGE": "key count value",
    "SETBIT": "key bit-offset bit",
    "GETBIT": "key bit-offset",
    "BITFIELD": f"key {_BITFIELD}",
    "BITFIELD_RO": "key {{GET} encoding bit-offset}...",
    "INCRBYFLOAT": "key float",
    "HINCRBYFLOAT": "key field float",
    "HRANDFIELD": "key [sample [WITHVALUES]]",
    "SRANDMEMBER": "key [sample]",
    "ZRANDMEMBER": "key [sample [WITHSCORES]]",
    "SPOP": "key all",
    "LREM": "key rank element",
    "ZINCRBY": "key score member",
    "ZRANGE": f"key {{{_RANGES}}} [WITHSCORES]",
    "ZRANGESTORE": f"destination source {{{_RANGES}}}",
    "ZUNION": f"{_COMBINED} [WITHSCORES]",
    "ZINTER": f"{_COMBINED} [WITHSCORES]",
    "ZUNIONSTORE": f"destination {_COMBINED}",
    "ZINTERSTORE": f"destination {_COMBINED}",
    "GEOSEARCH": f"key {{{_AREA}}} {_NEAREST} {_WITH}",
    "GEOSEARCHSTORE": f"destination source {{{_AREA}}} {_NEAREST}|distances source {{{_AREA}}} STOREDIST",
    "GEORADIUS": f"key longitude latitude radius unit {_NEAREST} {{{_WITH}|STORE destination}}",
    "GEORADIUSBYMEMBER": f"key member radius unit {_NEAREST} {{{_WITH}|STORE destination}}",
    "GEORADIUS_RO": f"key longitude latitude radius unit {_NEAREST} {_WITH}",
    "GEORADIUSBYMEMBER_RO": f"key member radius unit {_NEAREST} {_WITH}",
    "PFDEBUG": "{GETREG|DECODE|ENCODING|TODENSE} key",
    "XADD": f"key next-id {{field value}}...|key [NOMKSTREAM] {_REFERENCES} [{_TRIM}] next-id field value",
    "XTRIM": f"key {_TRIM} {_REFERENCES}",
    "XRANGE": "key first-id end-id [COUNT count]",
    "XREVRANGE": "key end-id first-id [COUNT count]",
    "XREAD": "[COUNT count] [BLOCK block-ms] {STREAMS} key... read-id...",
    "XREADGROUP": (
        "{GROUP} group consumer [COUNT count] [BLOCK block-ms] [CLAIM min-idle-time] [NOACK] "
        "{STREAMS} key... group-id..."
    ),
    "XGROUP": (
        "CREATE key group start-id [MKSTREAM] [ENTRIESREAD {0|-1}]|CREATE key group 0 MKSTREAM"
        "|SETID key group start-id [ENTRIESREAD {0|-1}]|DESTROY key group"
        "|{CREATECONSUMER|DELCONSUMER} key group consumer"
    ),
    "XPENDING": "key group [[IDLE min-idle-time] first-id end-id count [consumer]]",
    "XCLAIM": (
        "key group consumer min-idle-time id... [IDLE idle-ms|TIME 1000] [RETRYCOUNT count] [FORCE] [JUSTID] "
        "[LASTID id]"
    ),
    "XAUTOCLAIM": "key group consumer min-idle-time first-id [COUNT count] [JUSTID]",
    "XINFO": "STREAM key [FULL [COUNT count]]|GROUPS key|CONSUMERS key group",
    "RESTORE": "key {0|milliseconds} payload [REPLACE] [IDLETIME count|FREQ count]"
    "|key unix-time-milliseconds payload ABSTTL [REPLACE]",
    "COMITY.RESTORE": "{STRINGS} {key {0|unix-time-milliseconds} value}..."
    "|{DUMPS} {key {0|unix-time-milliseconds} payload}...",
    "OBJECT": "{ENCODING|REFCOUNT|IDLETIME|FREQ} key",
    "MEMORY": "USAGE key [SAMPLES count]",
    "SORT": f"{_SORT} [STORE stored]",
    "SORT_RO": _SORT,
    "BF.RESERVE": f"key {_BLOOM_ERROR} {_BLOOM_CAPACITY} [EXPANSION count] [NONSCALING]",
    "BF.ADD": "key element",
    "BF.MADD": "key element...",
    "BF.INSERT": (
        f"key [{{CAPACITY}} {_BLOOM_CAPACITY}] [{{ERROR}} {_BLOOM_ERROR}] [EXPANSION count] [NOCREATE] "
        "[NONSCALING] {ITEMS} element..."
    ),
    "BF.EXISTS": "key element",
    "BF.MEXISTS": "key element...",
    "BF.SCANDUMP": "key {0|1|9|137000}",
    "BF.LOADCHUNK": "key {1|6|9|4099} value",
    "JSON.DEBUG": "{MEMORY} key [path]",
    "REV.PUT": f"key {_PUT}",
    "REV.MPUT": "key name value [name value]",
    "REV.TXN": f"key {_CONDITIONS} [{{THEN}} {_MAP_WRITES}] [{{ELSE}} {_MAP_WRITES}]",
    "REV.TXN_RO": f"key {_CONDITIONS} [{{THEN}} {_MAP_READS}] [{{ELSE}} {_MAP_READS}]",
    "REV.EVENTS": (
        f"key revision [{{NAME}} {_SPAN}|{{BOUNDS}} 2 name name] [PREV] [COMPACTED] [BYTES page-bytes] "
        "[CURSOR page-cursor] [BLOCK block-ms]"
    ),
    "REV.LOAD": (
        "key {BEGIN|EDIT|{NAMES} name value 1 2 1 lease-id|{LEASES} lease-id 60|{DELETE} name"
        "|{REVOKE} lease-id|{END} 0 -1|{END} 0 -1|{END} 0 -1|{END} 0 1}"
    ),
    "REV.GRANT": "key {5|60} ID lease-id",
    # If the lease clock ran, the log's time could restart leases, as it could end a retention.
    "REV.TICK": "key [{AFTER} 0 0] [{STORE} [{QUOTA} 100000000] [{KEEP} 0 0]]",
}

_SPECIAL = {
    # Ranges of members are defined only for equal scores, and `nosort` only for ordered types.
    "equal-scores": """
        ZADD key {0 member}...; ZADD key {0 member}...; RPUSH key element...; DEL key;
        ZRANGEBYLEX key lex lex [LIMIT offset count]; ZREVRANGEBYLEX key lex lex [LIMIT offset count];
        ZLEXCOUNT key lex lex; ZREMRANGEBYLEX key lex lex;
        ZRANGE key lex lex BYLEX [REV] [LIMIT offset count];
        ZRANGESTORE destination source lex lex BYLEX [REV] [LIMIT offset count];
        SORT key BY no-pattern [LIMIT offset count] [GET get-pattern] [ASC|DESC] [ALPHA] [STORE stored]""",
    # Chance has no choice in a set with one member.
    "one-member": "SADD key 1; SADD key 1; SPOP key [count]; SMOVE source destination 1; SCARD key",
    # The clock chooses these IDs, so nothing reads them.
    "clock-ids": "XADD key [NOMKSTREAM] [MAXLEN count] * field value; XLEN key; XTRIM key MAXLEN count",
}
_NEEDS_EQUAL_SCORES = ("ZRANGEBYLEX", "ZREVRANGEBYLEX", "ZLEXCOUNT", "ZREMRANGEBYLEX")
_WHOLE_DATABASE = ("KEYS", "SCAN", "DBSIZE", "RANDOMKEY")
_FLUSHES = ("FLUSHDB", "FLUSHALL")

KEY_LETTERS = {
    "string": "s",
    "bitmap": "s",
    "hash": "h",
    "list": "l",
    "set": "e",
    "sorted-set": "z",
    "stream": "x",
    "bf": "b",
    "geo": "g",
    "hyperloglog": "p",
    "equal-scores": "q",
    "one-member": "o",
    "clock-ids": "c",
    "json": "j",
    "revmap": "r",
}
"""The data types, and the letter with which their keys start."""
MIXED_TYPES = ("string", "bitmap", "hash", "list", "set", "sorted-set", "stream", "bf", "json")
"""The types whose commands sometimes use each other's keys."""


def parse(text: str) -> list[Form]:
    """Parse forms that are separated by semicolons."""
    usages = (usage.strip().partition(" ") for usage in text.split(";"))
    return [Form(name, syntax.parse(arguments)) for name, _, arguments in usages]


def _forms(*names: str) -> list[Form]:
    return [Form(name, syntax.parse(_REPLACED.get(name, DATA_COMMANDS[name].syntax))) for name in names]


def _group(group: str) -> list[Form]:
    elsewhere = (*_NEEDS_EQUAL_SCORES, *_WHOLE_DATABASE, *_FLUSHES, "MOVE")
    names = (name for name, entry in DATA_COMMANDS.items() if entry.group == group)
    return _forms(*(name for name in names if name not in elsewhere))


BY_TYPE = {kind: parse(_SPECIAL[kind]) if kind in _SPECIAL else _group(kind) for kind in KEY_LETTERS}
ANY_TYPE = _group("generic") + _group("server")
"""The commands for the keys of all `MIXED_TYPES`."""
LISTINGS = _forms(*_WHOLE_DATABASE)
FLUSHES = _forms(*_FLUSHES)
ACROSS_DATABASES = parse("MOVE key db; COPY source destination DB db [REPLACE]")

FILLING = {
    kind: parse(text)
    for kind, text in {
        "string": "SET key value; INCR key; APPEND key value",
        "bitmap": "SETBIT key bit-offset bit; SET key value",
        "hash": "HSET key {field value}...; HINCRBY key field 1",
        "list": "RPUSH key element...; LPUSH key element...",
        "set": "SADD key member...",
        "sorted-set": "ZADD key {score member}...",
        "stream": "XADD key next-id field value; XADD key next-id field value; "
        "XGROUP CREATE key group 0 MKSTREAM; XREADGROUP {GROUP} group consumer [COUNT count] {STREAMS} key >",
        "bf": f"BF.INSERT key {{CAPACITY}} {_BLOOM_CAPACITY} {{ITEMS}} element...; BF.ADD key element",
        "json": "JSON.SET key $ document; JSON.SET key $ document; JSON.SET key path json",
        "revmap": "REV.OPEN key cluster-id 0 NEW; REV.PUT key name value; REV.GRANT key 60 ID lease-id",
        "geo": "GEOADD key {longitude latitude member}...",
        "hyperloglog": "PFADD key element...",
    }.items()
}
"""Plain writes, which are generated often so that the other commands find data."""

READS = {
    "string": ("GET {}",),
    "hash": ("HGETALL {}", "HPEXPIRETIME {} FIELDS 6 a b c 0 1 2"),
    "list": ("LRANGE {} 0 -1",),
    "set": ("SMEMBERS {}",),
    "sorted-set": ("ZRANGE {} 0 -1 WITHSCORES",),
    "stream": ("XINFO STREAM {} FULL COUNT 0",),
    "bf": ("BF.DEBUG {}", "BF.SCANDUMP {} 1", "BF.MEXISTS {} a b c 0 1 2"),
    "json": ("JSON.GET {}",),
}
"""The commands that read all of a value, by command group."""
OWN_READS = {
    "geo": READS["sorted-set"],
    "hyperloglog": ("PFCOUNT {}",),
    "equal-scores": READS["sorted-set"] + READS["list"],
    "one-member": READS["set"],
    "clock-ids": ("XLEN {}",),
    "revmap": ("REV.RANGE {} \0 TO \0", "REV.LEASES {}"),
}

SCANNING = parse(
    "LREM key rank element; LPOS key element COUNT 0; LINSERT key BEFORE pivot element; LRANGE key 0 -1; "
    "SORT key ALPHA; SMEMBERS key; SUNIONSTORE destination key key; SINTERCARD 2 key key; HGETALL key; "
    "ZRANGE key 0 -1; ZUNIONSTORE destination 2 key key; ZREMRANGEBYSCORE key min max; XRANGE key - +; "
    "BITCOUNT key; GET key; APPEND key value; COPY source destination REPLACE; "
    "JSON.GET key $..*; JSON.ARRINDEX key path json; JSON.ARRAPPEND key path json..."
)
"""Commands whose work grows with the size of the value."""

EXPIRING = parse(
    "SET key value PX short-ms; PEXPIRE key short-ms; GETEX key PX short-ms; "
    "HPEXPIRE key short-ms FIELDS numfields field..."
)
"""Commands that set a TTL which ends during the run."""
