"""A script stays within its memory limit, however it allocates, and its garbage does not count."""

import math
import tracemalloc

import pytest
from tests.support.alone import alone

from comity.formats import resp
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS, TOO_LARGE, Lua, Program, ScriptError, sha_of

SCALE = 32
LIMIT = LONG_SCRIPT_LIMITS.memory_bytes // SCALE
LIMITS = LONG_SCRIPT_LIMITS._replace(
    memory_bytes=LIMIT,
    hard_limit_bytes=LONG_SCRIPT_LIMITS.hard_limit_bytes // SCALE,
    reply_bytes=LONG_SCRIPT_LIMITS.reply_bytes // SCALE,
    slice_seconds=math.inf,
)
ABORTED = b"-%b\r\n" % TOO_LARGE
START = f"""local LIMIT = {LIMIT}
local page = ('x'):rep(LIMIT / 64)
local function pages(count) local all = {{}} for n = 1, count do all[n] = page end return all end
"""


def interpreter():
    lua = Lua(lambda *_: None, limits=LIMITS)
    lua.timeout_ms = 60_000
    return lua


def run(lua, text, reply=resp.OK, arguments=(), calls=None):
    def call(words):
        if calls is not None:
            calls.append(words)
        return reply

    source = (START + text).encode()
    return lua.run(Program(sha_of(source), source), [], arguments, call, lambda _: None, 2, lambda: b"")


def assert_aborted(lua, reply):
    assert (reply, lua.aborted, lua.exceeded_size_limit) == (ABORTED, True, True)
    assert lua.memory_bytes < LIMIT / 8
    assert run(lua, "return #page") == resp.integer(LIMIT // 64)


GROWTH = {
    "loop of strings": "local all = {} for n = 1, 100 do all[n] = n .. page end for _ = 1, 2000 do end",
    "loop of tables": "local all for _ = 1, LIMIT / 50 do all = {all} end",
    "doubling": "local text = page for _ = 1, 6 do text = text .. text end",
    "rep": "page:rep(65)",
    "gsub with a text": "('x'):rep(66):gsub('.', page)",
    "gsub with a table": "('x'):rep(66):gsub('.', {x = page})",
    "gsub with a function": "('x'):rep(66):gsub('.', function() return page end)",
    "captures": "page:rep(4):match(('(.'):rep(30) .. '.*' .. (')'):rep(30))",
    "format": "('%s'):rep(66):format(unpack(pages(66)))",
    "concat": "table.concat(pages(66))",
    "unpack": "local few, all = pages(7000), {} for n = 1, 140 do all[n] = {unpack(few)} end",
    "cjson.encode": "cjson.encode(pages(66))",
    "cjson.decode": "cjson.decode('[' .. ('[],'):rep(LIMIT / 50) .. '1]')",
    "cmsgpack.pack": "cmsgpack.pack(pages(66))",
    "cmsgpack.unpack": r"cmsgpack.unpack('\221\0\3\0\0' .. ('\144'):rep(3 * 65536))",
    "struct.pack": "struct.pack(('s'):rep(66), unpack(pages(66)))",
    "loadstring": "loadstring('return {' .. ('function() end,'):rep(LIMIT / 80) .. '}')",
}
CATCHERS = {
    "nothing": "grow()",
    "pcall": "pcall(grow)",
    "xpcall": "xpcall(grow, function() return 'fine' end)",
    "resume": "coroutine.resume(coroutine.create(grow))",
    "wrap": "pcall(coroutine.wrap(grow))",
    "callback": "pcall(string.gsub, 'a', '.', function() pcall(grow) end)",
}


@pytest.mark.parametrize(
    ("growth", "catcher"),
    [(growth, "pcall") for growth in GROWTH]
    + [(growth, catcher) for growth in ("loop of strings", "rep", "concat") for catcher in CATCHERS],
)
@pytest.mark.slow_after_first
def test_script_that_outgrows_its_memory_is_aborted_at_once(growth, catcher):
    lua, calls = interpreter(), []
    text = f"local function grow() local _ = 1; {GROWTH[growth]} end {CATCHERS[catcher]} redis.call('after')"
    assert_aborted(lua, run(lua, text, calls=calls))
    assert not calls


HELD = {
    "little": "",
    "strings": "for n = 1, 52 do held[n] = n .. page end",
    "tables": "for n = 1, 60000 do held = {held} end",
}
GARBAGE = {
    "strings": "for n = 1, 300 do local _ = n .. page end",
    "large strings": "local large = page:rep(4) for n = 1, 100 do local _ = n .. large end",
    "tables": "for n = 1, 2e5 do local _ = {n} end",
    "calls": "for n = 1, 30 do local _ = table.concat(pages(3), n):upper() end",
    "coroutine": "coroutine.wrap(function() for n = 1, 300 do local _ = n .. page end end)()",
}


@pytest.mark.parametrize("held", HELD)
@pytest.mark.parametrize("garbage", GARBAGE)
@pytest.mark.slow_after_first
def test_garbage_does_not_count(held, garbage):
    assert run(interpreter(), f"local held = {{}} {HELD[held]} {GARBAGE[garbage]} return 1") == b":1\r\n"


@pytest.mark.parametrize(
    "text",
    [
        "for n = 50, 45, -1 do local text = page:rep(n) redis.call('any') end",
        "local text = '' for _ = 1, 26 do text = text .. page end",
        "local text = table.concat(pages(30))",
        "local all = {} for n = 1, 2 ^ 17 do all[n] = n end cjson.encode(all)",
    ],
)
@pytest.mark.slow_after_first
def test_script_can_use_most_of_its_memory(text):
    assert run(interpreter(), text + " return 1") == b":1\r\n"


@pytest.mark.parametrize(
    ("library", "encode", "decode"), [("cjson", "encode", "decode"), ("cmsgpack", "pack", "unpack")]
)
@pytest.mark.slow_after_first
def test_encoder_that_joins_its_pieces_loses_none(library, encode, decode):
    text = f"""local list, map, sum = {{}}, {{}}, 0
    for n = 1, 5000 do list[n], map['k' .. n] = n, n end
    local back = {library}.{decode}({library}.{encode}({{list, map}}))
    for n = 1, 5000 do sum = sum + (back[1][n] == n and back[2]['k' .. n] == n and 1 or 0) end return sum"""
    assert run(interpreter(), text) == b":5000\r\n"


@pytest.mark.parametrize("times", [1, 15, 16, 17, 47, "'33.9'"])
@pytest.mark.slow_after_first
def test_large_repetition_has_every_copy(times):
    text = f"local part = ('ab'):rep(33000) .. 'c' local all = part:rep({times}) "
    text += "return {#all, select(2, all:gsub('bc', ''))}"
    count = int(float(str(times).strip("'")))
    assert run(interpreter(), text) == resp.array([resp.integer(66001 * count), resp.integer(count)])


@pytest.mark.parametrize("arguments", [[b"a" * 2 * LIMIT], [b"%d" % n for n in range(LIMIT // 25)]], ids=len)
def test_arguments_that_do_not_fit_abort_the_script(arguments):
    lua = interpreter()
    assert_aborted(lua, run(lua, "return 1", arguments=arguments))


def traced(function):
    """Return a function's result, and the most memory that Python has held for it."""
    tracemalloc.start()
    try:
        return function(), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.slow
@pytest.mark.ci_cases("nested")
@pytest.mark.parametrize("outer", [b"", b"*2\r\n:0\r\n"], ids=["flat", "nested"])
@alone
def test_reply_that_does_not_fit_is_not_built_in_python_either(outer):
    lua, reply = interpreter(), outer + resp.array([b"*1\r\n*0\r\n"] * 120_000)
    result, peak = traced(lambda: run(lua, "redis.pcall('any') return 1", reply))
    assert_aborted(lua, result)
    assert peak < LIMIT / 8


@alone
def test_string_reply_that_does_not_fit_is_not_copied():
    lua, reply = interpreter(), resp.bulk(b"a" * (LIMIT // 3))
    text = "local held = {} " + HELD["strings"] + " redis.pcall('any')"
    result, peak = traced(lambda: run(lua, text, reply))
    assert_aborted(lua, result)
    assert peak < LIMIT / 8


@pytest.mark.parametrize("protocol", [2, 3])
def test_large_reply_is_converted_like_a_small_one(monkeypatch, protocol):
    values = [b":-1\r\n", b"$-1\r\n", b"*-1\r\n", b"*0\r\n", b"+OK\r\n", b"-ERR no\r\n", resp.bulk(b"a\r\nb")]
    values += [
        b"_\r\n",
        b",1.5\r\n",
        b"#t\r\n",
        b"=5\r\ntxt:a\r\n",
        b"%1\r\n+a\r\n*1\r\n:1\r\n",
        b"~1\r\n:1\r\n",
    ]
    text = f"redis.setresp({protocol}) return cmsgpack.pack(redis.call('any'))"
    replies = [resp.array(values), *values[-2:], b"*3\r\n:1\r\n"]
    expected = [run(interpreter(), text, reply) for reply in replies[:-1]] + [resp.bulk(b"\x90")]
    monkeypatch.setattr("comity.store.scripts.lua.PARSED_REPLY_DIVISOR", LIMIT)
    monkeypatch.setattr("comity.store.scripts.lua.MAX_UNPACKED_BYTES", 0)
    assert [run(interpreter(), text, reply) for reply in replies] == expected


@pytest.mark.parametrize(
    "ending", ["return text", "return {1, text}", "return {ok = text}", "error(text, 0)"]
)
@alone
def test_oversized_result_is_rejected_before_it_is_copied(monkeypatch, ending):
    monkeypatch.setattr("comity.store.scripts.lua.MAX_RESULT_BYTES", LIMIT // 2)
    lua = interpreter()
    result, peak = traced(lambda: run(lua, f"local text = page:rep(40) {ending}"))
    assert (result[:80], lua.aborted) == (
        b"-ERR the script's reply exceeds %d bytes\r\n" % (LIMIT // 2),
        True,
    )
    assert peak < LIMIT / 8


def test_library_that_outgrows_memory_is_rejected_or_unloaded():
    lua, grow = interpreter(), "pcall(function() for n = 1, 1000 do held[n] = n .. page end end)"
    start = f"#!lua name=large\n{START} local held = {{}} "
    with pytest.raises(ScriptError, match="exceeded its memory limit"):
        lua.load(f"{start} {grow} redis.register_function('f', function() end)".encode(), known=True)
    assert lua.memory_bytes < LIMIT / 8
    program = Program(b"f", f"{start} redis.register_function('f', function() {grow} end)".encode(), True)
    assert_aborted(lua, lua.run(program, [], [], None, None, 2, lambda: b""))


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("pcall(error, 'no', 2)", b"user_script:4: no"),
        ("pcall(function() error('no', 2) end)", b"no"),
        ("pcall(function() pcall() end)", b"user_script:4: bad argument #1 to 'pcall' (value expected)"),
    ],
)
def test_pcall_locates_errors_as_in_plain_lua(call, error):
    assert run(interpreter(), f"local _, problem = {call} return problem") == resp.bulk(error)
