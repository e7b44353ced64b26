"""Quorums are checked against every subset of the replicas."""

from itertools import combinations, product

import pytest

from comity.blocks import Quorums, QuorumSystem
from comity.blocks.quorums import quorums


@pytest.mark.parametrize("n", range(1, 6))
def test_every_read_quorum_meets_every_write_quorum(n):
    subsets = [each for size in range(n + 1) for each in combinations(range(n), size)]
    for r, w in product([None, *range(1, n + 1)], repeat=2):
        if r and w and r + w <= n:
            with pytest.raises(ValueError, match="can miss a write"):
                QuorumSystem(n, r=r, w=w)
            continue
        system = QuorumSystem(range(n), r=r, w=w)
        reads = [each for each in subsets if system.has_read_quorum([*each, *map(str, each)])]
        writes = [each for each in subsets if system.has_write_quorum(iter(each * 2))]
        assert all({*read} & {*write} for read, write in product(reads, writes))
        assert (len(reads[0]), len(writes[0])) == (r or system.read_quorum, w or system.write_quorum)


@pytest.mark.parametrize("system", [QuorumSystem(3), QuorumSystem(["a", "b", "c"]), quorums(3)])
def test_failed_reply_does_not_count(system):
    assert not system.has_write_quorum({"a": True, "b": False, "c": TimeoutError()})
    assert not system.has_read_quorum({"a": 1, "c": TimeoutError()})
    assert system.has_read_quorum({"a": None, "b": False})
    assert not system.has_read_quorum({"a": 1, "c": TimeoutError})
    assert system.has_write_quorum({"a": True, "b": True})


@pytest.mark.parametrize("system", [QuorumSystem(3), QuorumSystem(["a", "b", "c"]), quorums(3)])
@pytest.mark.parametrize("replies", [("ok", "error"), (200, 500), ("OK", None), (b"OK", b"ERR"), (True, "")])
def test_reply_whose_meaning_is_unknown_is_rejected(system, replies):
    with pytest.raises(TypeError, match="True, False or an exception"):
        system.has_write_quorum(dict(zip("ab", replies, strict=True)))
    for has_quorum in (system.has_write_quorum, system.has_read_quorum):
        with pytest.raises((TypeError, ValueError)):
            has_quorum(replies)


def test_nodes_may_be_numbered_from_0_or_1():
    assert QuorumSystem(3).has_write_quorum([0, 2])
    assert QuorumSystem(3).has_write_quorum([1, 3])


def test_equal_sizes_are_equal():
    assert quorums(5, r=1) == Quorums(5, 1, 3)
    assert QuorumSystem(["a", "b"]) == QuorumSystem(["b", "a"], r=2) != QuorumSystem(2)
