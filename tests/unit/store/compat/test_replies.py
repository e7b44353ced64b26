"""The fast encoders of replies."""

import pytest

from comity.store.compat.replies import joined_bulks


@pytest.mark.parametrize("count", [0, 1, 2, 30])
@pytest.mark.parametrize("size", [0, 4096, 4097])
def test_joined_bulks_encodes_each_string_whatever_their_number_and_size(count, size):
    strings = [b"a\r\n", b"x" * size] * count
    assert joined_bulks(strings) == b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in strings)
