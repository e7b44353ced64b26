"""The command table and its users: COMMAND, the argument syntax and the generated reference."""

import pytest
import redis
from tests.support.replies import parse_reply
from tests.support.state_machines import Log, Replica, words
from tools.docs.command_reference import PAGE, render

from comity.store.command_table import (
    TABLE,
    Command,
    arity_fits,
    find,
    find_subcommand,
    keys_of,
    unknown_command,
    unknown_subcommand,
    wrong_arity,
)
from comity.store.introspection.command_info import command
from comity.store.introspection.syntax import Argument, parse

REQUIRED = """
    GET SET SETNX SETEX PSETEX GETSET GETDEL GETEX MGET MSET MSETNX APPEND STRLEN GETRANGE SETRANGE INCR
    DECR INCRBY DECRBY INCRBYFLOAT DEL UNLINK EXISTS TYPE TOUCH RENAME RENAMENX COPY RANDOMKEY KEYS SCAN
    DBSIZE FLUSHALL EXPIRE PEXPIRE EXPIREAT PEXPIREAT TTL PTTL EXPIRETIME PEXPIRETIME PERSIST MULTI EXEC
    DISCARD WATCH UNWATCH PING ECHO TIME HELLO SELECT QUIT RESET COMMAND CLIENT INFO CONFIG AUTH
    COMITY.CONSISTENCY COMITY.DIGEST COMITY.STATUS
"""


def all_commands() -> list[Command]:
    return [each for entry in TABLE.values() for each in (entry, *entry.subcommands)]


def test_all_required_commands_exist() -> None:
    assert [name for name in words(REQUIRED) if name not in TABLE] == []


@pytest.mark.parametrize("entry", all_commands(), ids=lambda entry: entry.title)
def test_entries_are_consistent(entry: Command) -> None:
    assert entry.name == entry.name.upper()
    assert entry.arity != 0
    assert entry.summary
    assert not entry.summary.endswith(".")
    data = not entry.flags & {"connection", "internal", "script"}
    # These access data, although the node executes them.
    on_node = (
        "script" in entry.flags or entry.name in (b"SWAPDB", b"COMITY.CHANGES") or entry.group == "search"
    )
    assert data == bool(entry.flags & {"write", "readonly"}) or on_node
    assert not {"write", "readonly"} <= entry.flags
    assert bool(entry.first_key) == bool(entry.key_access)
    arguments = parse(entry.syntax)
    assert sum(argument.kind == "key" for argument in flat(arguments)) == len(entry.key_access)
    if entry.arity > 0 and not entry.subcommands:
        names = 1 + (b"|" in entry.name)
        assert entry.arity == (1 if entry.name == b"EXEC" else names + len(arguments))


def flat(arguments: list[Argument]) -> list[Argument]:
    return [each for argument in arguments for each in (argument, *flat(list(argument.parts)))]


def test_command_lookup_is_case_insensitive() -> None:
    for spelling in (b"GET", b"get", b"Get", b"gEt"):
        assert find(spelling) is TABLE[b"GET"]
    assert find(b"nosuch") is None
    assert find(b"") is None
    client = TABLE[b"CLIENT"]
    sub = find_subcommand(client, b"once")
    assert sub is not None
    assert sub.name == b"CLIENT|ONCE"
    assert find_subcommand(client, b"nosuch") is None


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("GET a", "a"), ("MGET a b c", "a b c"), ("MSET a 1 b 2", "a b"), ("COPY a b REPLACE", "a b"),
        ("PING", ""),         ("RENAME a b", "a b"), ("SET a v EX 1", "a"), ("DEL a", "a"), ("KEYS *", ""),
    ],
)  # fmt: skip
def test_keys_are_found_among_arguments(text: str, keys: str) -> None:
    args = words(text)
    assert keys_of(TABLE[args[0]], args) == words(keys)


def test_error_messages_match_redis() -> None:
    assert unknown_command([b"foo", b"a", b"b c"]) == (
        b"-ERR unknown command 'foo', with args beginning with: 'a' 'b c' \r\n"
    )
    assert unknown_command([b"f\r\noo"]) == b"-ERR unknown command 'f  oo', with args beginning with: \r\n"
    assert len(unknown_command([b"x" * 500, *[b"y" * 50] * 20])) < 400
    assert wrong_arity(TABLE[b"GET"]) == b"-ERR wrong number of arguments for 'get' command\r\n"
    assert (
        unknown_subcommand(TABLE[b"CLIENT"], b"x\n") == b"-ERR unknown subcommand 'x '. Try CLIENT HELP.\r\n"
    )


@pytest.mark.parametrize(
    "entry",
    [entry for entry in TABLE.values() if entry.flags & {"readonly", "script", "connection"} == {"readonly"}],
    ids=lambda e: e.title,
)
def test_readonly_command_changes_nothing_and_replies_the_same_through_the_log(entry: Command) -> None:
    replica = Replica(Log(), ordered=True)
    replica.run(words("SET a 5 EX 100"), words("SET b text"), words("SET gone v PX 1"))
    replica.run(words("HSET h f 1"), words("RPUSH l 1 2"), words("SADD s m n"), words("ZADD z 1 m"))
    replica.run(
        words("XADD x 1-1 f v"), words("XGROUP CREATE x g 0"), words("PFADD p a"), words("GEOADD o 1 1 m")
    )
    replica.log.now_ms += 10
    replica.run(words("SET c v"), words("BF.ADD f m"), words('JSON.SET j $ {"a":[1],"s":""}'))
    replica.run(words("REV.PUT r n v"))
    samples = {
        b"GETRANGE": "a 0 1",
        b"SUBSTR": "a 0 1",
        b"KEYS": "*",
        b"SCAN": "0",
        b"DBSIZE": "",
        b"RANDOMKEY": "",
        b"HGET": "h f", b"HMGET": "h f", b"HEXISTS": "h f", b"HSTRLEN": "h f", b"HSCAN": "h 0",
        b"HTTL": "h FIELDS 1 f", b"HPTTL": "h FIELDS 1 f", b"HEXPIRETIME": "h FIELDS 1 f",
        b"HPEXPIRETIME": "h FIELDS 1 f",
        b"LINDEX": "l 0", b"LRANGE": "l 0 -1", b"LPOS": "l x",
        b"SISMEMBER": "s m", b"SMISMEMBER": "s m", b"SINTERCARD": "1 s", b"SSCAN": "s 0",
        b"ZSCORE": "z m", b"ZMSCORE": "z m", b"ZRANK": "z m", b"ZREVRANK": "z m", b"ZCOUNT": "z 0 1",
        b"ZLEXCOUNT": "z - +", b"ZRANGE": "z 0 1", b"ZREVRANGE": "z 0 1", b"ZRANGEBYSCORE": "z 0 1",
        b"ZREVRANGEBYSCORE": "z 1 0", b"ZRANGEBYLEX": "z - +", b"ZREVRANGEBYLEX": "z + -",
        b"GETBIT": "b 1", b"BITPOS": "b 1", b"OBJECT": "ENCODING h", b"MEMORY": "USAGE h", b"LCS": "a b",
        b"GEODIST": "o m m", b"GEOSEARCH": "o FROMMEMBER m BYRADIUS 1 km", b"GEORADIUS_RO": "o 1 1 1 km",
        b"GEORADIUSBYMEMBER_RO": "o m 1 km", b"SORT_RO": "l", b"XRANGE": "x - +", b"XREVRANGE": "x + -",
        b"XREAD": "STREAMS x 0", b"XPENDING": "x g", b"XINFO": "STREAM x", b"COMITY.RANGE": "a z",
        b"ZSCAN": "z 0", b"ZUNION": "1 z", b"ZINTER": "1 z", b"ZDIFF": "1 z", b"ZINTERCARD": "1 z",
        b"BF.EXISTS": "f m", b"BF.MEXISTS": "f m", b"BF.SCANDUMP": "f 0",
        b"JSON.MGET": "j $", b"JSON.STRLEN": "j s", b"JSON.ARRLEN": "j $.a", b"JSON.ARRINDEX": "j $.a 1",
        b"JSON.DEBUG": "MEMORY j",
        b"REV.RANGE": "r n", b"REV.EVENTS": "r 4000000000000000", b"REV.LEASE": "r 1",
    }  # fmt: skip
    of_type = {
        "hash": "h", "list": "l", "set": "s", "sorted-set": "z", "stream": "x", "hyperloglog": "p",
        "geo": "o", "bf": "f", "json": "j", "revmap": "r",
    }.get(entry.group, "a")  # fmt: skip
    args = [entry.name.lower(), *words(samples.get(entry.name, of_type))]
    digest = replica.machine.digest()
    dirty = len(replica.machine._context.dirty)
    for key in (b"a", b"gone", b"nosuch"):
        replica.machine.read([[part if part != b"a" else key for part in args]], 2)
    replies = replica.machine.read([args], 2)
    assert replica.machine.digest() == digest
    assert len(replica.machine._context.dirty) == dirty
    assert replies[0][:1] != b"-"
    if b"RAND" not in entry.name:
        assert replica.run(args) == replies


def test_read_path_rejects_writes_and_invalid_commands() -> None:
    replica = Replica(Log())
    replies = replica.machine.read(
        [words("SET a v"), words("exec"), words("NOSUCH"), [], words("gEt a"), [b"GET"]], 2
    )
    assert replies == [
        b"-ERR 'set' is not a read\r\n",
        b"-ERR 'exec' is not a read\r\n",
        b"-ERR unknown command 'NOSUCH', with args beginning with: \r\n",
        b"-ERR empty command\r\n",
        b"$-1\r\n",
        b"-ERR wrong number of arguments for 'get' command\r\n",
    ]


# -- COMMAND


@pytest.mark.parametrize("protocol", [2, 3])
def test_command_describes_every_command(protocol: int) -> None:
    everything = parse_reply(command([b"COMMAND"], protocol), encoding="utf-8")
    assert {entry[0] for entry in everything} == {name.decode().lower() for name in TABLE}
    assert parse_reply(command([b"COMMAND", b"COUNT"], protocol), encoding="utf-8") == len(TABLE)
    assert parse_reply(command([b"command", b"info"], protocol), encoding="utf-8") == everything
    names = parse_reply(command([b"COMMAND", b"LIST"], protocol), encoding="utf-8")
    assert {"get", "client|once", "comity.status"} <= set(names)


def test_redis_py_understands_command() -> None:
    callback = redis.Redis().response_callbacks["COMMAND"]
    commands = callback(parse_reply(command([b"COMMAND"], 2), encoding="utf-8"))
    assert commands["get"]["first_key_pos"] == 1
    assert "readonly" in commands["get"]["flags"]
    assert commands["mset"]["step_count"] == 2


def test_command_docs_has_fields_for_redis_cli_hints() -> None:
    docs = parse_reply(
        command([b"COMMAND", b"DOCS", b"SET", b"client", b"nosuch", b"client|once"], 3), encoding="utf-8"
    )
    assert set(docs) == {"set", "client", "client|once"}
    assert docs["set"]["group"] == "string"
    expiry = docs["set"]["arguments"][-1]
    assert expiry["type"] == "oneof"
    assert [part.get("token") for part in expiry["arguments"]] == ["EX", "PX", "EXAT", "PXAT", "KEEPTTL"]
    assert "client|once" in docs["client"]["subcommands"]
    flattened = parse_reply(command([b"COMMAND", b"DOCS", b"SET"], 2), encoding="utf-8")
    assert flattened[0] == "set"
    assert flattened[1][:2] == ["summary", docs["set"]["summary"]]


def test_command_list_filters_by_category_and_pattern() -> None:
    assert "get" in parse_reply(command(words("COMMAND LIST FILTERBY ACLCAT read"), 2), encoding="utf-8")
    assert "set" not in parse_reply(command(words("COMMAND LIST FILTERBY aclcat READ"), 2), encoding="utf-8")
    assert parse_reply(command(words("COMMAND LIST FILTERBY PATTERN comity.st*"), 2), encoding="utf-8") == [
        "comity.status"
    ]
    assert parse_reply(command(words("COMMAND LIST FILTERBY MODULE json"), 2), encoding="utf-8") == []


def test_command_help_lists_its_sub_commands() -> None:
    text = " ".join(parse_reply(command(words("COMMAND HELP"), 2), encoding="utf-8"))
    for sub in TABLE[b"COMMAND"].subcommands:
        assert sub.name.partition(b"|")[2].decode() in text


def test_arity_includes_the_command_name() -> None:
    assert arity_fits(TABLE[b"GET"], 2)
    assert not arity_fits(TABLE[b"GET"], 3)
    assert arity_fits(TABLE[b"DEL"], 9)
    assert not arity_fits(TABLE[b"DEL"], 1)


# -- argument syntax


@pytest.mark.parametrize(
    ("syntax", "expected"),
    [
        ("", []),
        ("key", [Argument("key", "key")]),
        ("key...", [Argument("key", "key", flags=("multiple",))]),
        ("[EX seconds]", [Argument("seconds", "integer", token="EX", flags=("optional",))]),
        ("ON|OFF", [Argument("on-or-off", "oneof", parts=(
            Argument("on", "pure-token", token="ON"), Argument("off", "pure-token", token="OFF")))]),
        ("{key value}...", [Argument("key-value", "block", flags=("multiple",), parts=(
            Argument("key", "key"), Argument("value", "string", key_index=1)))]),
    ],
)  # fmt: skip
def test_argument_syntax_is_parsed(syntax: str, expected: list[Argument]) -> None:
    assert parse(syntax) == expected


@pytest.mark.parametrize("syntax", ["[key", "{a b"])
def test_unclosed_bracket_in_syntax_is_rejected(syntax: str) -> None:
    with pytest.raises(ValueError, match="ends before"):
        parse(syntax)


# -- the reference


def test_the_reference_in_the_documentation_is_up_to_date(rewrite: bool) -> None:
    if rewrite:
        PAGE.write_text(render(), encoding="utf-8")
    assert PAGE.read_text(encoding="utf-8") == render(), "run python -m tools.docs.command_reference"
