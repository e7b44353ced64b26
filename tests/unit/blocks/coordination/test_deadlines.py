"""What locks remember stays small, and ends with their store."""

import weakref

from comity.blocks.coordination.deadlines import Deadlines, deadlines_of


def test_only_passed_deadlines_are_dropped():
    deadlines = Deadlines()
    deadlines.start("long", 0, 2000)
    for second in range(1000):
        deadlines.start(second, second, 5)
    assert [deadlines.left_s(key, 1000) for key in ("long", 999, 990, "other")] == [1000, 4, 0, 0]
    assert len(deadlines._ends_s) < 100


def test_table_belongs_to_one_store_and_ends_with_it():
    store, equal = set(), set()
    table = weakref.ref(deadlines_of(store))
    assert table() is deadlines_of(store) is not deadlines_of(equal)
    del store
    assert table() is None
