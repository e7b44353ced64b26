"""Gaps change the IDs of new groups, and nothing that users see."""

from comity.keyspaces import id_gaps
from comity.keyspaces.catalogue import DEFAULT, Catalogue, DesiredState, with_groups

NEW = Catalogue()
WANTED = DesiredState(replication="raft", level="linearizable", replicas=1)


def test_gap_is_due_once_in_each_term_after_the_first():
    assert not id_gaps.is_due(NEW, 1)
    assert id_gaps.is_due(NEW, 7)
    gapped = id_gaps.with_gap(NEW, 7, 100)
    assert [id_gaps.is_due(gapped, term) for term in (7, 8)] == [False, True]


def test_gap_is_always_due_while_no_leader_is_known():
    assert id_gaps.is_due(id_gaps.with_gap(NEW, id_gaps.UNKNOWN_TERM, 100), id_gaps.UNKNOWN_TERM)


def test_gaps_move_the_ids_but_not_the_names():
    gapped = id_gaps.with_gap(id_gaps.with_gap(NEW, 7, 100), 8, 20)
    (plain, ids), (after, moved) = (
        with_groups(each, DEFAULT, WANTED, [(1,), (1,)]) for each in (NEW, gapped)
    )
    assert list(moved) == [number + 120 for number in ids]
    assert list(after.keyspaces) == list(plain.keyspaces)


def test_ten_thousand_gaps_leave_half_of_the_ids():
    catalogue = NEW
    for term in range(10_000):
        catalogue = id_gaps.with_gap(catalogue, term, hash((term, 1)))
    assert catalogue.numbers < id_gaps.ID_COUNT // 2
