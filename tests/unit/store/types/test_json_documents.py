"""Parsing and rendering JSON: reference bytes, errors with positions, limits, and a fuzz test."""

import json
import random
import re
import struct
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.store.errors import CommandError, LimitError
from comity.store.types.json import documents, rendering, text_errors
from comity.store.types.json.documents import are_equal, depth_of, parse, render

TEXTS = st.lists(st.sampled_from('a"\\/\0\n\x1f\x7fé\u2028😀[{,')).map("".join)
VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 64) - 1)
    | st.floats(allow_nan=False, allow_infinity=False)
    | TEXTS,
    lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner),
    max_leaves=12,
)


def error_of(text):
    with pytest.raises(CommandError) as caught:
        parse(text)
    return str(caught.value).removeprefix("ERR invalid JSON: ")


@pytest.mark.parametrize("write", [render, rendering.formatted])
@pytest.mark.parametrize(
    ("text", "stored"),
    [
        (b' { "b" : 1 ,\n"a":[ ],\t"b":{ } }\r', b'{"b":{},"a":[]}'),
        (
            b"[1.0,1.50,1E2,-0,-0.0,1e-400,0.30000000000000004]",
            b"[1.0,1.5,100.0,0,-0.0,0.0,0.30000000000000004]",
        ),
        (b"[1e15,1e16,1.5e+300,1e23]", b"[1000000000000000.0,1e16,1.5e300,1e23]"),
        (b"[1e-4,-1.25e-5,1e-6,4.9e-324]", b"[0.0001,-0.0000125,1e-6,5e-324]"),
        (b"[18446744073709551615,-9223372036854775808]", b"[18446744073709551615,-9223372036854775808]"),
        (b"18446744073709551616", b"1.8446744073709552e19"),
        (b'{"a":-9223372036854775809}', b'{"a":-9.223372036854776e18}'),
        (b"[0,\n19933688932870350000]", b"[0,1.993368893287035e19]"),
        (b"9007199254740993.0", b"9007199254740992.0"),
        (b"9007199254740993.%b1" % (b"0" * 900), b"9007199254740994.0"),
        (b"0.%b1e200001" % (b"0" * 200_000), b"1.0"),
        (b'" 100000000000000000000"', b'" 100000000000000000000"'),
        (rb'"\u00e9\ud83d\ude00\/\u007f\u2028"', '"é😀/\x7f\u2028"'.encode()),
        (rb'"\u0008\u000C\n\r\t\u0000\u001F\u0022\\"', rb'"\b\f\n\r\t\u0000\u001f\"\\"'),
    ],
    ids=lambda text: repr(text[:30]),
)
def test_text_has_its_reference_bytes(write, text, stored):
    assert write(parse(text)) == stored


@pytest.mark.slow
@settings(max_examples=60)
@given(VALUES)
def test_both_encoders_agree_and_their_text_gives_the_value_back(value):
    text = render(value)
    assert text == rendering.formatted(value)
    assert repr(parse(text)) == repr(value) == repr(parse(render(value, b"\t", b"\n", b" ")))


def test_doubles_are_read_and_written_as_python_does():
    generator = random.Random(1)
    numbers = [each for each in struct.unpack("<3000d", generator.randbytes(24_000)) if each - each == 0]
    numbers += [generator.random() * 10.0 ** generator.randint(-8, 18) for _ in range(3000)]
    assert render(numbers) == rendering.formatted(numbers)
    text = b"[%b]" % b",".join(b"%.*e" % (generator.randint(1, 30), each / 2) for each in numbers)
    assert parse(text) == json.loads(text)


def test_an_encoder_with_another_notation_is_not_used():
    def other(value):
        return render(value).replace(b"1e16", b"1e+16")

    assert rendering.choose_encoder(other) is rendering.formatted
    assert rendering.choose_encoder(render) is render


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (b"", "expected value but the text ends at line 1 column 1"),
        (b"[1,]", "expected value at line 1 column 4"),
        (b"NaN", "expected value at line 1 column 1"),
        (b"[100000000000000000000,-Infinity]", "expected value at line 1 column 24"),
        (b"\xef\xbb\xbf1", "expected value at line 1 column 1"),
        (b'{\n "a": 1,\n}', "key must be a string at line 3 column 1"),
        (b'{"a" 1}', "expected ':' at line 1 column 6"),
        (b'{"a":[1}', "expected ',' or ']' at line 1 column 8"),
        (b'{"a":1', "expected ',' or '}' but the text ends at line 1 column 7"),
        (b"01", "trailing characters at line 1 column 2"),
        (b"[1e309]", "number out of range at line 1 column 2"),
        (b"1" * 5000, "number out of range at line 1 column 1"),
        (b'"abc', "expected '\"' but the text ends at line 1 column 5"),
        (rb'"a\x"', "invalid escape at line 1 column 3"),
        (b'"a\nb"', "control character in a string at line 1 column 3"),
        (b'{"a\xff":1}', "invalid UTF-8 at line 1 column 4"),
        (b'"\xed\xa0\x80"', "invalid UTF-8 at line 1 column 2"),
        (rb'"\ud800\u0041"', "lone surrogate at line 1 column 2"),
        (rb'[100000000000000000000,"\udc00"]', "lone surrogate at line 1 column 25"),
        (b"[" * 129 + b"]" * 129, "recursion limit exceeded (128 levels) at line 1 column 129"),
        (b'{"":' * 100_000, "recursion limit exceeded (128 levels) at line 1 column 513"),
    ],
    ids=lambda text: repr(text[:30]),
)
def test_malformed_text_gets_a_reason_and_a_position(text, error):
    assert error_of(text) == error


def test_only_real_nesting_counts_as_depth():
    assert depth_of(parse(b"[" * 128 + b"]" * 128)) == 128
    assert depth_of(parse(rb'[%b"\\","\"%b"]' % (b"{}," * 200, b"[" * 200))) == 2
    assert depth_of("[") == 0


@pytest.mark.parametrize(
    ("ending", "error"), [(b"]]   ", "expected ',' or '}'"), (b',"\xff"]}', "invalid UTF-8")]
)
def test_an_error_in_a_long_text_is_found_without_building_it_or_reading_every_token(
    ending, error, monkeypatch
):
    text = render({"rows": [{"a": [number, {"b": '],"\\'}]} for number in range(5000)]})[:-2] + ending
    read_string, decode = text_errors._Reader.read_string, Mock(wraps=documents._decode)
    strings = []
    monkeypatch.setattr(text_errors._Reader, "read_string", lambda self: strings.append(read_string(self)))
    monkeypatch.setattr(documents, "_decode", decode)
    assert error_of(text) == f"{error} at line 1 column {len(text) - 3}"
    assert len(strings) < 30
    assert sum(len(call.args[0]) for call in decode.call_args_list) < 1.5 * len(text)


def test_errors_do_not_depend_on_possessive_groups_which_early_python_3_11_gets_wrong():
    patterns = [each.pattern for each in vars(text_errors).values() if isinstance(each, re.Pattern)]
    assert patterns
    assert not [each for each in patterns if re.search(rb"\)([*+?]|\{[0-9,]+\})\+", each)]


@pytest.mark.slow
def test_limits_on_bytes_and_values_are_exact(monkeypatch):
    assert len(parse(b'"%b"' % (b"a" * (documents.MAX_BYTES - 2)))) == documents.MAX_BYTES - 2
    with pytest.raises(LimitError, match="16777216 bytes"):
        parse(b" " * documents.MAX_BYTES + b"1")
    monkeypatch.setattr(documents, "MAX_VALUES", 6)
    assert parse(b'[[ ], {}, ",,,[{", {"a": "[]"}]')
    with pytest.raises(LimitError, match="values"):
        parse(b'[[1], {}, ",,,[{", {"a": "[]"}]')


def test_equality_tells_booleans_integers_and_doubles_apart():
    assert are_equal({"a": [1, None], "b": "x"}, {"b": "x", "a": [1, None]})
    assert are_equal([1], [1.0], mixes_numbers=True)
    assert not are_equal([True], [1], mixes_numbers=True)
    for one, other in [([1], [1.0]), (0, False), ({"a": 1}, {"b": 1}), ([1], [1, 1]), ([], {}), ("a", "b")]:
        assert not are_equal(one, other)


PIECES = [
    *(bytes([each]) for each in b'[]{},:"\\ \n-+.e019\0\xc3\xff'),
    b"\\ud83d",
    b"\\ude00",
    b"9" * 20,
    b"e999",
]
SEED_TEXT = rb'{"a":[1,-2.5e3,true,null,{"b":[[],{}]}],"c,\"]":"\u00e9\\","d":[[1,2],[3,{"e":"f"}],false]}'


def is_valid(text):
    """Judge a text with the standard library."""
    try:
        members = json.loads(text.decode(), object_pairs_hook=list, parse_int=float)
        json.dumps(members, allow_nan=False, ensure_ascii=False).encode()
    except ValueError:
        return False
    return True


@pytest.mark.parametrize("rounds", [400, pytest.param(60_000, marks=pytest.mark.soak)])
def test_mutated_text_is_judged_as_by_the_standard_library(rounds, monkeypatch):
    generator = random.Random(rounds)
    monkeypatch.setattr(documents, "SKIMMED_BYTES", len(SEED_TEXT))
    for _ in range(rounds):
        text = SEED_TEXT
        for _ in range(generator.randint(1, 3)):
            at = generator.randrange(len(text))
            text = text[:at] + generator.choice(PIECES) + text[at + generator.randint(0, 2) :]
        if is_valid(text):
            value = parse(text)
            assert are_equal(value, parse(render(value))), text
            continue
        errors = set()
        for stretch_bytes in ((0,), (generator.randint(20, 90), generator.randint(2, 20))):
            monkeypatch.setattr(text_errors, "STRETCH_BYTES", stretch_bytes)
            errors.add(error_of(text))
        (error,) = errors
        assert re.fullmatch(r"(?!unreadable).* at line \d column \d+", error), text
