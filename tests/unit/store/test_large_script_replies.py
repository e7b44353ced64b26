"""A large reply reaches or leaves a script in slices, and cannot exhaust the interpreter's memory."""

import math

import pytest

from comity.formats import resp
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS, TOO_LARGE, Lua, Program, sha_of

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
