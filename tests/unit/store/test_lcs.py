"""LCS finds the subsequence that the textbook table gives, also for strings as long as Redis accepts."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.state_machines import Log, Replica, words

from comity.formats.resp import bulk

texts = st.lists(st.sampled_from(b"ab\0\xff"), max_size=20).map(bytes)


def textbook(left, right):
    """Return the LCS. Of two that are equally long, it drops a byte of `right` first, as Redis does."""
    row = [b""] * (len(right) + 1)
    for byte in left:
        above, row = row, [b""]
        for at, other in enumerate(right):
            row.append(above[at] + bytes([byte]) if byte == other else max(row[at], above[at + 1], key=len))
    return row[-1]


@pytest.mark.slow
@given(texts, texts)
def test_subsequence_is_that_of_the_textbook_table(left, right):
    replies = Replica(Log()).run([b"MSET", b"a", left, b"b", right], words("LCS a b"), words("LCS a b LEN"))
    assert replies[1:] == [bulk(textbook(left, right)), b":%d\r\n" % len(textbook(left, right))]


@pytest.mark.parametrize(
    ("entry_format", "size", "reply"), [(10, 5000, b":9999\r\n"), (10, 6000, b"-ERR"), (9, 5000, b"-ERR")]
)
def test_limit_on_the_lengths_is_that_of_redis_from_format_10(entry_format, size, reply):
    replica = Replica(Log(format=entry_format))
    replica.run([b"MSET", b"a", b"xy" * size, b"b", b"yx" * size])
    assert replica.run(words("LCS a b LEN"))[0].startswith(reply)
