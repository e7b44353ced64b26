"""A large reply reaches or leaves a script in slices, and cannot exhaust the interpreter's memory."""

import math

import pytest

from comity.formats import resp
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS, MAX_RESULT_DEPTH, TOO_LARGE, Lua, Program, sha_of
from comity.store.types.json.text_errors import MAX_DEPTH

TEXT = b"""redis.setresp(3)
local reply, count = redis.pcall('any'), 0
for _ in pairs(reply.map or reply.set or reply) do count = count + 1 end
return count"""


def run(head, count, end_slice=lambda: b"", **limits):
    strings = [resp.bulk(b"%d" % n) for n in range(2 * count if head == b"%" else count)]
    reply = b"%b%d\r\n%b" % (head, count, b"".join(strings))
    lua = Lua(print, limits=LONG_SCRIPT_LIMITS._replace(**limits))
    return lua.run(Program(sha_of(TEXT), TEXT), [], [], lambda _: reply, lambda _: None, 2, end_slice)


@pytest.mark.parametrize("head", [b"*", b"%", b"~"])
def test_large_reply_is_converted_in_slices(head):
    slices = []
    assert run(head, 6000, lambda: slices.append(1) or b"") == b":6000\r\n"
    assert len(slices) >= 24
    assert run(head, 6000, lambda: b"-ERR killed\r\n") == b"-ERR killed\r\n"


@pytest.mark.parametrize("head", [b"*", b"%", b"~"])
@pytest.mark.slow
def test_conversion_stops_before_the_hard_memory_limit(head):
    assert run(head, 60_000, memory_bytes=1 << 20, hard_limit_bytes=3 << 20) == b"-%b\r\n" % TOO_LARGE


NUMBERS = [resp.integer(n) for n in range(1, 1051)]


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    ("element", "result", "expected"),
    [
        ("n", "all", lambda _: resp.array(NUMBERS)),
        ("{n}", "all", lambda _: resp.array([resp.array([each]) for each in NUMBERS])),
        ("n", "{set = all}", lambda protocol: resp.members(NUMBERS, protocol)),
        ("n", "{map = all}", lambda protocol: resp.mapping([(each, each) for each in NUMBERS], protocol)),
    ],
)
def test_large_result_is_copied_and_encoded_in_slices(monkeypatch, protocol, element, result, expected):
    def returned(end_slice):
        return lua.run(
            Program(sha_of(text), text), [], [], lambda _: b"", lambda _: None, protocol, end_slice
        )

    monkeypatch.setattr("comity.store.scripts.lua.RESULT_ELEMENTS_PER_SLICE", 100)
    lua, encoded = Lua(print, limits=LONG_SCRIPT_LIMITS._replace(slice_seconds=math.inf)), []
    text = f"local all = {{}} for n = 1, 1050 do all[n] = {element} end return {result}".encode()
    assert returned(lambda: encoded.append(lua._reply_elements) or b"") == expected(protocol)
    assert encoded.count(0) >= 10  # These slices end while Lua copies the result.
    assert [count for count in encoded if count][:10] == [*range(100, 1001, 100)]
    assert returned(lambda: b"-ERR killed\r\n") == b"-ERR killed\r\n"
    assert lua.aborted


def returned(text, reply=b"", limits=LONG_SCRIPT_LIMITS):
    """Run a script whose commands all give `reply`. Return its interpreter and its own reply."""
    lua, program = Lua(print, limits=limits), Program(sha_of(text), text)
    lua.timeout_ms = 60_000
    return lua, lua.run(program, [], [], lambda _: reply, lambda _: None, 2, lambda: b"")


PASS_ON = b"return redis.call('any')"
ENTRY = resp.array([resp.bulk(b"1-1"), resp.array([resp.bulk(b"field"), resp.bulk(b"value")])])
SHAPES = {
    "list": lambda count: resp.array([resp.bulk(b"a")] * count),
    "integers": lambda count: resp.array([resp.integer(1)] * count),
    "stream": lambda count: resp.array([ENTRY] * count),
    "string": lambda count: resp.bulk(b"a" * count),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_script_can_return_the_largest_reply_that_a_command_may_give_it(monkeypatch, shape):
    reply = SHAPES[shape](6000)
    monkeypatch.setattr("comity.store.scripts.lua.MAX_RESULT_BYTES", len(reply))
    assert returned(PASS_ON, reply)[1] == reply
    lua, error = returned(PASS_ON, SHAPES[shape](6001))
    assert error == b"-ERR the script's reply exceeds %d bytes\r\n" % len(reply)
    assert lua.aborted


@pytest.mark.slow
@pytest.mark.parametrize(
    "reply",
    [SHAPES["stream"](50_000), b"*1\r\n" * (MAX_DEPTH + 1) + b":1\r\n"],
    ids=["long stream", "deepest JSON document"],
)
def test_script_can_return_a_reply_of_many_tables(reply):
    assert returned(PASS_ON, reply)[1] == reply


def test_result_nests_up_to_the_stated_depth():
    nested = b"local all = 1 for _ = 1, %d do all = {all} end return all"
    assert returned(nested % MAX_RESULT_DEPTH)[1] == b"*1\r\n" * MAX_RESULT_DEPTH + b":1\r\n"
    lua, error = returned(nested % (MAX_RESULT_DEPTH + 1))
    assert (error, lua.aborted) == (b"-ERR reached lua stack limit\r\n", True)


def test_line_breaks_in_values_do_not_count_as_elements():
    limits, value = LONG_SCRIPT_LIMITS._replace(reply_lines=20), resp.bulk(b"$1\r\na\r\n" * 50)
    reply = resp.array([value] * 9 + [resp.null(2), resp.integer(1)])
    assert returned(PASS_ON, reply, limits)[1] == reply
    assert b"too many elements" in returned(PASS_ON, resp.array([value] * 11), limits)[1]


@pytest.mark.parametrize(
    "text",
    [
        b"local all = {} for _ = 1, 60 do all = {all, all} end return all",
        b"return pcall(string.rep, 'ab', 2^20)",
    ],
)
def test_result_or_string_that_outgrows_memory_lets_a_larger_interpreter_try(text):
    lua, error = returned(text, limits=LONG_SCRIPT_LIMITS._replace(memory_bytes=1 << 20))
    assert (error, lua.exceeded_size_limit) == (b"-%b\r\n" % TOO_LARGE, True)


@pytest.mark.slow
def test_script_can_return_a_reply_that_exceeds_its_own_memory(monkeypatch):
    monkeypatch.setattr("comity.store.scripts.lua.RESULT_ELEMENTS_PER_SLICE", 100)
    limits = LONG_SCRIPT_LIMITS._replace(memory_bytes=2 << 20, hard_limit_bytes=8 << 20)
    reply = SHAPES["stream"](17_000)
    assert (
        returned(b"local all = redis.call('any') redis.call('any')", reply, limits)[1]
        == b"-%b\r\n" % TOO_LARGE
    )
    lua, result = returned(PASS_ON, reply, limits)
    assert result == reply
    assert lua.memory_bytes < limits.memory_bytes


def test_metatables_deep_in_a_result_are_ignored():
    text = b"return {1, {true, 2, setmetatable({3}, {__index = error}), {4}}, 5}"
    assert returned(text)[1] == b"*3\r\n:1\r\n*4\r\n:1\r\n:2\r\n*1\r\n:3\r\n*1\r\n:4\r\n:5\r\n"


@pytest.mark.parametrize(
    "pair", [b"{all, all}", b"{map = {a = all, b = all}}", b"setmetatable({all, all}, {})"]
)
def test_huge_result_of_shared_tables_is_rejected_within_a_slice(pair):
    text = b"local all = {} for _ = 1, 60 do all = %b end return all" % pair
    lua = Lua(print, limits=LONG_SCRIPT_LIMITS._replace(slice_seconds=math.inf))
    reply = lua.run(Program(sha_of(text), text), [], [], None, None, 2, lambda: b"-ERR too slow\r\n")
    assert reply == b"-%b\r\n" % TOO_LARGE


def test_shared_table_is_returned_wherever_it_occurs():
    shared = b"local one = setmetatable({}, {__index = error}) for n = 1, 1050 do one[n] = n end "
    one = resp.array(NUMBERS)
    assert returned(shared + b"return {one, {one}, one}")[1] == resp.array([one, resp.array([one]), one])
    deep = b"local all = one for _ = 2, %d do all = {all} end return {one, all}" % MAX_RESULT_DEPTH
    assert returned(shared + deep)[1] == b"-ERR reached lua stack limit\r\n"


def test_fields_named_source_or_line_do_not_empty_an_array():
    assert returned(b"return {1, {2, line = 3}, source = 'x'}")[1] == b"*2\r\n:1\r\n*1\r\n:2\r\n"
