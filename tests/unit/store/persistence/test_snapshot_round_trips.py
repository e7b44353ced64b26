"""A snapshot arrives whole, wherever its chunks end and whatever happens to them on the way."""

import random

import pytest
from msgspec.structs import astuple
from tests.support.boundaries import bytes_near, size_near
from tests.support.state_machines import SMALL, Log, Replica

from comity.formats.snapshots import decode_chunk
from comity.replica import SnapshotChunk
from comity.replica.logged.messages import InstallSnapshot, SnapshotReply
from comity.replica.logged.snapshots import IncomingSnapshot, Transfer
from comity.store.engines import layout

GROUP, SENDER, RETRY_NS = 7, 1, 20
KEYS = [
    b"",
    b"\0",
    b"a",
    b"a\0",
    b"a\0\0",
    b"ab",
    b"\xff",
    b"\xff\xff",
    *(b"k%d" % each for each in range(8)),
]


def write(replica, rng, limit, count):
    """Write values whose records, with or without their keys and headers, are about `limit` bytes long."""
    for _ in range(count):
        key, value = rng.choice(KEYS), bytes_near(rng, max(1, limit - rng.choice((0, 9, 17, 20))))
        replica.run(
            rng.choice(
                (
                    [b"SET", key, value],
                    [b"SET", key, value, b"EX", b"100"],
                    [b"RPUSH", key, value, b"", value],
                    [b"HSET", key, value, value],
                    [b"CLIENT", b"ONCE", b"c" + key, b"1", b"GETSET", key, value],
                    [b"DEL", key],
                )
            )
        )
    replica.flush()


def records(replica):
    prefix = layout.generation_prefix(GROUP, replica.machine._storage.generation)
    return [(key.removeprefix(prefix), value) for key, value in replica.engine.scan(prefix, prefix + b"\xff")]


class Link:
    """Joins the two ends of a transfer. It loses, repeats and reorders chunks and replies."""

    def __init__(self, rng, limit, origin, target):
        self.rng, self.limit, self.origin, self.target = rng, limit, origin.machine, target.machine
        self.effects, self.snapshot = self, []  # It is also the receiver's disk.
        self.transfer, self.incoming = Transfer(RETRY_NS), IncomingSnapshot(self, SnapshotReply)
        self.packets, self.now_ns, self.loss = [], 0, rng.choice((0, 0.2))

    def send(self, _, message):
        if self.rng.random() >= self.loss:
            self.packets += [message] * self.rng.choice((1, 1, 1, 2))

    def read(self):
        if (request := self.transfer.next_read(2)) is None:
            return
        max_bytes = self.rng.choice((self.limit, self.limit, size_near(self.rng, self.limit, least=4)))
        chunk = self.origin.snapshot_chunk(request.cursor, request.snapshot, max_bytes)
        if chunk is not None:
            pairs, part = decode_chunk(chunk.data)
            assert len(pairs) <= 1 or sum(len(key) + len(value) for key, value in pairs) <= max_bytes
            assert part is None or len(part.data) <= max_bytes
            chunk = SnapshotChunk(
                chunk.index, chunk.term, chunk.members, request.cursor, chunk.next_cursor, chunk.data
            )
        self.transfer.on_chunk_read(self.now_ns, request, chunk, base=0)

    def step(self):
        """Return whether the snapshot is installed."""
        self.now_ns += 1
        self.read()
        if self.transfer.overdue(self.now_ns):
            self.transfer.on_timeout()
        while chunk := self.transfer.next_chunk(self.now_ns):
            self.send(2, InstallSnapshot(1, *astuple(chunk)))
        while self.packets and self.rng.random() < 0.8:
            packet = self.packets.pop(self.rng.randrange(min(3, len(self.packets))))
            if isinstance(packet, SnapshotReply):
                self.transfer.on_reply(self.now_ns, packet.index, packet.cursor)
            else:
                self.incoming.stage(self.now_ns, SENDER, packet)
        while self.snapshot and self.rng.random() < 0.6:
            chunk = self.snapshot.pop(0).chunk
            self.target.stage_chunk(
                chunk.index, chunk.term, chunk.members, chunk.cursor, chunk.next_cursor, chunk.data
            )
            if not chunk.next_cursor:
                self.target.install_staged()
                return True
            self.incoming.on_chunk_staged(1, SENDER)
        return False


@pytest.mark.parametrize("seed", range(24))
def test_chunks_of_any_size_install_exactly_the_senders_records(seed):
    rng = random.Random(seed)
    limit, origin, target = (
        rng.choice((8, 40, 300)),
        Replica(Log(), limits=SMALL),
        Replica(Log(), limits=SMALL),
    )
    write(target, rng, limit, 3)
    for count in (rng.choice((4, 30)), 10):  # The second snapshot replaces the first.
        write(origin, rng, limit, count)
        expected, digest, link = records(origin), origin.machine.digest(), Link(rng, limit, origin, target)
        link.read()
        write(origin, rng, limit, 3)
        assert any(link.step() for _ in range(50_000))
        if rng.random() < 0.5:
            target.crash()
        assert (records(target), target.machine.digest()) == (expected, digest)
