"""A large reply reaches a script in slices, and cannot exhaust the interpreter's memory."""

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
