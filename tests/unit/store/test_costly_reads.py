"""A read that computes much on few rows still leaves the event loop."""

import random

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.limits import StoreLimits
from comity.store.types.strings import hyperloglogs


@pytest.mark.parametrize(
    ("short", "long"),
    [
        ("LCS few few", "LCS many few"),
        ("BITFIELD_RO few GET u8 0", "BITFIELD_RO few" + " GET u8 0" * 3000),
        ("PFCOUNT a b c", "PFCOUNT " + " ".join(map(str, range(100)))),
    ],
    ids=["LCS", "BITFIELD_RO", "PFCOUNT"],
)
def test_only_the_costly_form_becomes_a_long_read(short, long):
    replica = Replica(Log(), limits=StoreLimits())
    replica.run(words("SET few abc"), [b"SET", b"many", b"ab" * 5000])
    assert replica.machine.read([words(short)], 2, stops_at_long=True)
    assert replica.machine.read([words(long)], 2, stops_at_long=True) == []
    assert replica.machine.stopped_at_long_read


def test_union_of_hyperloglogs_has_the_maximum_of_each_register():
    rng = random.Random(0)
    left, right = (
        bytes(rng.choices(range(hyperloglogs.MAX_RANK + 1), k=hyperloglogs.REGISTERS)) for _ in range(2)
    )
    merged = hyperloglogs._maximum_of_bytes(int.from_bytes(left), int.from_bytes(right))
    assert merged.to_bytes(hyperloglogs.REGISTERS) == bytes(map(max, left, right))
