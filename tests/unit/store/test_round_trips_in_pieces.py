"""What the store cuts into pages, blocks or pieces is whole again when they are joined."""

import json
import random

import msgspec
import pytest
from tests.support.boundaries import bytes_near, size_near
from tests.support.state_machines import SMALL, Log, Replica

from comity.formats import resp
from comity.store.engines import layout
from comity.store.engines.memory import MemoryEngine
from comity.store.feed import log as feed_log
from comity.store.feed.records import FeedSettings
from comity.store.persistence import backlog
from comity.store.types.json import piecewise, stored
from comity.store.types.strings import transfer

seeds = pytest.mark.parametrize("seed", range(10))


@seeds
def test_pages_of_a_feed_hold_each_event_once_and_in_order(seed, monkeypatch):
    rng, engine, prefix = random.Random(seed), MemoryEngine(), layout.generation_prefix(1, 1)
    monkeypatch.setattr(feed_log, "STEP_BYTES", size_near(rng, 40, 200, least=1))
    monkeypatch.setattr(feed_log, "STEP_RECORDS", rng.choice((1, 3, 1000)))
    feed = feed_log.FeedLog(engine, prefix, False, lambda _: None)
    feed.configure(FeedSettings(1, 1, 1 << 40, 1 << 40), 0, 0, has_digests=True)
    written, received, position, digest = [], [], 0, feed.last_digest

    def read_page():
        nonlocal position, digest
        page, _ = feed.read(position, b"a", count := size_near(rng, 3, least=1))
        assert (page.is_lost, page.start_digest) == (False, digest)
        assert sum(len(entry.events) for entry in page.entries[:-1]) < count
        assert page.is_at_end or page.position > position
        received.extend((entry.index, *event) for entry in page.entries for event in entry.events)
        position, digest = page.position, page.digest
        return page.is_at_end

    for index in sorted(rng.sample(range(1, 300), 80)):
        keys = rng.choices((b"a", b"ab", b"b", b"", None), k=size_near(rng, 3, least=1))
        events = [(b"set", key, b"string", 0, bytes_near(rng, 10)) for key in keys]
        feed.append(index, index, events, has_digests=True)
        written += [(index, at, *each) for at, each in enumerate(events) if each[1] in (b"a", b"ab", None)]
        if rng.random() < 0.2:
            engine.write(*feed.begin_flush())
            read_page()
            feed.end_flush()
            if rng.random() < 0.5:
                feed = feed_log.FeedLog(engine, prefix, True, lambda _: None)
        if rng.random() < 0.3:
            read_page()
    while not read_page():
        pass
    assert received == written


@seeds
def test_blocks_of_a_backlog_are_read_whole_from_any_position(seed, monkeypatch):
    rng, engine, blocks, base = random.Random(seed), MemoryEngine(), {}, 0
    monkeypatch.setattr(backlog, "PART_BYTES", limit := rng.choice((1, 8, 50)))
    for _ in range(20):
        last, entries = base + rng.randint(1, 3), bytes_near(rng, max(1, limit - 2), limit)
        deleted = range(1, rng.randint(1, base // 2 + 1))
        backlog.write_change(engine, 7, [(last, base, base // 5, entries)], deleted, b"summary")
        blocks = {each: block for each, block in blocks.items() if each not in deleted}
        blocks[last], base = (base, base // 5, msgspec.msgpack.encode(entries)), last
        after, max_bytes = rng.randrange(last), size_near(rng, limit, least=1)
        wanted = [block for each, block in blocks.items() if each > after]
        found = list(backlog.read_blocks(engine, 7, after, max_bytes))
        sizes = [len(data) for _, _, data in found]
        assert found == wanted[: len(found)]
        assert sum(sizes[:-1]) < max_bytes
        assert sum(sizes) >= max_bytes or found == wanted


@seeds
def test_commands_in_pieces_rebuild_a_string(seed, monkeypatch):
    rng, target = random.Random(seed), Replica(Log())
    monkeypatch.setattr(transfer, "MAX_PIECE_BYTES", limit := rng.choice((1, 5, 64)))
    for key in (b"%d" % number for number in range(10)):
        data = bytes_near(rng, limit)
        commands = [[*each] for each in transfer.rebuild(key, data)]
        assert all(len(piece) <= limit for _, _, piece in commands)
        assert target.run(*commands, [b"GET", key])[-1] == resp.bulk(data)


def random_document(rng, limit, depth=3):
    size = size_near(rng, 2)
    if not depth or rng.random() < 0.2:
        text = "".join(rng.choices('ab,:"\\[]{}é', k=size_near(rng, limit)))
        return rng.choice((text, text, size, None, [], {}))
    values = [random_document(rng, limit, depth - 1) for _ in range(size)]
    return rng.choice((values, {f'{at},"': value for at, value in enumerate(values)}))


@seeds
def test_json_document_is_the_same_wherever_its_pieces_end(seed, monkeypatch):
    rng, replica = random.Random(seed), Replica(Log(), limits=SMALL)
    limit = rng.choice((1, 7, 30))
    monkeypatch.setattr(stored, "PIECE_BYTES", limit)
    monkeypatch.setattr(piecewise, "PIECE_BYTES", limit)
    for _ in range(8):
        document = [random_document(rng, limit)]
        text = json.dumps(document, ensure_ascii=False).encode()
        assert (
            replica.run([b"JSON.SET", b"k", b"$", text], [b"JSON.ARRAPPEND", b"k", b".", b"1"])[1]
            == b":2\r\n"
        )
        if rng.random() < 0.5:
            replica.flush()
        assert json.loads(replica.run([b"JSON.GET", b"k"])[0].partition(b"\r\n")[2]) == [*document, 1]
