"""Quorum arithmetic checked by enumerating sets, its explanations, and replica placement."""

from itertools import combinations, product

import pytest

from comity.protocols.quorum import Quorums, preference, quorum_promise, quorums_of
from comity.protocols.quorum.arithmetic import override_error
from comity.protocols.quorum.placement import Placement
from comity.replica import View


@pytest.mark.parametrize(
    ("n", "r", "w"), [(n, r, w) for n in range(1, 6) for r, w in product(range(1, n + 1), repeat=2)]
)
def test_overlap_is_true_exactly_when_all_read_and_write_sets_intersect(n: int, r: int, w: int) -> None:
    disjoint = any(
        not set(read) & set(write)
        for read in combinations(range(n), r)
        for write in combinations(range(n), w)
    )
    assert Quorums(n, r, w).overlap is not disjoint
    assert Quorums(n, Quorums(n, r, w).min_overlapping_read, w).overlap


def test_overlap_is_preserved_with_fewer_nodes_than_n() -> None:
    for n, nodes in product(range(1, 8), repeat=2):
        for r, w in product(range(n + 1), repeat=2):
            if quorums_of(n, n, r, w).overlap:
                assert quorums_of(nodes, n, r, w).overlap or nodes > n


@pytest.mark.parametrize(
    ("r", "w", "sloppy", "conflicts", "level", "word"),
    [
        (2, 2, False, "last-writer-wins", "linearizable", "R+W = 4 > N = 3"),
        (0, 0, False, "last-writer-wins", "linearizable", "ABD"),
        (3, 1, False, "last-writer-wins", "linearizable", "2W = 2 <= N = 3"),
        (1, 1, False, "last-writer-wins", "eventual", "raise R+W to 4"),
        (1, 2, False, "last-writer-wins", "eventual", "may miss an acknowledged write"),
        (2, 2, True, "last-writer-wins", "eventual", "sloppy"),
        (2, 2, False, "siblings", "session", "set conflicts=last-writer-wins"),
        (1, 1, True, "siblings", "eventual", "2W = 2 <= N = 3"),
    ],
)
def test_guarantee_states_level_and_reasons(
    r: int, w: int, sloppy: bool, conflicts: str, level: str, word: str
) -> None:
    promise = quorum_promise(3, r, w, sloppy, conflicts)
    assert promise.level == level
    assert word in " ".join(promise.reasons)


@pytest.mark.parametrize(("n", "r", "w"), [(0, 0, 0), (3, 4, 0), (3, 0, 4), (3, -1, 1)])
def test_invalid_quorum_sizes_raise(n: int, r: int, w: int) -> None:
    with pytest.raises(ValueError, match=r"n must be|r \("):
        quorum_promise(n, r, w, False, "last-writer-wins")


def test_request_may_raise_quorums_but_not_lower_them_below_its_level() -> None:
    quorums = Quorums(5, 3, 3)
    for level in ("linearizable", "session"):
        assert override_error(quorums, level, 0, 0) == ""
        assert override_error(quorums, level, 5, 5) == ""
        assert f"use a read quorum of 3 for {level}" in override_error(quorums, level, 2, 0)
        assert "require 3 acknowledgements" in override_error(quorums, level, 0, 2)
    assert override_error(quorums, "eventual", 1, 1) == ""
    assert "a quorum cannot exceed" in override_error(quorums, "eventual", 6, 0)
    assert override_error(quorums, "eventual", -1, 0)


def test_preference_depends_on_key_and_nodes_alone() -> None:
    nodes = (1, 2, 3, 4, 5)
    for number in range(200):
        key = b"%d" % number
        order = preference(key, nodes)
        assert order == preference(key, tuple(reversed(nodes)))
        without = preference(key, tuple(node for node in nodes if node != order[0]))
        assert without == order[1:], "only the lists of a node that leaves change"


def test_keys_are_spread_evenly() -> None:
    counts = dict.fromkeys(range(1, 6), 0)
    for number in range(5000):
        for node in preference(b"key:%d" % number, tuple(counts))[:3]:
            counts[node] += 1
    assert all(2800 < count < 3200 for count in counts.values())


def test_joint_view_gives_key_two_preference_lists() -> None:
    placement = Placement(View(2, (3, 4, 5), outgoing=(1, 2, 3)), 2, 0, 0)
    for number in range(50):
        key = b"%d" % number
        (new, quorums), (old, _) = placement.preference_lists(key)
        assert set(new) <= {3, 4, 5}
        assert set(old) <= {1, 2, 3}
        assert quorums == Quorums(2, 2, 2)
        assert placement.replicas(key) == tuple(sorted({*new, *old}))
        assert not set(placement.fallback_nodes(key)) & set(placement.replicas(key))
