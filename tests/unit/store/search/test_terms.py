"""The entries of an index sort like their terms, and a span holds exactly those that a condition selects."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.store.search import terms
from comity.store.search.query import Missing, Pattern, Range, Term

TEXTS = st.lists(st.sampled_from([b"\0", b"\1", b"a", b"\xff"]), max_size=3).map(b"".join)
NUMBERS = st.floats(allow_nan=False) | st.sampled_from([0.0, -0.0, 1.0, -1.0])
FIELDS = st.sampled_from([0, 255, 256])


def selects(condition, entry):
    low, high = terms.span_of(condition)
    assert low <= high
    return low <= entry < high


@pytest.mark.slow
@given(FIELDS, FIELDS, TEXTS, TEXTS, TEXTS)
def test_texts(field, asked_field, text, asked, key):
    entry, is_same_field = terms.text_prefix(field, text) + key, field == asked_field
    assert terms.split_text(entry) == (text, key)
    assert (entry < terms.text_prefix(field, asked)) == (text < asked)
    assert selects(Term(asked_field, Pattern(asked)), entry) == (is_same_field and text == asked)
    assert selects(Term(asked_field, Pattern(asked, "prefix")), entry) == (
        is_same_field and text.startswith(asked)
    )
    assert selects(Term(asked_field, Pattern(asked, "suffix")), entry) == is_same_field
    assert not selects(Missing(asked_field), entry)
    assert selects(Missing(asked_field), terms.missing_prefix(field) + key) == is_same_field


@pytest.mark.slow
@given(FIELDS, NUMBERS, NUMBERS, NUMBERS, TEXTS)
def test_numbers(field, number, low, high, key):
    entry = terms.number_prefix(field, number) + key
    assert terms.split_number(entry) == (number, key)
    assert selects(Range(field, low, high), entry) == (low <= number <= high)
    assert not selects(Range(field + 1, low, high), entry)


def test_stored_bytes():
    assert terms.text_prefix(1, b"a\0") == b"\0\1a\0\1\0\0"
    assert terms.number_prefix(1, 1.0) == bytes.fromhex("0001 bff0000000000000")
    assert terms.number_prefix(1, -1.0) == bytes.fromhex("0001 400fffffffffffff")
    assert terms.missing_prefix(1) == b"\x80\1"
    assert terms.due_span(terms.EXPIRY, 4) == (b"\xff\xff", bytes.fromhex("ffff 0000000000000005"))
