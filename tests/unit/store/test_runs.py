"""A run has the same replies and leaves the same state as its commands executed one by one."""

from __future__ import annotations

import random

import pytest

from comity.store import execution, runs
from comity.store.engines.memory import MemoryEngine
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine
from comity.store.payloads.batches import encode_batch, encode_proposal
from comity.store.values.tree import Tree

RUNS = {
    "list": ["LPUSH k value", "RPUSH k value", "LPOP k", "RPOP k"],
    "hash": ["HSET k member value", "HSET k member member"],
    "set": ["SADD k member"],
    "zset": ["ZADD k score member", "ZADD k member member"],
    "stream": ["XADD k * member value", "XADD k * member value member value", "XADD k score member value"],
    "capped stream": ["XADD k MAXLEN ~ 30 * member value", "XADD k MAXLEN ~ member * member value"],
    "counter": ["INCR k"],
}
OTHERS = {
    "list": ["LTRIM k 0 3"],
    "hash": ["HPEXPIRE k 3 FIELDS 1 member"],
    "set": ["SPOP k 5"],
    "zset": ["ZPOPMIN k 5"],
    "stream": ["XTRIM k MAXLEN 7", "XSETID k 99999-18446744073709551610"],
    "capped stream": ["XTRIM k MAXLEN 7"],
    "counter": ["SET k 9223372036854775800", "SET k -5 PX 9"],
}
ANY_TYPE = ["DEL k", "PEXPIRE k 3", "PERSIST k", "SET k value PX 2"]


class Replica:
    def __init__(self, **limits: int) -> None:
        self.engine = MemoryEngine()
        self.machine = StateMachine(1, self.engine, StoreLimits(replicated=ReplicatedLimits(**limits)))
        self.machine.blocked_keys.add(b"k")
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


def fill_in(template: str, chooser: random.Random) -> list[bytes]:
    words = {
        "value": b"v" * chooser.choice([0, 1, 1, 3000]),
        "member": b"%d" % chooser.randrange(40),
        "score": chooser.choice([b"1", b"2", b"-0.5"] * 20 + [b"NX", b"nan"]),
    }
    return [words.get(word, word.encode()) for word in template.split()]


@pytest.mark.parametrize("limits", [{"node_entries": 16}, {"node_entries": 0, "visited_per_entry": 4}])
@pytest.mark.parametrize("kind", RUNS)
def test_run_has_the_replies_and_stored_bytes_of_single_commands(kind, limits, monkeypatch):
    chooser = random.Random(kind)
    fast, single, follower = Replica(**limits), Replica(**limits), Replica(**limits)
    follower.machine.answers_for = (2, 1)
    for _ in range(100):
        template = chooser.choice(RUNS[kind])
        batches = [[fill_in(template, chooser) for _ in range(chooser.randint(runs.MIN_RUN_COMMANDS, 25))]]
        assert runs.run_handler(batches[0]) is not None
        if chooser.random() < 0.2:
            batches.insert(0, [fill_in(chooser.choice(OTHERS[kind] * 3 + ANY_TYPE), chooser)])
        with monkeypatch.context() as patch:
            patch.setattr(execution, "run_handler", lambda _: None)
            expected = single.apply(*batches)
        assert fast.apply(*batches) == expected
        assert follower.apply(*batches) == []
        assert fast.machine.drain_ready_keys() == single.machine.drain_ready_keys()
        if chooser.random() < 0.3:
            assert fast.flush() == single.flush() == follower.flush()
    assert fast.machine.digest() == single.machine.digest()
    assert fast.machine.command_exception_count == 0


def test_run_copies_a_flushed_value_after_the_same_entry_changed_only_the_ttl():
    replica = Replica()
    replica.apply([[b"ZADD", b"k", b"1", b"0"]])
    replica.flush()
    flushed = replica.machine.context.cell(b"k")[0]
    replica.apply([[b"EXPIRE", b"k", b"9"]], [[b"ZADD", b"k", b"1", b"%d" % member] for member in range(6)])
    assert replica.apply([[b"ZCARD", b"k"]]) == [[b":6\r\n"]]
    assert len(flushed.trees[0]) == 1  # A flush that is still running would be encoding this object.


@pytest.mark.parametrize(
    "odd", [[], [b"LPUSH"], [b"LPUSH", b"other", b"v"], [b"RPUSH", b"k", b"v"], [b"LPUSH", b"k", b"v", b"w"]]
)
@pytest.mark.parametrize("at", [0, 2, 5])
def test_batch_with_one_different_command_is_not_a_run(odd, at):
    commands = [[b"LPUSH", b"k", b"v"]] * 5
    commands.insert(at, odd)
    assert runs.run_handler(commands) is None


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
    [["ZADD k {} a"], ["ZADD k {} a 1 b"], ["ZADD k 1 b", *["ZADD k {} a"] * runs.MIN_RUN_COMMANDS]],
    ids=["one member", "two members", "run"],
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


def test_unexpected_exception_within_a_group_of_replies_fails_only_its_command(monkeypatch):
    put = Tree.put

    def put_or_fail(tree, key, value=None):
        if key.endswith(b"bad"):
            raise RuntimeError("unexpected")
        return put(tree, key, value)

    monkeypatch.setattr(Tree, "put", put_or_fail)
    fields = [b"a", b"b", b"a", b"bad", b"c", b"c"]
    (replies,) = Replica().apply([[b"HSET", b"k", field, b"v"] for field in fields])
    assert replies == [b":1\r\n", b":1\r\n", b":0\r\n", execution.INTERNAL_ERROR, b":1\r\n", b":0\r\n"]
