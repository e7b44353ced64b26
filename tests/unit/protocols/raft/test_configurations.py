"""The quorum value calculation, compared with a brute-force reference."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.protocols.raft.configurations import Configurations
from comity.replica import Members, Recovered
from comity.replica.logged import Log

voter_sets = st.sets(st.integers(1, 7), min_size=1).map(lambda nodes: tuple(sorted(nodes)))


def configurations_of(members: Members) -> Configurations:
    return Configurations(members, Recovered(), Log())


def brute_force_quorum_value(members: Members, values: dict[int, int]) -> int:
    """Return the largest value that a quorum has reached, by trying each value."""
    for value in sorted({*values.values()}, reverse=True):
        if members.quorum({node for node, reached in values.items() if reached >= value}):
            return value
    return 0


@pytest.mark.slow
@given(voter_sets, st.one_of(st.just(()), voter_sets), st.lists(st.integers(0, 9), min_size=8, max_size=8))
def test_quorum_value_is_largest_value_reached_by_quorum(
    voters: tuple[int, ...], outgoing: tuple[int, ...], values: list[int]
) -> None:
    members = Members(voters=voters, outgoing=outgoing)
    by_node = {node: values[node] for node in {*voters, *outgoing}}
    assert configurations_of(members).quorum_value(by_node) == brute_force_quorum_value(members, by_node)


def test_quorum_value_is_zero_without_voters() -> None:
    assert configurations_of(Members(voters=())).quorum_value({1: 9}) == 0
