"""Patterns in scripts give the results and errors of Lua's own matcher, and can be interrupted."""

import random

import pytest
from lupa import lua51

from comity.formats import resp
from comity.store.compat import replies
from comity.store.scripts import lua
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS, Lua, Program, sha_of

DETERMINISTIC = LONG_SCRIPT_LIMITS._replace(slice_seconds=float("inf"), slice_work=50_000)
CLASSES = [
    *b"a a b b . . %a %d %s %S %w %z %Z %. %% [ab] [^a] [a-c] []] [^]] [%]a] [a-] [%z-] ^ $ ] - \xff".split(),
    b" ",
]
OTHERS = b"() %b() %bab %baa %f[a] %f[%w] %f[%z] %f[^a] %1 %1 %2".split()
MALFORMED = [*b"( ) % [ [^ [a [% %b %ba %f %fa %f[ %0 %9 \x00 * ? +".split(), b"()" * 32]
REPLACEMENTS = [
    *("''", "'x'", "'%0%0'", "'<%1>'", "'%2%1'", "'%%%a'", "'a%'", r"'\0%\0'", "1.5", "nil", "true"),
    *("{a = 'A', b = false, [1] = 2, [''] = 'e'}", "{a = {}, b = true}"),
    "setmetatable({}, {__index = function(_, key) return key .. '!' end})",
    *("function(...) return table.concat({...}, '|') end", "function() end", "function() return {} end"),
    *("function() error('own') end", "function(a) return (string.gsub(a, 'a*', '-')) end"),
]
NUMBERS = ["nil"] * 8 + [
    "0",
    "1",
    "2",
    "3",
    "-1",
    "-3",
    "99",
    "-99",
    "1.9",
    "-1.9",
    "'2'",
    "'x'",
    "2^32+1",
    "2^31",
    "1/0",
    "0/0",
    "false",
]
DESCRIBE = b"""
local function shown(...)
  local all = {...}
  for at = 1, select('#', ...) do all[at] = type(all[at]) .. ' ' .. tostring(all[at]) end
  return table.concat(all, ', ')
end
local function each(step)
  local all = {}
  repeat all[#all + 1] = shown(step()) until all[#all] == ''
  return table.concat(all, '; '), step()
end
return shown(pcall(function(text, pattern) return shown(%b) end, ARGV[1], ARGV[2]))"""


def run(interpreter, text, *arguments, end_slice=lambda: b""):
    return interpreter.run(Program(sha_of(text), text), [], arguments, None, None, 2, end_slice)


def generate_pattern(rng, depth=0):
    parts = []
    for _ in range(rng.randrange(5 - depth)):
        kind = rng.random()
        if kind < 0.65:
            parts.append(rng.choice(CLASSES) + rng.choice([b"", b"", b"*", b"+", b"-", b"?"]))
        elif kind < 0.82:
            parts.append(b"(%b)" % generate_pattern(rng, depth + 1))
        else:
            parts.append(rng.choice(OTHERS if kind < 0.95 else MALFORMED))
    return b"".join(parts)


def generate_call(rng):
    number = rng.choice(NUMBERS)
    name, rest = rng.choice(
        [
            ("find", f", {number}, {rng.choice(['nil', 'nil', 'true'])}"),
            ("match", f", {number}"),
            ("gmatch", ""),
            ("gsub", f", {rng.choice(REPLACEMENTS)}, {number}"),
        ]
    )
    call = rng.choice(
        ["string.%s(text, pattern%s)"] * 5 + ["text:%s(pattern%s)"] * 5 + ["string.%s(121, 1%s)"]
    )
    return (("each(%s)" if name == "gmatch" else "%s") % (call % (name, rest))).encode()


@pytest.mark.slow
@pytest.mark.parametrize("quick_steps", [-1, 60, lua.QUICK_PATTERN_STEPS])
@pytest.mark.parametrize("count", [1500, pytest.param(4000, marks=pytest.mark.soak)])
def test_generated_patterns_match_as_in_lua(monkeypatch, quick_steps, count):
    monkeypatch.setattr(lua, "QUICK_PATTERN_STEPS", quick_steps)
    rng, interpreter, reference = random.Random(quick_steps), Lua(print), lua51.LuaRuntime(encoding=None)
    expect = reference.eval("function(code, ...) ARGV = {...} return loadstring(code, '@user_script')() end")
    for _ in range(count):
        script = DESCRIBE % generate_call(rng)
        pattern = rng.choice([b"", b"", b"^"]) + generate_pattern(rng) + rng.choice([b"", b"", b"$"])
        alphabet = rng.choice([b"ab", b"aab()", b"aabbc1 .()]^$%-\0\xff"])
        text = bytes(rng.choices(alphabet, k=rng.randrange(rng.choice([6, 24]))))
        if rng.random() < 0.1:
            text = text + pattern + text
        expected = replies.bulk(expect(script, text, pattern))
        assert run(interpreter, script, text, pattern) == expected, (script[-130:], text, pattern)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("call", "length"),
    [
        (b"s:match('^%s*(.-)%s*$')", 999_999),
        (b"""(s .. '"id" : "abc"'):match('"id"%s*:%s*"([^"]+)"')""", 3),
        (b"('a:b:c:' .. s):match('[^:]+:[^:]+:[^:]+:([^:]+)')", 1_000_000),
        (b"s:match('^(.*),(.*)$')", 999_989),
        (b"s:gsub('(%w+)%s*,', '%1')", 900_001),
        (b"s:gmatch('(%w+),')()", 9),
        (b"s:sub(s:find(s:sub(11, 5010), 2, true))", 5000),
        (b"s:match(('.?'):rep(30000))", 30_000),
    ],
)
def test_ordinary_pattern_works_on_a_megabyte(call, length):
    interpreter = Lua(print, limits=LONG_SCRIPT_LIMITS)
    interpreter.timeout_ms = 60_000
    text = b"abcdefghi," * 99_999 + b"abcdefghi "
    assert run(interpreter, b"local s = ARGV[1] return #" + call, text) == resp.integer(length)


ENDLESS = [
    b"s:find(('a*'):rep(40) .. 'b')",
    b"s:match('.-.-.-.-.-.-b')",
    b"s:gsub(('a?'):rep(60) .. 'b', '')",
    b"s:gmatch('(a*)(a*)(a*)(a*)%1%2b')()",
    b"pcall(string.find, s, '.*.*.*.*.*.*b')",
    b"string.find(10 ^ 13, ('0*'):rep(200) .. 'b')",
]


@pytest.mark.parametrize("call", ENDLESS)
def test_endless_pattern_is_stopped_by_the_time_limit(call):
    interpreter = Lua(print)
    interpreter.timeout_ms = 20
    assert b"ran for too long" in run(interpreter, b"local s = ('a'):rep(5000) " + call)
    assert interpreter.aborted
    assert run(interpreter, b"return ('a'):rep(5000):find('a*a*a*$')") == b":1\r\n"


@pytest.mark.parametrize("call", ENDLESS)
def test_endless_pattern_is_killed_after_the_same_work_in_every_run(call):
    def work():
        interpreter, endings = Lua(print, limits=DETERMINISTIC), iter([b"", b"", b"-ERR killed\r\n"])
        script = b"local s = ('a'):rep(5000) " + call
        assert run(interpreter, script, end_slice=endings.__next__) == b"-ERR killed\r\n"
        return interpreter.work

    assert work() == work()


@pytest.mark.parametrize("statement", [b"local found = %b", b"return %b"])
@pytest.mark.parametrize(
    "call",
    b"""string.find(nil,'a') string.find('a') ('a'):find({}) ('a'):match('[a') string.gsub('a','a')
    string.gsub('a','a','%2') string.gmatch('a') string.sub('a') ('a'):sub('x') string.upper()
    string.lower({})
    string.reverse() ('%d'):format('x') string.format('%y',1) string.rep() ('a'):rep({}) table.sort(1)
    table.sort({1,2},3) table.sort({1,'a'}) unpack(1) unpack({},'x') unpack({},1,1e6) pairs(nil)
    setmetatable(1,{}) setmetatable({},1) coroutine.resume(1) xpcall(type) load(1)
    math.random(0) math.random(1,'x') math.random(1,2,3) math.randomseed()""".split(),
)
def test_error_of_a_wrapped_function_is_worded_as_in_lua(statement, call):
    script = b"local function fail()\n%b\nend\nlocal _, problem = pcall(fail) return problem" % (
        statement % call
    )
    expected = lua51.LuaRuntime(encoding=None).eval("loadstring")(script, b"@user_script")()
    assert run(Lua(print), script) == replies.bulk(expected)


NESTED = b"""local function nest(left) return left == 0 and %b or (('a'):gsub('a', function()
return nest(left - 1) end)) end
"""


@pytest.mark.parametrize("depth", [40, 197])
def test_replacement_functions_nest_as_deeply_as_in_lua(depth):
    interpreter, call = Lua(print), b"return (nest(%d))" % depth
    assert b"user_script:1: malformed pattern" in run(interpreter, NESTED % b"('a'):gsub('[', type)" + call)
    assert b"stack overflow" in run(interpreter, NESTED % b"nest(1)" + call)
    assert run(interpreter, NESTED % b"'end'" + call) == replies.bulk(b"end")


def test_replacement_function_that_blames_its_caller_names_no_line(monkeypatch):
    monkeypatch.setattr(lua, "QUICK_PATTERN_STEPS", -1)
    script = b"return select(2, pcall(string.gsub, 'a', 'a', function() error('own', 2) end))"
    assert run(Lua(print), script) == replies.bulk(b"own")
