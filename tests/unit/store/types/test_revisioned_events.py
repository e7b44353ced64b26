"""Compares REV.EVENTS with `PlainMap`, for sets of spans and through compactions, and measures its work."""

import random
from collections import Counter

import pytest
from tests.support.plain_revisioned_map import PlainMap
from tests.support.revisioned_map import MANY, Map

from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.types.revisioned import commands, events, transactions, versions

NAMES = [b"\0", b"a", b"a\0", b"a\0\xff", b"a\1", b"ab", b"b", b"b\xff", b"c", b"\xff"]


class Comparison:
    """Changes a real and a plain map alike. The plain one keeps every event."""

    def __init__(self, rng):
        self.rng, self.call, self.plain = rng, Map(), PlainMap()
        self.compactions = [(0, 0)]
        """The time and the revision of each."""

    def write(self):
        rng, operations, words = self.rng, [], []
        for name in rng.sample(NAMES, rng.choice((1, 1, 3, 8))):
            value, end = b"%d" % rng.randrange(100), rng.choice((b"", b"", b"\0"))
            if rng.random() < 0.8:
                operations.append(("PUT", name, value, {}))
                words += (b"PUT", name, value)
            else:
                operations.append(("DELETE", (name, end), {}))
                words += (b"DELETE", name, b"TO", end)
        if "REVBUSY" not in (reply := self.call("TXN THEN", *words)):
            assert reply[0] == self.plain.run(("TXN", [], operations, []))[0]

    def compact(self):
        if (revision := self.plain.revision - self.rng.randrange(4)) > self.compactions[-1][1]:
            assert self.call(f"COMPACT {revision}") == [self.plain.revision]
            self.compactions.append((self.call.log.now_ms, revision))

    def tick(self):
        self.call.log.now_ms += self.rng.choice((0, 0, 3000, 13_000))
        self.call("TICK")

    def read(self):
        rng, compacted = self.rng, self.compactions[-1][1]
        first = max(1, rng.choice((compacted, self.plain.revision - rng.randrange(25))))
        bounds = sorted(rng.sample([b"", *NAMES], rng.randrange(6)))
        options = [b"PREV", b"BOUNDS", b"%d" % len(bounds), *bounds]
        takes_compacted = rng.random() < 0.7
        if takes_compacted:
            options.append(b"COMPACTED")
        long_ago_ms = self.call.log.now_ms - versions.GRACE_MS
        released = max(revision for at_ms, revision in self.compactions if at_ms <= long_ago_ms)
        promised = released if takes_compacted else compacted
        last, found = self._pages(first, options)
        if last is None:
            assert first < promised
            return
        assert takes_compacted or first >= compacted
        expected = [
            row if row[3] > compacted or takes_compacted else row[:6]
            for row in self.plain.changes(first, last, (b"\0", b"\0"))
            if sum(bound <= row[0] for bound in bounds) % 2
        ]
        assert [row[:6] for row in found] == [row[:6] for row in expected]
        assert all(a == b or (len(a) == 6 and a[3] <= promised) for a, b in zip(found, expected, strict=True))
        assert last == self.plain.revision or self.call("INFO")[3]

    def _pages(self, start, options):
        found, cursor, is_split = [], b"", self.rng.random() < 0.5
        while True:
            reply = self.call(f"EVENTS {start}", *options, *([b"CURSOR", cursor] if is_split else []))
            if "REVCOMPACTED" in reply:
                return None, []
            _, last, cursor, page = reply
            found += page
            if last < start and not cursor:
                return last, found
            start = last + 1


@pytest.mark.slow
@pytest.mark.parametrize("by_name", [False, True])
def test_events_of_any_spans_equal_those_of_the_plain_map(monkeypatch, by_name):
    for module in (versions, transactions):
        monkeypatch.setattr(module, "STEP_NAMES", 4)
    monkeypatch.setattr(commands, "SWEEP_NAMES", 4)
    for name, value in {"PAGE_ROWS": 3, "PAGE_VISITS": 5, "_PAST_CHUNK": 2, "_SKIP_AFTER": 1}.items():
        monkeypatch.setattr(events, name, value)
    is_refused, look_up = Counter(), events._keys_by_name

    def counted(source, bounds, start, _):
        keys = look_up(source, bounds, start, 10**6 if by_name else 0)
        is_refused[not keys] += 1
        return keys

    monkeypatch.setattr(events, "_keys_by_name", counted)
    for seed in range(25):
        both = Comparison(rng := random.Random(seed))
        for step in rng.choices([both.write, both.read, both.tick, both.compact], (8, 6, 3, 1), k=100):
            step()
    assert is_refused[not by_name] > 100


@pytest.mark.parametrize("where", ["NAME a", "NAME a PREFIX", "BOUNDS 4 a b y z"])
def test_narrow_spans_cost_neither_the_changes_of_others_nor_their_own_earlier_ones(where):
    call = Map()
    call("MPUT", *[b"a", b"old"] * 1000)
    first = call("PUT a new")[0]
    for _ in range(12):
        call("MPUT", *[b"busy", b""] * 1000)
    last = call("DELETE a")[0]
    _, through, _, found = call(f"EVENTS {first} {where}")
    assert (through, [row[3] for row in found]) == (last, [first, last])
    assert call.replica.machine.context.scanned_count < 300


def test_wide_span_costs_no_more_than_its_recent_changes():
    call = Map()
    revision = call.fill(MANY)
    assert len(call(f"EVENTS {revision - 99} NAME n PREFIX")[3]) == 100
    assert call.replica.machine.context.scanned_count < 200


def test_jump_ends_the_grace_of_a_compaction():
    call = Map()
    call(f"COMPACT {call.fill(3)}")
    assert len(call("EVENTS 2 COMPACTED")[3]) == 3
    call("JUMP")
    assert "REVCOMPACTED" in call("EVENTS 5 COMPACTED")


@pytest.mark.parametrize("words", ["BOUNDS 2 b a", "BOUNDS 2 a a", "BOUNDS 2 a", "BOUNDS -1", "BOUNDS"])
def test_bounds_that_are_missing_or_out_of_order_are_rejected(words):
    assert Map()(f"EVENTS 1 {words}").startswith("ERR")


def test_format_17_knows_neither_the_words_nor_reading_by_name():
    call = Map()
    call.log.format = WITH_GUARDED_STORES - 1
    for _ in range(11):
        call("MPUT", *[b"busy", b""] * 1000)
    assert call("EVENTS 2 COMPACTED") == call("EVENTS 2 BOUNDS x") == "ERR syntax error"
    assert call("EVENTS 2 NAME a") == [11_001, 10_001, b"", []]
