"""Which scripts are tried while others are on their way to the log."""

from __future__ import annotations

from typing import Any, cast

from comity.node.txn.speculation import ConflictSet, SpeculationQueue, SpeculativeRequest


def item(*keys: object) -> SpeculativeRequest:
    return SpeculativeRequest(cast(Any, None), cast(Any, None), frozenset(keys))


def begun(line: SpeculationQueue, *items: SpeculativeRequest) -> ConflictSet:
    group = ConflictSet(dict(enumerate(items)), {}, {mark for each in items for mark in each.marks})
    line.begin(group)
    return group


def test_a_script_on_another_key_is_tried_while_one_is_on_its_way() -> None:
    line = SpeculationQueue()
    first, same, other = item(b"a"), item(b"a", b"b"), item(b"c")
    begun(line, first)
    line.fresh.extend([same, other])
    assert line.take() == [other]


def test_nobody_overtakes_a_script_that_waits_for_a_key() -> None:
    line = SpeculationQueue()
    first, waits, later = item(b"a"), item(b"a", b"b"), item(b"b")
    way = begun(line, first)
    line.fresh.extend([waits, later])
    assert line.take() == []
    line.end(way)
    assert line.take() == [waits, later]


def test_a_script_that_names_no_key_waits_for_all_and_none_begins_before_it() -> None:
    line = SpeculationQueue()
    first, any_key, later = item(b"a"), item(), item(b"c")
    way = begun(line, first)
    line.fresh.extend([any_key, later])
    assert line.take() == []
    line.end(way)
    assert line.take() == [any_key, later]


def test_what_ends_frees_only_its_own_keys() -> None:
    line = SpeculationQueue()
    one, other = begun(line, item(b"a")), begun(line, item(b"b"))
    waits = item(b"b")
    line.fresh.append(waits)
    line.end(one)
    assert line.take() == []
    line.end(other)
    assert line.take() == [waits]
