"""A migration's target equals its source, wherever the batches, parts and patches of the values end."""

import random
from types import SimpleNamespace

import pytest
from tests.support.boundaries import bytes_near, size_near
from tests.support.state_machines import SMALL, Log, Replica

from comity.node.control.migration.log_source import LogSource
from comity.store.bulk.blocks import load_command
from comity.store.commands import migration, patches
from comity.store.values import journal
from comity.store.values.node import ENTRY_BYTES

READS = {
    b"string": [b"GET"],
    b"list": [b"LRANGE", b"0", b"-1"],
    b"set": [b"SORT", b"ALPHA"],
    b"zset": [b"ZRANGE", b"0", b"-1", b"WITHSCORES"],
    b"hash": [b"HGETALL"],
    b"stream": [b"XRANGE", b"-", b"+"],
}


class Writer:
    """Changes two keys of each type, with elements that fill a part exactly, nearly or more than once."""

    def __init__(self, rng, replica, element_bytes):
        self.rng, self.replica, self.element_bytes = rng, replica, element_bytes
        self.elements = {kind + suffix: [b""] for kind in READS for suffix in (b"1", b"2")}

    def add(self, key):
        rng = self.rng
        self.elements[key].append(new := bytes_near(rng, *self.element_bytes))
        return {
            b"string": [b"APPEND", key, new],
            b"list": [rng.choice((b"LPUSH", b"RPUSH")), key, new],
            b"set": [b"SADD", key, new],
            b"zset": [b"ZADD", key, b"%d" % rng.randrange(5), new],
            b"hash": [b"HSET", key, rng.choice((new, *self.elements[key][-2:])), new],
            b"stream": [b"XADD", key, b"1-*", b"field", new],
        }[key[:-1]]

    def remove(self, key):
        old = self.rng.choice(self.elements[key])
        return {
            b"string": [b"SET", key, old],
            b"list": self.rng.choice(([b"LREM", key, b"0", old], [b"LTRIM", key, b"1", b"-2"])),
            b"set": [b"SREM", key, old],
            b"zset": [b"ZREM", key, old],
            b"hash": self.rng.choice(([b"HDEL", key, old], [b"HEXPIRE", key, b"99", b"FIELDS", b"1", old])),
            b"stream": [b"XTRIM", key, b"MAXLEN", b"%d" % self.rng.randrange(9)],
        }[key[:-1]]

    def turn_over(self, key):
        """Replace all fields of a hash. A copy that loses them before it gets the new one vanishes."""
        fields = dict.fromkeys(self.elements[key])
        self.elements[key].append(new := self.rng.randbytes(4))
        rewrites = [[b"HSET", key, field, b""] for field in fields]
        return [*rewrites, [b"HSET", key, new, b""], [b"HDEL", key, *fields]]

    def change(self, key):
        rng, count = self.rng, size_near(self.rng, SMALL.replicated.node_entries)
        commands = [rng.choice((self.add, self.add, self.remove))(key) for _ in range(count)]
        if key.startswith(b"hash") and rng.random() < 0.3:
            commands = self.turn_over(key)
        last = rng.choice(([b"DEL", key], [b"EXPIRE", key, b"500"], [b"PERSIST", key], *[[b"TYPE", key]] * 5))
        self.replica.run(*commands, last)
        if rng.random() < 0.2:
            self.replica.flush()

    def content_of(self, replica):
        reads = []
        for key, elements in self.elements.items():
            name, *rest = READS[key[:-1]]
            reads += [[name, key, *rest], [b"PEXPIRETIME", key]]
            if name == b"HGETALL":
                reads.append([b"HPEXPIRETIME", key, b"FIELDS", b"%d" % len(elements), *elements])
        return replica.run(*reads)


@pytest.mark.parametrize("seed", range(18))
def test_batches_parts_and_patches_of_any_size_rebuild_the_source(seed, monkeypatch):
    rng, element_bytes = random.Random(seed), 12
    limit = size_near(rng, ENTRY_BYTES + element_bytes, least=1)
    monkeypatch.setattr(migration, "PART_BYTES", limit)
    monkeypatch.setattr(patches, "PART_BYTES", limit)
    monkeypatch.setattr(patches, "LARGE_BYTES", rng.choice((0, 0, 8 * limit)))
    monkeypatch.setattr(journal, "SPARE_EDITS", rng.choice((2, 1000)))
    origin, target = Replica(Log(), limits=SMALL), Replica(Log(), limits=SMALL)
    writer = Writer(rng, origin, (element_bytes, max(1, limit - ENTRY_BYTES)))
    keys = [*writer.elements]
    for key in keys * 2:
        writer.change(key)
    source = LogSource(SimpleNamespace(machine=origin.machine), b"", lambda _: None)
    if seed % 3:
        source.enable_patches(())

    def copy_batch():
        size = size_near(rng, 1, len(keys), least=1)
        copies, records = source.next_with_records(size) if seed % 2 else (source.next_batch(size), {})
        commands = [load_command([*records], [*records.values()])] if records else []
        for args in commands + [args for _, some in copies for args in some]:
            assert target.run(args)[0][:1] != b"-", args

    for _ in range(3):
        for _ in range(8):
            copy_batch()
            writer.change(rng.choice(keys))
            source.collect_changes()
        while source.collect_changes() or not source.is_drained:
            copy_batch()
        assert writer.content_of(target) == writer.content_of(origin)
