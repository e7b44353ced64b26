"""A read that computes much on few rows still leaves the event loop."""

import random

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.limits import StoreLimits
from comity.store.machine import long_read
from comity.store.machine.state_machine import ReadStop
from comity.store.types.strings import hyperloglogs

MEMBER_READS = ("HMGET", "SMISMEMBER", "ZMSCORE", "GEOPOS", "GEOHASH")


@pytest.mark.parametrize(
    ("short", "long"),
    [
        ("LCS few few", "LCS many few"),
        ("BITFIELD_RO few GET u8 0", "BITFIELD_RO few" + " GET u8 0" * 3000),
        ("PFCOUNT a b c", "PFCOUNT " + " ".join(map(str, range(100)))),
        ("MGET few few", "MGET" + " few" * 9000),
        ("EXISTS few few", "EXISTS" + " few" * 9000),
        *[(f"{name} k a", f"{name} k" + " a" * 9000) for name in MEMBER_READS],
        ("HEXPIRETIME k FIELDS 1 a", "HEXPIRETIME k FIELDS 9000" + " a" * 9000),
        ("JSON.MGET k k $", "JSON.MGET" + " k" * 9000 + " $"),
    ],
    ids=["LCS", "BITFIELD_RO", "PFCOUNT", "MGET", "EXISTS", *MEMBER_READS, "HEXPIRETIME", "JSON.MGET"],
)
def test_only_the_costly_form_becomes_a_long_read(short, long):
    replica = Replica(Log(), limits=StoreLimits())
    replica.run(words("SET few abc"), [b"SET", b"many", b"ab" * 5000])
    assert replica.machine.try_read([words(short)], 2)[0]
    assert replica.machine.try_read([words(long)], 2) == ([], ReadStop([]))


def test_read_of_many_keys_loads_none_on_the_loop_and_sees_the_state_at_its_start(monkeypatch):
    monkeypatch.setattr(long_read, "MAX_LOADED_KEYS", 2)
    replica, args = Replica(Log()), words("MGET stored changed deleted new absent")
    machine = replica.machine
    replica.run(words("MSET stored 1 changed 2 deleted 3"))
    replica.flush()
    replica.run(words("MSET changed 4 new 5"), words("DEL deleted"))
    expected = machine.read([args], 2)
    with monkeypatch.context() as patch:
        patch.setattr(type(machine.context), "load", None)
        read = machine.begin_long_read(args, 2)
    assert read.is_current(machine.context)
    replica.run(words("MSET stored 6 changed 7 deleted 8 absent 9"))
    replica.flush()
    read.run(lambda: False)
    machine.end_long_read(read)
    assert [read.reply] == expected
    assert not read.is_current(machine.context)


def test_union_of_hyperloglogs_has_the_maximum_of_each_register():
    rng = random.Random(0)
    left, right = (
        bytes(rng.choices(range(hyperloglogs.MAX_RANK + 1), k=hyperloglogs.REGISTERS)) for _ in range(2)
    )
    merged = hyperloglogs._maximum_of_bytes(int.from_bytes(left), int.from_bytes(right))
    assert merged.to_bytes(hyperloglogs.REGISTERS) == bytes(map(max, left, right))
