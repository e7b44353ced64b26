"""Reassembly of a message from its parts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.formats.errors import FormatError
from comity.formats.parts import Parts


@pytest.mark.slow
@given(st.lists(st.tuples(st.binary(min_size=1, max_size=200), st.integers(1, 50)), max_size=5))
def test_consecutive_messages_are_reassembled(wholes: list[tuple[bytes, int]]) -> None:
    parts = Parts(200)
    for whole, length in wholes:
        found = [
            parts.add(offset, len(whole), whole[offset : offset + length])
            for offset in range(0, len(whole), length)
        ]
        assert found == [*[None] * (len(found) - 1), whole]
        assert not parts.missing_bytes


@pytest.mark.parametrize(
    ("part", "why"),
    [
        ((0, 10, b"abc"), "offset 0 of a 10-byte message is out of order"),
        ((4, 10, b"abc"), "offset 4 of a 10-byte message is out of order"),
        ((3, 11, b"abc"), "offset 3 of a 11-byte message is out of order"),
        ((3, 10, b""), "a part has 0 bytes, but only 7 remain"),
        ((3, 10, b"abcdefgh"), "a part has 8 bytes, but only 7 remain"),
    ],
)
def test_out_of_order_or_wrongly_sized_part_is_rejected(part: tuple[int, int, bytes], why: str) -> None:
    parts = Parts(20)
    assert parts.add(0, 10, b"abc") is None
    with pytest.raises(FormatError, match=why):
        parts.add(*part)


def test_oversized_message_is_rejected_at_first_part() -> None:
    with pytest.raises(FormatError, match="message of 21 bytes is over the limit of 20"):
        Parts(20).add(0, 21, b"a")
