"""An array of strings is split at its elements, whatever bytes they contain."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.formats import resp
from comity.formats.reply_arrays import split_strings

texts = st.lists(st.sampled_from([b"\r\n", b"\r", b"$", b"_", b"1", b"-1"]), max_size=6).map(b"".join)


@pytest.mark.slow
@given(st.lists(texts.map(resp.bulk) | st.sampled_from([b"$-1\r\n", b"_\r\n"]), max_size=5))
def test_split_strings_returns_each_element_without_its_line_end(elements: list[bytes]) -> None:
    assert split_strings(resp.array(elements)) == [element[:-2] for element in elements]
