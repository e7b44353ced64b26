"""Writes to collections leave the same state whenever a replica flushes, and fail one at a time."""

import pytest

from comity.store import execution
from comity.store.engines.memory import MemoryEngine
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import encode_batch, encode_proposal
from comity.store.values.tree import Tree


class Replica:
    def __init__(self, **limits: int) -> None:
        self.engine = MemoryEngine()
        self.machine = StateMachine(1, self.engine, StoreLimits(replicated=ReplicatedLimits(**limits)))
        self.sequence = 0

    def apply(self, *batches: list[list[bytes]]) -> list:
        encoded = [encode_batch(1, 1, self.sequence + at, 0, 2, each) for at, each in enumerate(batches, 1)]
        self.sequence += len(batches)
        index = self.machine.applied + 1
        return [answer.replies for answer in self.machine.apply(index, 1, encode_proposal(index, encoded))]

    def flush(self) -> list[tuple[bytes, bytes]]:
        job = self.machine.begin_flush()
        job.run()
        self.machine.end_flush(job)
        return list(self.engine.scan(b"", b"\xff"))


def test_write_copies_a_flushed_value_after_the_same_entry_changed_only_the_ttl():
    replica = Replica()
    replica.apply([[b"ZADD", b"k", b"1", b"0"]])
    replica.flush()
    flushed = replica.machine.context.cell(b"k")[0]
    replica.apply([[b"EXPIRE", b"k", b"9"]], [[b"ZADD", b"k", b"1", b"%d" % member] for member in range(6)])
    assert replica.apply([[b"ZCARD", b"k"]]) == [[b":6\r\n"]]
    assert len(flushed.trees[0]) == 1  # A flush that is still running would be encoding this object.


def test_adding_a_known_member_to_a_flushed_set_rewrites_no_node():
    replica = Replica(node_entries=8)
    replica.apply([[b"SADD", b"k", *(b"%d" % member for member in range(50))]])
    replica.flush()
    assert replica.apply([[b"SADD", b"k", b"7"]], [[b"SADD", b"k", b"8"]] * 5) == [
        [b":0\r\n"],
        [b":0\r\n"] * 5,
    ]
    assert not replica.machine.context.rows.dirty


@pytest.mark.parametrize("other_members", [0, 40])
@pytest.mark.parametrize(("first", "second"), [("0", "-0"), ("-0", "0")])
@pytest.mark.parametrize(
    "texts",
    [["ZADD k {} a"], ["ZADD k {} a 1 b"], ["ZADD k 1 b", *["ZADD k {} a"] * 5]],
    ids=["one member", "two members", "repeated"],
)
def test_zadd_of_the_other_zero_changes_nothing_whenever_a_replica_flushes(
    texts, first, second, other_members
):
    for flushes in (False, True):
        replica = Replica(node_entries=16)
        others = [[b"ZADD", b"k", b"2", b"%d" % number] for number in range(other_members)]
        replica.apply([*others, f"ZADD k {first} a 1 b".encode().split()])
        before = replica.machine.read([[b"DUMP", b"k"]], 2), content_of(replica)
        if flushes:
            replica.flush()
        replica.apply([text.format(second).encode().split() for text in texts])
        assert (replica.machine.read([[b"DUMP", b"k"]], 2), content_of(replica)) == before


def content_of(replica: Replica) -> str:
    """Return what the digest covers of the key `k`, as text, in which the two zeros differ."""
    return repr(list(replica.machine.context.cell(b"k")[0].content()))


def test_unexpected_exception_in_a_batch_fails_only_its_command(monkeypatch):
    put = Tree.put

    def put_or_fail(tree, key, value=None):
        if key.endswith(b"bad"):
            raise RuntimeError("unexpected")
        return put(tree, key, value)

    monkeypatch.setattr(Tree, "put", put_or_fail)
    fields = [b"a", b"b", b"a", b"bad", b"c", b"c"]
    (replies,) = Replica().apply([[b"HSET", b"k", field, b"v"] for field in fields])
    assert replies == [b":1\r\n", b":1\r\n", b":0\r\n", execution.INTERNAL_ERROR, b":1\r\n", b":0\r\n"]
