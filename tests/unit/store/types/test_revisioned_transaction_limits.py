"""The limits on a transaction of a revisioned map, in each format, and its conflicts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.revisioned_map import Map

from comity.formats.etcd_limits import MAX_TXN_OPS, MAX_TXN_PARTS, TXN_OPS, is_too_long
from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.old_formats import WITH_REVISIONED_MAPS
from comity.store.types.revisioned import errors, transactions

LIMITS = {
    WITH_REVISIONED_MAPS: (TXN_OPS, errors.TOO_MANY),
    WITH_GUARDED_STORES: (MAX_TXN_OPS, errors.TOO_LONG),
}
LISTS = {
    "branch": lambda count: "TXN THEN" + " DELETE a" * count,
    "comparisons": lambda count: "TXN" + " IF a MOD > 0" * count,
    "nested": lambda count: "TXN ELSE" + " RANGE a" * (count - 3) + " TXN THEN RANGE a RANGE a END",
}


@pytest.mark.parametrize("kind", LISTS)
@pytest.mark.parametrize("number", LIMITS)
def test_list_may_be_as_long_as_the_format_allows(number, kind):
    call, (limit, refusal) = Map(), LIMITS[number]
    call.log.format = number
    assert call(LISTS[kind](limit))[0] == 1
    assert call(LISTS[kind](limit + 1)) == refusal.decode()


@pytest.mark.parametrize(
    "text",
    [
        "TXN THEN" + " RANGE a" * (MAX_TXN_OPS + 1),
        "TXN" + " IF a MOD > 0" * (MAX_TXN_PARTS + 1),
        "TXN THEN" + (" TXN THEN" + " RANGE a" * 1000 + " END") * 31,
    ],
    ids=["branch", "comparisons", "nested"],
)
def test_rest_of_an_oversized_transaction_is_not_parsed(text):
    assert Map()(f"{text} NONSENSE") == errors.TOO_LONG.decode()


def test_long_transaction_needs_neither_further_pages_nor_a_sweep(monkeypatch):
    call, count = Map(), 1500
    call.fill(count)

    def for_each_name(operation):
        return call("TXN THEN" + "".join(f" {operation.format(f'n{at:05}')}" for at in range(count)))

    assert {(each[3], len(each[4])) for each in for_each_name("RANGE {}")[2]} == {(b"", 1)}
    with monkeypatch.context() as patch:
        patch.setattr(transactions, "MAX_SCANNED_NAMES", count - 1)
        assert for_each_name("DELETE {} PREFIX") == errors.TOO_MANY_SPANS.decode()
    deletions = for_each_name("DELETE {} PREFIX PREV")[2]
    assert {(each[1], each[2], len(each[3])) for each in deletions} == {(1, b"", 1)}
    assert (len(call.stored().index), call.stored().header.deletions) == (0, ())


def _shapes(inner):
    branch = st.lists(st.none() | inner, max_size=4)
    return st.tuples(st.lists(st.none(), max_size=4), branch, branch)


def _plainly_fits(transaction, limit):
    longest = max(map(len, transaction))
    nested = filter(None, transaction[1] + transaction[2])
    return longest <= limit and all(_plainly_fits(each, limit - longest) for each in nested)


@given(st.recursive(st.just(([], [], [])), _shapes, max_leaves=10), st.integers(0, 10))
def test_nested_transaction_has_what_the_longest_lists_around_it_leave(transaction, limit):
    def shape_of(each):
        return tuple(map(len, each)), filter(None, each[1] + each[2])

    assert is_too_long(transaction, shape_of, limit) != _plainly_fits(transaction, limit)


NAMES = st.sampled_from("abcdefg")


@given(st.lists(st.tuples(NAMES, NAMES), max_size=6), NAMES)
def test_put_conflicts_with_exactly_the_spans_that_cover_it(spans, name):
    reply = Map()(f"TXN THEN PUT {name} v" + "".join(f" DELETE {start} TO {stop}" for start, stop in spans))
    assert (reply == errors.DUPLICATE.decode()) == any(start <= name < stop for start, stop in spans)
