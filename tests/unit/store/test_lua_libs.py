"""Lua's `bit` agrees with Python's integers, and `struct` handles large calls."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.store.scripts import lua_libs
from comity.store.scripts.lua import Lua, Program, sha_of

LUA = Lua(print)
WORD = 1 << 32
MODELS = {
    "tobit": lambda a, b: a,
    "bnot": lambda a, b: ~a,
    "bswap": lambda a, b: int.from_bytes(a.to_bytes(4, "little"), "big"),
    "band": lambda a, b: a & b,
    "bor": lambda a, b: a | b,
    "bxor": lambda a, b: a ^ b,
    "lshift": lambda a, b: a << b % 32,
    "rshift": lambda a, b: a >> b % 32,
    "arshift": lambda a, b: signed(a) >> b % 32,
    "rol": lambda a, b: a << b % 32 | a >> 32 - b % 32,
    "ror": lambda a, b: a >> b % 32 | a << 32 - b % 32,
}
OPERANDS = st.one_of(
    st.integers(-(1 << 50), 1 << 50),
    st.floats(-1e10, 1e10),
    st.builds(lambda places, less: (1 << places) - less, st.integers(0, 33), st.integers(0, 2)),
)


def signed(number):
    return (number + WORD // 2) % WORD - WORD // 2


def run(source, *arguments):
    text, words = source.encode(), [str(each).encode() for each in arguments]
    return LUA.run(Program(sha_of(text), text), [], words, None, None, 2, lambda: b"")


@given(OPERANDS, OPERANDS)
def test_bit_agrees_with_integers(a, b):
    for name, model in MODELS.items():
        reply = run(f"return tostring(bit.{name}(tonumber(ARGV[1]), ARGV[2]))", a, b)
        assert reply.split()[1] == b"%d" % signed(model(round(a) % WORD, round(b) % WORD)), name


@pytest.mark.parametrize(
    ("call", "size"),
    [
        ("struct.pack('s', ('a'):rep(2^22))", (1 << 22) + 1),
        ("struct.pack('<' .. ('f'):rep(4096), ('a'):rep(4096):byte(1, -1))", 4 * 4096),
        ("{struct.unpack(('b'):rep(ARGV[1]), ('a'):rep(ARGV[1]), 1)}", lua_libs.MAX_UNPACKED_VALUES + 1),
    ],
)
def test_struct_accepts_large_calls(call, size):
    assert run(f"return #{call}", lua_libs.MAX_UNPACKED_VALUES) == b":%d\r\n" % size


def test_struct_rejects_a_format_above_the_limit():
    text, limit = "return struct.size(('b'):rep(ARGV[1]))", lua_libs.MAX_FORMAT_BYTES
    assert run(text, limit) == b":%d\r\n" % limit
    assert b"bad argument #1 to 'size' (format string too long)" in run(text, limit + 1)
