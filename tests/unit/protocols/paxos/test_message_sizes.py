"""The size estimates by which Paxos splits its messages."""

from comity.protocols.paxos.messages import (
    Accept,
    Learn,
    Offer,
    Peeked,
    Promised,
    Survey,
    size_of,
    total_size_of,
)


def test_total_size_is_the_sum_of_the_sizes():
    items = [
        Accept(b"key", 1, 2, b"value"),
        Learn([b"a", b"", b"bc"], [1, 2, 3]),
        Peeked(1, (1, 1), b"data"),
        Promised(b"k", 1, (0, 0), None),
        Survey(1),
        Offer(1, [(b"key", (1, 1))]),
    ]
    assert total_size_of(items) == sum(map(size_of, items))
