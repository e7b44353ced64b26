"""What one process writes to its log reaches the others whole, once and in order, or they learn of a gap."""

import random

import pytest
from tests.support.boundaries import bytes_near, size_near

from comity.node.groups.processes import logs, outbox, rows
from comity.node.groups.processes.logs import RETENTION_NS, LogReader, LogWriter
from comity.protocols.engine.contract import ABSENT
from comity.simulator.runtime.external_backend import SimulatedEngine

OWNER, READERS = b"w" * 8, (b"a" * 8, b"b" * 8)


class Log:
    """A writer and two readers, with the rows of a backend between them."""

    def __init__(self, rng):
        self.engine, self.rows = SimulatedEngine(), rows.MessageRows("keys")
        self.engine.answer_rows = rng.choice((1, 2, 100))
        self.engine.abilities = self.engine.abilities._replace(transaction_rows=rng.choice((3, 4, 400)))
        self.engine.fence(self.rows._space)
        self.writer, self.now_ns = LogWriter(OWNER, rows.Process("host", "redis", "version")), 0
        self.written = {}
        """The time and size of each part, by number."""
        self.commit()
        self.readers = {name: LogReader(self.writer.stored, 0, position=0) for name in READERS}
        self.received = {name: [] for name in READERS}

    def commit(self, pauses=False):
        writer, own = self.writer, self.rows.poll(OWNER, {}, self.engine).logs.get(OWNER)
        writer.prepare(self.now_ns, READERS, is_quiet=pauses, leaves=False, skips=pauses)
        if change := writer.pending:
            for succeeds in (True, False):  # The second attempt is one whose first had no reply.
                assert (
                    self.rows.append(OWNER, own.version if own else ABSENT, change, self.engine) == succeeds
                )
            writer.on_stored()
            if change.part:
                self.written[change.head.end - 1] = (self.now_ns, len(change.part.data))
            if pauses:
                self.written.clear()
            assert self.stored_parts() == self.retained_parts()

    def stored_parts(self):
        (stored,) = self.engine.rows.values()
        return sorted(int.from_bytes(place[-8:]) for place in stored if place.startswith(rows.PARTS))

    def retained_parts(self):
        return [
            number
            for number, (written_ns, _) in self.written.items()
            if self.now_ns - written_ns <= RETENTION_NS
            and sum(size for later, (_, size) in self.written.items() if later >= number)
            <= logs.MAX_LOG_BYTES
        ]

    def poll(self, name):
        reader = self.readers[name]
        reader.head, _, parts = self.rows.poll(name, {OWNER: reader.position}, self.engine).logs[OWNER]
        self.received[name] += reader.read(parts)
        return reader.is_behind


def assert_whole_or_after_gap(sent, received):
    """Check that only a None in `received` stands for missing items of `sent`, which are all different."""
    position, has_gap = 0, False
    for item in received:
        if item is not None:
            assert item in sent[position : None if has_gap else position + 1]
            position = sent.index(item) + 1
        has_gap = item is None
    assert position == len(sent) or has_gap


@pytest.mark.parametrize("seed", range(24))
def test_batches_of_any_size_arrive_whole_or_after_a_gap(seed, monkeypatch):
    rng = random.Random(seed)
    limit, is_lossy = rng.choice((2, 7, 16)), seed % 3
    monkeypatch.setattr(logs, "MAX_PART_BYTES", limit)
    monkeypatch.setattr(
        logs, "MAX_LOG_BYTES", size_near(rng, 4 * limit, least=limit) if is_lossy else 1 << 20
    )
    monkeypatch.setattr(rows, "MAX_SINGLE_DELETIONS", rng.choice((0, 2, 32)))
    log, sent = Log(rng), []
    for _ in range(30):
        row_bytes = size_near(rng, limit, 2 * limit, least=2)
        if (batch := bytes_near(rng, limit, row_bytes // 2)) in sent:
            continue
        sent += [batch] if batch else []
        log.writer.add(batch, row_bytes)
        while log.writer.is_sending:
            log.now_ns += size_near(rng, RETENTION_NS) if is_lossy and rng.random() < 0.1 else 0
            log.commit(pauses=is_lossy and rng.random() < 0.05)
            assert log.written.get(log.writer.stored.end - 1, (0, 0))[1] <= min(limit, row_bytes // 2)
            for name, chance in zip(READERS, (1, 0.15), strict=True):
                if rng.random() < chance:
                    log.poll(name)
    for name, received in log.received.items():
        while log.poll(name):
            pass
        assert_whole_or_after_gap(sent, received)
        assert is_lossy or received == sent
    assert not is_lossy or None in log.received[READERS[1]]


@pytest.mark.parametrize("seed", range(12))
def test_messages_of_any_size_leave_the_outbox_in_order_or_after_a_gap(seed, monkeypatch):
    rng, is_lossy = random.Random(seed), seed % 2
    monkeypatch.setattr(outbox, "MAX_PART_BYTES", limit := 600)
    monkeypatch.setattr(outbox, "MAX_LOG_BYTES", 2 * limit if is_lossy else 1 << 30)
    box, published_ns, received, now_ns = outbox.Outbox(), {}, [], 0

    def take(until_ns):
        batch = box.take(until_ns)
        assert sum(each.size_bytes for each in batch[:-1]) < limit
        assert all(published_ns[each] <= until_ns for each in batch)
        received.extend([None, *batch] if box.has_dropped else batch)
        box.has_dropped = False
        return batch

    for number in range(100):
        now_ns += size_near(rng, RETENTION_NS) if is_lossy and rng.random() < 0.1 else 1
        text = bytes_near(rng, limit - outbox.OVERHEAD_BYTES - 2, limit // 2 - outbox.OVERHEAD_BYTES - 2)
        box.add(message := outbox.Message(b"%02d" % number, text, sharded=False), now_ns)
        published_ns[message] = now_ns
        box.trim(now_ns)
        if rng.random() < 0.4:
            assert all(
                now_ns - published_ns[each] <= RETENTION_NS for each in take(now_ns - rng.randrange(3))
            )
    while take(now_ns):
        pass
    assert_whole_or_after_gap([*published_ns], received)
    assert (None in received, box.size_bytes) == (is_lossy, 0)
