"""Lua's `bit` agrees with Python's integers, and `struct` agrees with a model and handles large calls."""

import random
import struct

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


def literal(value):
    return "'" + "".join(f"\\{byte}" for byte in value) + "'" if isinstance(value, bytes) else repr(value)


def random_item(rng, order):
    """Return an option of a `struct` format, its values, their bytes, and its natural alignment."""
    kind, text = rng.choice(["integer", "integer", "sized", "float", "s", "c", "x"]), rng.randbytes(5)
    if kind == "x":
        return "x", [], b"\0", 1
    if kind == "s":
        text = text[: rng.randrange(6)].replace(b"\0", b"")
        return "s", [text], text + b"\0", 1
    if kind == "c":
        text = text[: rng.randint(1, 5)]
        return f"c{len(text)}", [text], text, 1
    if kind == "float":
        option, number = rng.choice("fd"), rng.randint(-9999, 9999) / 8
        data = struct.pack(order + option, number)
        return option, [number], data, len(data)
    option, width = rng.choice([("b", 1), ("h", 2), ("i", 4), ("l", 8)])
    if kind == "sized":
        option = f"i{width}"
    number, is_signed = rng.getrandbits(min(8 * width, 53)), rng.random() < 0.5
    if is_signed:
        number -= 1 << min(8 * width, 53) - 1
    data = number.to_bytes(width, "big" if order == ">" else "little", signed=is_signed)
    return option if is_signed else option.upper(), [number], data, width


def random_layout(rng, prefix):
    """Return a format, its values, and `prefix` followed by their bytes. Alignment counts the prefix."""
    options, values, data, order, max_alignment = [], [], prefix, "<", 1
    for _ in range(rng.randint(1, 8)):
        if rng.random() < 0.2:
            options.append(order := rng.choice("<>"))
        if rng.random() < 0.3:
            digits = rng.choice(["", "1", "2", "4", "8", "16"])
            options.append("!" + digits)
            max_alignment = int(digits or 8)
        option, own_values, own_data, alignment = random_item(rng, order)
        options.append(option)
        values += own_values
        data += bytes(-len(data) % min(alignment, max_alignment)) + own_data
    return rng.choice(["", " "]).join(options), values, data


@pytest.mark.parametrize("seed", range(4))
def test_struct_agrees_with_a_model_for_random_formats(seed):
    def assert_returns(call, *expected):
        """Compare as text, since a reply would truncate floats."""
        show = "local all = {%s} for at, each in ipairs(all) do all[at] = %s end return all"
        text = "type(each) == 'number' and ('%.17g'):format(each) or each"
        texts = [each if isinstance(each, bytes) else b"%.17g" % each for each in expected]
        reply = b"*%d\r\n" % len(texts) + b"".join(b"$%d\r\n%s\r\n" % (len(each), each) for each in texts)
        assert run(show % (call, text)) == reply, call

    rng = random.Random(seed)
    for _ in range(50):
        prefix = rng.randbytes(rng.choice([0, rng.randrange(10)]))
        form, values, data = random_layout(rng, prefix)
        start = f", {len(prefix) + 1}" if prefix else ""
        padded = data + rng.randbytes(rng.randrange(3))
        assert_returns(f"struct.unpack({form!r}, {literal(padded)}{start})", *values, len(data) + 1)
        assert run(f"return struct.unpack({form!r}, {literal(data[:-1])}{start})").startswith(b"-"), form
        if not prefix:
            assert_returns(f"struct.pack({', '.join(map(literal, [form, *values]))})", data)
            if "s" not in form:
                assert_returns(f"struct.size({form!r})", len(data))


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
