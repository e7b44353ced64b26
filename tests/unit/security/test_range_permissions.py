"""COMITY.RANGE is allowed only where every key that it could list is within a user's patterns."""

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st

from comity.security.rights import Permissions
from comity.security.users import User, apply_rules
from comity.store.command_table import TABLE
from comity.store.compat.glob import matcher

texts = st.text(alphabet="ab:;*[]\\", min_size=1, max_size=4).map(str.encode)


def allowed(pattern: bytes, start: bytes, end: bytes) -> bool:
    rights = Permissions(b"ann", apply_rules(User(), [b"on", b"+@all", b"~" + pattern]))
    again = [rights.denial(TABLE[b"COMITY.RANGE"], [b"comity.range", start, end]) is None for _ in range(2)]
    assert again[0] == again[1]
    return again[0]


@pytest.mark.slow
@given(texts, st.lists(texts, min_size=3, max_size=3))
@example(b"a*", [b"a", b"ab", b"b"])
@example(b"a[b]*", [b"a[b]", b"a[b]a", b"a[b]b"])
def test_allowed_range_contains_only_permitted_keys(pattern: bytes, places: list[bytes]) -> None:
    start, key, end = sorted(places)
    assume(key < end)
    assert not allowed(pattern, start, end) or matcher(pattern)(key)


def test_range_within_permitted_prefix_is_allowed() -> None:
    assert allowed(b"orders:*", b"orders:", b"orders;")
    assert allowed(b"orders:*", b"orders:2", b"orders:3")
    assert not allowed(b"orders:*", b"orders:", b"p")
    assert not allowed(b"orders:2*", b"orders:2", b"orders:4")
    long = b"orders:" + b"a" * 5000
    assert allowed(b"orders:*", long + b"a", long + b"b")
