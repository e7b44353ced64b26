"""Which scripts may execute speculatively while others are being committed."""

from typing import Any, cast

from comity.node.txn.commit.one_group import ConflictSet
from comity.node.txn.execute.queue import SpeculationQueue
from comity.node.txn.transaction import Transaction


def item(*keys: object) -> Transaction:
    return Transaction(cast(Any, None), [], footprint=frozenset(keys))


def begin(queue: SpeculationQueue, *items: Transaction) -> ConflictSet:
    group = ConflictSet(dict(enumerate(items)), {}, {mark for each in items for mark in each.footprint})
    queue.on_proposed(group)
    return group


def test_script_on_another_key_runs_while_one_is_in_flight() -> None:
    queue = SpeculationQueue()
    first, same, other = item(b"a"), item(b"a", b"b"), item(b"c")
    begin(queue, first)
    queue.incoming.extend([same, other])
    assert queue.pop_runnable() == [other]


def test_waiting_script_is_not_overtaken_on_its_keys() -> None:
    queue = SpeculationQueue()
    first, waits, later = item(b"a"), item(b"a", b"b"), item(b"b")
    in_flight = begin(queue, first)
    queue.incoming.extend([waits, later])
    assert queue.pop_runnable() == []
    queue.on_completed(in_flight)
    assert queue.pop_runnable() == [waits, later]


def test_script_without_declared_keys_conflicts_with_all_others() -> None:
    queue = SpeculationQueue()
    first, any_key, later = item(b"a"), item(), item(b"c")
    in_flight = begin(queue, first)
    queue.incoming.extend([any_key, later])
    assert queue.pop_runnable() == []
    queue.on_completed(in_flight)
    assert queue.pop_runnable() == [any_key, later]


def test_finished_script_releases_only_its_own_keys() -> None:
    queue = SpeculationQueue()
    one, other = begin(queue, item(b"a")), begin(queue, item(b"b"))
    waits = item(b"b")
    queue.incoming.append(waits)
    queue.on_completed(one)
    assert queue.pop_runnable() == []
    queue.on_completed(other)
    assert queue.pop_runnable() == [waits]
