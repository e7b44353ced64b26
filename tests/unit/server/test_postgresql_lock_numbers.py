"""The key locks of PostgreSQL's commits, compared with the rows that those commits use."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.node.groups.external.layout import ALL_VALUES, DIVIDED, node_place, nodes_of, watch_place
from comity.protocols.engine.contract import ANY, MARKS, VALUES, Commit, Range, Row, place_of
from comity.store.values.rows import LAST_ROW, ROW_BITS

pytestmark = pytest.mark.slow

PLACES = [
    *(place_of(b"key", area) for area in (VALUES, DIVIDED, MARKS)),
    watch_place(b"key"),
    *(node_place(collection << ROW_BITS | row) for collection in (255, 256) for row in (0, LAST_ROW)),
]
RANGES = [nodes_of(255), nodes_of(256), Range(nodes_of(255).start, nodes_of(256).end), ALL_VALUES]
places, ranges = st.sampled_from(PLACES), st.lists(st.sampled_from(RANGES), max_size=1)
rows = st.lists(st.builds(Row, places, st.sampled_from([b"", None]), st.just(ANY)), max_size=3)


@pytest.fixture(scope="module")
def key_locks():
    pytest.importorskip("psycopg")
    from comity.server.external._postgresql_locks import key_locks

    return key_locks


def within(ranges):
    return {place for place in PLACES for start, end in ranges if start <= place < end}


@given(commit=st.builds(Commit, st.dictionaries(places, st.integers(0, 1), max_size=3), ranges, ranges, rows))
def test_commit_locks_its_space_or_every_row_that_it_uses(key_locks, commit):
    if locks := key_locks("space", commit):
        assert list(locks) == sorted(locks)
        written = {row.place for row in commit.rows} | within(commit.cleared)
        for place in written | within(commit.complete) | set(commit.versions):
            (number,) = key_locks("space", Commit({}, (), (), [Row(place, b"", ANY)]))
            assert locks[number] or place not in written


def test_lock_numbers_never_change(key_locks):
    assert list(key_locks("space", Commit(dict.fromkeys(PLACES, 1), (), (), ()))) == [
        844279393180784064,
        1154741715655894355,
        1311222701098356044,
        3078254296709531512,
    ]
