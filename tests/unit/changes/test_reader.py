"""The change feed's iterator, against a scripted node."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from comity.changes import AsyncChanges, BadCursorError, Change, Changes, iterators
from comity.changes.reader import MAX_VALUE_BYTES, Failure, FeedReader
from comity.placement import slot_of


class ScriptedNode:
    """Strings and their feed. A cursor is `at` and an index into `events`; a scan goes by hash slot."""

    def __init__(self, level="linearizable"):
        self.level = level
        self.values, self.events, self.sent = {}, [], []
        self.before_command = lambda: None
        """Returns a failure to reply with, or None."""

    def write(self, key, value):
        self.values[key] = value
        op, kind = b"set", b"string"
        if value is None:
            del self.values[key]
            op, kind = b"del", b"none"
        fields = {b"op": op, b"key": key, b"type": kind, b"expires": 0, b"value": value, b"time": 1}
        self.events.append(fields | {b"id": b"%d" % len(self.events), b"slots": None, b"range": None})

    def execute(self, commands):
        self.sent += commands
        return [self.before_command() or self.reply(*command) for command in commands]

    def reply(self, *command):
        match command:
            case ("COMITY.AT", _, *inner):
                return self.reply(*inner)
            case ("COMITY.CHANGES", keyspace, "SCOPE", *_):
                return [int(keyspace == ":db1"), self.level.encode(), b"", []]
            case ("COMITY.CHANGES", _, cursor, *options):
                first = len(self.events) if cursor == "$" else int(cursor.removeprefix("at"))
                events = self.events[first : first + options[options.index("COUNT") + 1]]
                return [b"at%d" % (first + len(events)), events]
            case ("SCAN", position, *_):
                keys = [key for key in self.values if position <= slot_of(key) < position + 2048]
                return [b"%d" % ((position + 2048) % 16384), keys]
            case ("TYPE", key):
                return b"string" if key in self.values else b"none"
            case ("PEXPIRETIME", key):
                return -1 if key in self.values else -2
            case ("GETRANGE", key, _, last):
                return self.values.get(key, b"")[: last + 1]
            case ("GET", key):
                return self.values.get(key)
        assert command[0] == "SELECT"
        return b"OK"

    def changes(self, keyspace="default", cursor=None, **options):
        return Changes(reader(keyspace, cursor, **options), self.execute)


def reader(keyspace="default", cursor=None, **options):
    return FeedReader(keyspace, cursor, **{"start": "now", "prefix": "", "count": 5, "block_s": 1} | options)


def until_idle(pages):
    changes = []
    while not (page := next(pages)).is_idle:
        changes += page.changes
    return changes


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    found = []
    monkeypatch.setattr(iterators, "time", SimpleNamespace(sleep=found.append))
    return found


@pytest.mark.slow_after_first
@pytest.mark.parametrize("seed", range(30))
def test_copy_converges_despite_writes_failures_and_restarts_during_the_listing(seed):
    rng, node = random.Random(seed), ScriptedNode()
    for number in range(30):
        node.write(b"key%d" % number, b"first")

    def disturb():
        if rng.random() < 0.3:
            node.write(b"key%d" % rng.randrange(40), rng.choice([None, b"%d" % len(node.events)]))
        code = rng.choice([None, "CLUSTERDOWN", "TRYAGAIN"])
        return Failure(code, OSError()) if rng.random() < 0.05 else None

    node.before_command = disturb
    copy, cursor, ids = {b"stale": b"row"}, None, []
    for turn in range(1000):
        if turn == 12:
            node.before_command = lambda: None
        page = next(node.changes(cursor=cursor, start="contents"))
        for change in page.changes:
            copy = {key: value for key, value in copy.items() if not change.covers(key)}
            if change.type != "none":
                assert change.value, "a value that the key never had"
                copy[change.key] = change.value
            ids += [int(change.id)] if change.id else []
        cursor = page.cursor
        if page.is_idle and turn >= 12:
            break
    assert copy == node.values
    assert ids == list(range(ids[0], len(node.events)))


def test_first_page_takes_a_cursor_without_waiting():
    node = ScriptedNode()
    node.write(b"before", b"1")
    pages = node.changes(prefix="a", block_s=0.25)
    assert next(pages) == ([], "at1", False)
    node.write(b"after", b"2")
    assert next(pages) == ([Change("set", b"after", "string", 0, b"2", 1, "1")], "at2", False)
    assert node.sent == [
        ("COMITY.CHANGES", "default", "$", "PREFIX", b"a", "COUNT", 5),
        ("COMITY.CHANGES", "default", "at1", "PREFIX", b"a", "COUNT", 5, "BLOCK", 250),
    ]


def test_pages_are_listing_until_the_contents_are_complete():
    pages = ScriptedNode().changes(start="contents")
    assert [next(pages).is_listing for _ in range(10)] == [True] * 8 + [False] * 2


def test_contents_omit_a_long_value_as_events_do():
    node = ScriptedNode()
    node.values = {b"fits": bytes(MAX_VALUE_BYTES), b"long": bytes(MAX_VALUE_BYTES + 1)}
    listed = until_idle(node.changes(start="contents"))[1:]
    assert {change.key: change.value for change in listed} == node.values | {b"long": None}


@pytest.mark.parametrize(("of_keyspace", "of_client"), [("eventual", ""), ("linearizable", "session")])
def test_contents_are_linearizable_at_a_weaker_level(of_keyspace, of_client):
    node = ScriptedNode(of_keyspace)
    node.write(b"key", b"")
    until_idle(node.changes(start="contents", level=of_client))
    assert {command[0] for command in node.sent} == {"COMITY.CHANGES", "COMITY.AT"}


def test_contents_of_another_database_restore_the_selected_one():
    node = ScriptedNode()
    next(node.changes(":db1", "contents:0:at0", database=3))
    assert [command[:2] for command in node.sent[-3:]] == [("SELECT", 1), ("SCAN", 0), ("SELECT", 3)]


def test_outage_is_retried_with_backoff_and_one_warning(pauses, caplog):
    node = ScriptedNode()
    node.write(b"key", b"1")
    failures = [None] + [Failure(None, OSError("refused"))] * 10
    node.before_command = failures.pop
    assert len(next(node.changes(start="oldest")).changes) == 1
    assert pauses[0] <= 0.05
    assert 1 <= pauses[-1] <= 2
    assert caplog.messages == ["cannot read the changes of default, and will keep trying: refused"]


def test_final_errors_are_raised_and_leave_the_position_unchanged():
    node = ScriptedNode()
    node.write(b"key", b"1")
    advice = "BADCURSOR the cursor is too old; start again with the cursor $ and then read the keys"
    failures = [None, Failure("NOPERM", PermissionError()), Failure("BADCURSOR", Exception(advice))]
    node.before_command = failures.pop
    pages = node.changes(cursor=b"at0")
    with pytest.raises(BadCursorError, match=r'^the cursor is too old; start again .* start="contents"$'):
        next(pages)
    with pytest.raises(PermissionError):
        next(pages)
    assert next(pages).changes[0].key == b"key"


def test_cancelled_wait_loses_no_change():
    node = ScriptedNode()
    node.write(b"key", b"1")
    delays_s = [0, 60]

    async def execute(commands):
        return await asyncio.sleep(delays_s.pop(), node.execute(commands))

    async def main():
        pages = AsyncChanges(reader(start="oldest"), execute)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(pages), 0.001)
        return await anext(pages)

    assert asyncio.run(main()).changes[0].key == b"key"


def test_flush_covers_exactly_its_shard():
    slot = slot_of(b"key")
    bounds = [(slot, slot), (0, slot - 1), (slot + 1, 16383)]
    assert [Change("flush", None, slots=each).covers(b"key") for each in bounds] == [True, False, False]
    ranges = [(b"key", None), (b"", b"key"), (b"key0", None)]
    assert [Change("flush", None, range=each).covers(b"key") for each in ranges] == [True, False, False]


@pytest.mark.parametrize(
    "options", [{"start": "later"}, {"count": 0}, {"block_s": 0}, {"keyspace": "\udcff"}]
)
def test_invalid_argument_is_rejected_at_once(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        reader(**options)
