"""What an index holds of a document, and what a result shows of it."""

import json
import random
import struct
import unicodedata

import pytest
from tests.support.state_machines import Log, Replica

from comity.store.compat.case_folding import fold
from comity.store.errors import CommandError
from comity.store.search import tokens
from comity.store.search.content import content_of
from comity.store.search.create_syntax import parse_definition
from comity.store.search.extraction import covers, extract
from comity.store.search.limits import MAX_FIELD_VALUES, MAX_INDEXED_BYTES
from comity.store.search.query import And, Returned, Search
from comity.store.search.search_syntax import parse_search
from comity.store.search.tokens import SEPARATORS, number_of, tags_of, words_of
from comity.store.state.index_definition import Definition, Field, VectorSpace

HASHES = Definition(
    1,
    b"i",
    "HASH",
    (b"k",),
    (
        Field(b"t", b"text", "TEXT", sorts_in_lower_case=True),
        Field(b"g", b"g", "TAG", separator=b","),
        Field(b"n", b"n", "NUMERIC"),
        Field(b"v", b"v", "VECTOR", vectors=VectorSpace("FLAT", "FLOAT32", 1, "L2")),
    ),
)


def stored(*commands):
    """Return the value of the key `k` after some commands, and the time."""
    replica = Replica(Log())
    replica.run(*map(list, commands))
    context = replica.machine.context
    return context.cell(b"k")[0], context.now_ms


def words_one_byte_at_a_time(text):
    words, is_escaped = [b""], False
    for byte in text:
        if byte in SEPARATORS and not is_escaped:
            words.append(b"")
        elif byte >= 32 and byte != 127 and (is_escaped or byte != ord("\\")):
            words[-1] += bytes([byte])
        is_escaped = byte == ord("\\") and not is_escaped
    return [fold(word) for word in words if word]


@pytest.mark.parametrize("piece_bytes", [1, tokens.PIECE_BYTES])
def test_words_agree_with_a_slow_tokenizer(monkeypatch, piece_bytes):
    monkeypatch.setattr(tokens, "PIECE_BYTES", piece_bytes)
    generator = random.Random(1)
    pieces = [b"\\", b"\\", b" ", b"\t", b"\n", b"\0", b"\1", b"\2", b".", b"a", b"B", b"_", b"\xc3", b"\x84"]
    for _ in range(5000):
        text = b"".join(generator.choices(pieces, k=generator.randrange(10)))
        assert words_of(text) == words_one_byte_at_a_time(text), text


def test_escaped_punctuation_stays_inside_a_word():
    assert words_of(rb"Users\.u\-1 users.u-1") == [b"users.u-1", b"users", b"u", b"1"]


def test_lower_case_is_that_of_unicode_14():
    assert fold("ÀİΣ Straße ДА".encode() + b"\xff") == "ài\u0307σ straße да".encode() + b"\xff"
    assert fold("\u1c89".encode()) == "\u1c89".encode()  # A capital letter since Unicode 16.
    if unicodedata.unidata_version == "14.0.0":
        letters = " ".join(map(chr, [*range(0xD800), *range(0xE000, 0x1F000)]))
        assert fold(letters.encode()) == letters.lower().encode()


def test_tags_are_trimmed_only_at_a_separator():
    field = Field(b"g", b"g", "TAG", separator=b",")
    assert tags_of(field, [b" B c ,,a", b"A"]) == [b"a", b"b c"]
    assert tags_of(Field(b"g", b"g", "TAG", is_case_sensitive=True), [b" B,c", b""]) == [b" B,c"]
    assert tags_of(Field(b"g", b"g", "TAG", b",", indexes_empty=True), [b"a, "]) == [b"", b"a"]


@pytest.mark.parametrize("text", [b"", b" 1", b"1 ", b"1_0", b"nan", b"1e999", b"1e", b".", b"1\n"])
def test_what_python_would_read_as_a_number_is_not_one(text):
    assert number_of(text) is None


def test_hash_gives_values_and_sort_values():
    value, now_ms = stored([b"HSET", b"k", b"t", b"Green Tea", b"g", b"B,a", b"n", b"-1.5", b"v", b"1234"])
    assert covers(HASHES, b"k", value)
    assert not covers(HASHES, b"other", value)
    assert not covers(HASHES, b"k", b"string")
    assert extract(HASHES, value, now_ms) == (
        [[[b"green", b"tea"]], [b"a", b"b"], [-1.5], b"1234"],
        [b"green tea", b"B,a", -1.5, None],
    )


@pytest.mark.parametrize(
    "pair",
    [(b"n", b"one"), (b"v", b"123"), (b"g", b"," * MAX_FIELD_VALUES), (b"t", bytes(MAX_INDEXED_BYTES))],
    ids=lambda p: p[0],
)
def test_hash_with_an_unsuitable_field_is_not_indexed(pair):
    assert extract(HASHES, *stored([b"HSET", b"k", b"g", b"a", *pair])) is None


def test_expired_field_is_missing_and_not_returned():
    value, now_ms = stored(
        [b"HSET", b"k", b"n", b"1", b"t", b"x"], [b"HPEXPIRE", b"k", b"5", b"FIELDS", b"1", b"n"]
    )
    assert extract(HASHES, value, now_ms + 4).values[2] == [1.0]
    assert extract(HASHES, value, now_ms + 5).values[2] is None
    assert content_of(HASHES, Search(And(())), value, now_ms + 5) == [(b"t", b"x")]


def test_return_names_fields_by_alias_or_as_stored():
    value, now_ms = stored([b"HSET", b"k", b"t", b"X", b"other", b"y", b"distance", b"z"])
    names = (b"text", b"other", b"absent", b"distance", b"text")
    returned = (*(Returned(name, name) for name in names), Returned(b"t", b"as"))
    search = Search(And(()), returned=returned, distance_names=frozenset({b"distance"}))
    assert content_of(HASHES, search, value, now_ms) == [(b"text", b"X"), (b"other", b"y"), (b"as", b"X")]


def json_index(schema):
    return parse_definition(1, b"FT.CREATE i ON JSON SCHEMA".split() + schema.encode().split())


def stored_json(document):
    return stored([b"JSON.SET", b"k", b"$", json.dumps(document).encode()])


VECTOR = "VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
FAILURE = "not indexed"


@pytest.mark.parametrize(
    ("field", "found", "expected"),
    [
        ("$.a TAG", " A,b", [b" a,b"]),
        ("$.a TAG SEPARATOR ,", ["B, a", None, "c"], [b"a", b"b", b"c"]),
        ("$.a[*] TAG", ["b", "a"], [b"a", b"b"]),
        ("$.a TAG", True, [b"true"]),
        ("$.a TAG", None, []),
        ("$.a TAG", "", []),
        ("$.a TAG", 1, FAILURE),
        ("$.a TAG", [["a"]], FAILURE),
        ("$.b TAG", "a", None),
        ("$.a[*] TAG", [], None),
        ("$.a TEXT", ["A b", "", "c"], [[b"a", b"b"], [], [b"c"]]),
        ("$.a TEXT INDEXEMPTY", "", [[b""]]),
        ("$.a TEXT NOINDEX", "a", []),
        ("$.a TEXT", True, FAILURE),
        ("$.a TEXT", {}, FAILURE),
        ("$..b NUMERIC", [{"b": 2}, {"b": -0.0}, {"b": None}, {"b": 2.0}], [0.0, 2.0]),
        ("$.a NUMERIC", 2**64 - 1, [2.0**64]),
        ("$.a NUMERIC", "1", FAILURE),
        ("$.a NUMERIC", True, FAILURE),
        (f"$.a {VECTOR}", [1, 0.1], struct.pack("<2f", 1, 0.1)),
        (f"$.a {VECTOR}", None, []),
        (f"$.a {VECTOR}", [1], FAILURE),
        (f"$.a {VECTOR}", [1, True], FAILURE),
        (f"$.a {VECTOR}", [1, 1e300], FAILURE),
        (f"$.a {VECTOR}", "12345678", FAILURE),
    ],
    ids=str,
)
def test_json_value_is_indexed_as_in_redis(field, found, expected):
    extracted = extract(json_index(field), *stored_json({"a": found}))
    assert repr(FAILURE if extracted is None else extracted.values[0]) == repr(expected)


@pytest.mark.slow
def test_json_beyond_a_limit_is_not_indexed():
    assert extract(json_index("$ NUMERIC"), *stored_json([0] * MAX_FIELD_VALUES))
    assert not extract(json_index("$ NUMERIC"), *stored_json([0] * (MAX_FIELD_VALUES + 1)))
    assert not extract(json_index(f"$[{'0,' * 999}0] TEXT"), *stored_json(["a" * 5000]))


def test_index_covers_only_its_type():
    assert covers(json_index("$.a TAG"), b"k", stored_json({})[0])
    assert not covers(HASHES, b"k", stored_json({})[0])


@pytest.mark.parametrize(
    ("field", "error"), [("$[ TAG", "position|offset"), (f"$[*] {VECTOR}", "not supported")]
)
def test_unusable_path_is_rejected(field, error):
    with pytest.raises(CommandError, match=error):
        json_index(field)


def test_json_results_show_the_first_match_before_dialect_3():
    index = json_index("$.a[*] AS a TAG")
    document = {"a": ["x", "y"], "b": True, "c": None, "d": [2.0, 1767000000.123456], "e": {"f": "é"}}
    value, now_ms = stored_json(document)
    paths = (b"a", b"b", b"$.b", b"$.c", b"$.d[0]", b"$.d[1]", b"$.e", b"$.z")
    search = Search(And(()), returned=tuple(Returned(path, path) for path in paths))
    assert content_of(index, search, value, now_ms) == [
        (b"a", b"x"),
        (b"$.b", b"1"),
        (b"$.c", None),
        (b"$.d[0]", b"2"),
        (b"$.d[1]", b"1767000000.123456"),
        (b"$.e", '{"f":"é"}'.encode()),
    ]
    assert content_of(index, search._replace(dialect=3), value, now_ms)[:2] == [
        (b"a", b'["x","y"]'),
        (b"$.b", b"[true]"),
    ]
    first, whole = content_of(index, Search(And(()), sort_by=b"a"), value, now_ms)
    assert (first, whole[0], json.loads(whole[1])) == ((b"a", b"x"), b"$", document)
    assert json.loads(content_of(index, Search(And(()), dialect=3), value, now_ms)[0][1]) == [document]


@pytest.mark.parametrize(
    ("kind", "found", "shown"),
    [("NUMERIC", 1.5, b"1.5"), ("TEXT", "A b", b"A b"), ("TAG", True, b"true"), ("NUMERIC", [2], b"[[2]]")],
)
def test_dialect_3_shows_one_sortable_value_bare_under_the_redis_analysis(kind, found, shown):
    listed = json.dumps([found]).encode()
    for analysis, expected in (("redis", shown), ("plain", listed)):
        create = f"FT.CREATE i ON JSON ANALYSIS {analysis} SCHEMA $.a AS a {kind} SORTABLE $.a AS b {kind}"
        index = parse_definition(1, create.encode().split())
        search = parse_search(index, b"FT.SEARCH i * RETURN 3 a b $.a DIALECT 3".split())
        content = content_of(index, search, *stored_json({"a": found}))
        assert content == [(b"a", expected), (b"b", listed), (b"$.a", listed)]
