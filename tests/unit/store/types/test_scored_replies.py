"""Members with scores are encoded in bulk, and get the same bytes as when encoded one by one."""

from types import SimpleNamespace
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from comity.formats.resp import array, bulk
from comity.formats.versions import SUPPORTED
from comity.store.limits import ReplicatedLimits
from comity.store.types import elements
from comity.store.types.sorted_sets import order

WHOLE = st.integers(-(1 << 63), 1 << 63).map(float)
SCORES = st.one_of(
    *(
        st.lists(each, max_size=7)
        for each in (WHOLE, WHOLE.map(abs), st.floats(-1e5, 1e5), st.floats(allow_nan=False))
    )
)


@pytest.mark.slow
@settings(max_examples=60)
@given(SCORES, st.sampled_from([2, 3]))
def test_bulk_encoding_equals_that_of_single_members(scores: list[float], protocol: int) -> None:
    ctx = SimpleNamespace(protocol=protocol, limits=ReplicatedLimits(), format=SUPPORTED.newest)
    found = [(b"%%d \r\n%d" % number, score) for number, score in enumerate(scores)]
    with mock.patch.object(elements, "PLAIN_FRACTIONS", (0, 0)):
        pairs = [[bulk(member), order.score_reply(ctx, score)] for member, score in found]
    nested = array([array(pair) for pair in pairs])
    expected = nested if protocol == 3 else array([part for pair in pairs for part in pair])
    places = [order.sortable_score(score) + member for member, score in found]
    with mock.patch.object(order, "_CHUNK_MEMBERS", 3):
        assert order.places_reply(ctx, places, with_scores=True) == expected
        assert order.members_reply(ctx, found, with_scores=True) == expected
        assert order.members_reply(ctx, found, with_scores=True, in_pairs=True) == nested
