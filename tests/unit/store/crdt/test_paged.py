"""A paged collection behaves like the same CRDT stored whole, through flushes and crashes."""

import random
from math import inf

import pytest

from comity.store.crdt import elements, semantics
from comity.store.crdt.paged import header_of
from comity.store.crdt.semantics import CrdtSemantics, payload_of
from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.leaderless.keyed_store import KeyedStore
from comity.store.limits import StoreLimits
from comity.store.values.tree import Tree

WHOLE = CrdtSemantics()
READS = "TYPE k;PTTL k;GET k;SMEMBERS k;SCARD k;HGETALL k;HGET k 7;ZRANGE k 0 -1 WITHSCORES;ZRANK k 7"


def payload(text):
    return payload_of(2, [command.encode().split() for command in text.split(";")])


class Replica:
    """The key `k` in a store with tiny tree nodes, and in `whole` the same state without pages."""

    def __init__(self, node=1):
        self.node, self.counter, self.whole = node, 0, None
        self.engine, self.records = MemoryEngine(), []
        self.restart()

    def restart(self):
        self.store, self.job = KeyedStore(1, self.engine, StoreLimits(cache_bytes=20_000)), None
        self.store.restore(self.records)
        self.store.rows.set_inline_limit(4)
        self.crdt = CrdtSemantics(rows=self.store.rows)

    @property
    def state(self):
        return self.store.get(b"k")

    def put(self, state):
        self.store.put(b"k", state)
        self.records.append(self.store.record())

    def absorb(self, delta):
        if delta:
            self.put(self.crdt.absorb(self.state, delta))
            self.whole = WHOLE.join(self.whole, delta)

    def do(self, text, now_ms=0):
        self.counter += 1
        write = self.node, self.counter, now_ms, now_ms
        delta, reply = self.crdt.mutate(payload(text), self.state, *write)
        assert (delta, reply) == WHOLE.mutate(payload(text), self.whole, *write), text
        self.absorb(delta)
        return reply

    def merge_from(self, other):
        first = 0
        while other.state:
            piece, first = other.crdt.read_slices(other.state, first, 1000)
            assert other.crdt.covers(other.state, piece)
            assert not self.crdt.covers(self.state, piece) or WHOLE.join(self.whole, piece) == self.whole
            self.absorb(piece)
            if not first:
                break

    def advance_flush(self):
        if self.job:
            self.job.run()
            self.store.end_flush(self.job)
        self.job = None if self.job else self.store.begin_flush()

    def stored_rows(self):
        for _ in range(3):
            self.advance_flush()
        family = self.store.cache.rows.family
        return len(list(self.engine.scan(family, layout.prefix_end(family))))


def random_command(rng, kind):
    members = [str(rng.randrange(50)) for _ in range(rng.choice((1, 2, 30)))]
    names, pairs = " ".join(members), " ".join(f"{each} {rng.randrange(50)}" for each in members)
    if rng.random() < 0.08:
        return rng.choice(("DEL k", "DEL k", "SET k 1 PX 3", "PEXPIRE k 9", "PERSIST k", "INCR k", READS))
    return rng.choice(
        [
            (f"SADD k {names}", f"SREM k {names}"),
            (f"HSET k {pairs}", f"HDEL k {names}", f"HINCRBY k {members[0]} 2"),
            (f"ZADD k {pairs}", f"ZADD k CH {pairs}", f"ZREM k {names}", "ZREMRANGEBYRANK k 2 12"),
        ][kind if rng.random() < 0.9 else rng.randrange(3)]
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_random_commands_match_the_unpaged_crdt(seed, monkeypatch):
    monkeypatch.setattr(semantics, "MAX_INLINE_BYTES", 100)
    rng, replicas = random.Random(seed), [Replica(node) for node in (1, 2, 3)]
    for now_ms in range(250):
        replica = rng.choice(replicas)
        replica.do(";".join(random_command(rng, seed % 3) for _ in range(rng.choice((1, 1, 3)))), now_ms)
        if rng.random() < 0.2:
            replica.merge_from(rng.choice(replicas))
        if rng.random() < 0.3:
            rng.choice((replica.restart, *[replica.advance_flush] * 3))()
        replica.do(READS, now_ms)
        if replica.state:
            assert replica.crdt.read_slices(replica.state, 0, inf)[0] == replica.whole
            live = replica.crdt.collect(replica.state)
            assert (live and replica.crdt.unpaged(live)) == WHOLE.collect(replica.whole)
    for replica in replicas:
        assert replica.stored_rows()
        replica.crdt.erase(replica.state)
        replica.put(None)
        replica.restart()
        assert not replica.stored_rows()


def members(start, stop):
    return " ".join(f"{number:08}" for number in range(start, stop))


def test_sweep_drops_only_older_tombstones_and_leaves_no_rows():
    replica = Replica()
    for command in f"SADD k {members(0, 100)}", f"SREM k {members(0, 60)}", "DEL k":
        replica.do(command)
    for last_edit, counts in (1, (3, 100)), (2, (3, 40)), (3, None):
        cursor = None
        while cursor != b"":
            state, cursor = replica.crdt.sweep(replica.state, last_edit, cursor or b"", 9)
            replica.put(state)
        assert (state and replica.crdt.page_counts(state)) == counts
    assert not replica.stored_rows()


def test_only_live_elements_count_towards_the_size_limit(monkeypatch):
    monkeypatch.setattr(elements, "MAX_COLLECTION_BYTES", 50 * 40)
    replica = Replica()
    for start in range(0, 200, 50):
        some = members(start, start + 50)
        assert replica.do(f"SADD k {some};SADD k {some}") == b":50\r\n:0\r\n"
        assert replica.do("SADD k more").startswith(b"-ERR the value would exceed")
        assert replica.do(f"SREM k {some}") == b":50\r\n"


def test_paged_state_is_not_accepted_from_a_peer():
    replica = Replica()
    replica.do(f"SADD k {members(0, 100)}")
    with pytest.raises(ValueError, match="not a lattice value"):
        replica.crdt.check_seen(replica.state, {1: 1})


@pytest.mark.parametrize("command", ["DEL k", "SET k v PX 1", "PEXPIRE k 0", "DEL k;HINCRBY k 1 1;HGETALL k"])
def test_deletion_reads_no_values_and_keeps_concurrent_writes(command, monkeypatch):
    one, two = Replica(1), Replica(2)
    one.do(f"HSET k {members(0, 200)};HINCRBY k count 5")
    two.merge_from(one)
    two.do("HINCRBY k count 2;HSET k 00000000 new")
    lookups, get = [], Tree.get
    monkeypatch.setattr(Tree, "get", lambda tree, key: lookups.append(key) or get(tree, key))
    one.do(command)
    two.absorb(one.whole)
    assert len(lookups) < 10
    two.restart()
    two.do(READS)
    assert two.crdt.read_slices(two.state, 0, inf)[0] == two.whole
    if command == "DEL k":
        assert two.do("HLEN k;HGET k count") == b":2\r\n$1\r\n2\r\n"
        assert header_of(two.state).live_bytes == 2 * 32 + len("count2" + "00000000new")
