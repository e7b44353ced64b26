"""Which scripts may execute speculatively while others are being committed."""

from __future__ import annotations

from typing import Any, cast

from comity.node.txn.speculation import ConflictSet, SpeculationQueue, SpeculativeRequest


def item(*keys: object) -> SpeculativeRequest:
    return SpeculativeRequest(cast(Any, None), cast(Any, None), frozenset(keys))


def begun(line: SpeculationQueue, *items: SpeculativeRequest) -> ConflictSet:
    group = ConflictSet(dict(enumerate(items)), {}, {mark for each in items for mark in each.marks})
    line.begin(group)
    return group


def test_script_on_another_key_runs_while_one_is_in_flight() -> None:
    line = SpeculationQueue()
    first, same, other = item(b"a"), item(b"a", b"b"), item(b"c")
    begun(line, first)
    line.fresh.extend([same, other])
    assert line.take() == [other]


def test_waiting_script_is_not_overtaken_on_its_keys() -> None:
    line = SpeculationQueue()
    first, waits, later = item(b"a"), item(b"a", b"b"), item(b"b")
    way = begun(line, first)
    line.fresh.extend([waits, later])
    assert line.take() == []
    line.end(way)
    assert line.take() == [waits, later]


def test_script_without_declared_keys_conflicts_with_all_others() -> None:
    line = SpeculationQueue()
    first, any_key, later = item(b"a"), item(), item(b"c")
    way = begun(line, first)
    line.fresh.extend([any_key, later])
    assert line.take() == []
    line.end(way)
    assert line.take() == [any_key, later]


def test_finished_script_releases_only_its_own_keys() -> None:
    line = SpeculationQueue()
    one, other = begun(line, item(b"a")), begun(line, item(b"b"))
    waits = item(b"b")
    line.fresh.append(waits)
    line.end(one)
    assert line.take() == []
    line.end(other)
    assert line.take() == [waits]
