"""`Client.changes` and `examples/sqlite_mirror.py`, against the nodes of the in-memory cluster."""

import itertools
import json
import runpy
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
import redis
from tests.support.feed_consumer import cluster_with_feed, finish_migrations, run_until
from tests.support.memory_client import OK, Client
from tests.support.memory_redis import connect

import comity
from comity.changes import Change, iterators
from comity.node.feed.readers import FeedReaders

EXAMPLE = Path(__file__).parents[3] / "examples" / "sqlite_mirror.py"
BINARY = bytes(range(256))
EXPIRES_MS = 4_000_000_000_000


def until_idle(pages):
    return [
        change
        for page in itertools.takewhile(lambda page: not page.is_idle, pages)
        for change in page.changes
    ]


@pytest.fixture(scope="module")
def cluster():
    cluster, client = cluster_with_feed("SHARDS 2", nodes=1)
    assert client("KEYSPACE CREATE weak CONSISTENCY eventual") == OK
    assert client("KEYSPACE CREATE carts REPLICATION gossip") == OK
    assert client("KEYSPACE CREATE :db1 SHARDS 3") == OK
    for prefix in ("", "weak:", ":db1:"):
        assert client(f"CONFIG SET {prefix}comity-changes yes") == OK
    return cluster


@pytest.mark.parametrize(
    ("keyspace", "prefix", "options"),
    [
        ("o", b"o:*", {"protocol": 2}),
        ("weak", b"weak:[", {"protocol": 3, "decode_responses": True}),
        (None, b"\\", {}),
        (1, b"o:", {}),
        (":db1", b"?", {"db": 1}),
    ],
)
def test_contents_equal_the_events_and_the_feed_continues(cluster, keyspace, prefix, options):
    client, writer = connect(cluster, **options), Client(cluster, database=int(keyspace in (1, ":db1")))
    client.json()  # This gives the client parsers for the replies of JSON commands.
    live = client.changes(keyspace, prefix=prefix, block_s=0.02)
    next(live)
    writer.pipeline(
        ["SET", prefix + BINARY, BINARY, "PXAT", EXPIRES_MS],
        ["SET", prefix + b"empty", b""],
        ["SET", prefix + b"fits", bytes(65536)],
        ["SET", prefix + b"long", bytes(65537)],
        ["HSET", prefix + b"hash", "field", 1],
        ["JSON.SET", prefix + b"json", "$", '{"a":[1]}'],
        ["JSON.SET", prefix + b"long json", "$", b'"%b"' % (b"x" * 65535)],
        ["SET", prefix[:-1] + b"other", 1],
    )
    pages = client.changes(keyspace, start="contents", prefix=prefix, count=2, block_s=0.02)
    events, (flush, *listed) = until_idle(live), until_idle(pages)
    assert flush == Change("flush", None)
    assert len(events) == len(listed) == 7
    assert {each._replace(op="exists", time_ms=0, id="") for each in events} == set(listed)
    assert Change("exists", prefix + BINARY, "string", EXPIRES_MS, BINARY) in listed
    assert Change("exists", prefix + b"json", "ReJSON-RL", 0, b'{"a":[1]}') in listed
    writer(["DEL", prefix + b"hash"])
    assert [change[:3] for change in until_idle(pages)] == [("del", prefix + b"hash", "none")]


@pytest.mark.parametrize("size", [10, 65_534, 600_000])
def test_document_written_across_shards_has_one_event_with_its_whole_text(cluster, size):
    pages, text = connect(cluster).changes("o", prefix=b"o:j", block_s=0.02), b'"%b"' % (b"x" * size)
    next(pages)
    keys = [b"o:j%d" % number for number in range(4)]
    assert Client(cluster)(["JSON.MSET", *(word for key in keys for word in (key, "$", text))]) == OK
    expected = [(key, "ReJSON-RL", text if len(text) <= 65_536 else None) for key in keys]
    assert sorted((each.key, each.type, each.value) for each in until_idle(pages)) == expected


def test_contents_of_default_leave_out_named_keyspaces(cluster):
    Client(cluster).pipeline("SET o:listed 1", "SET carts:listed 1", "SET listed 1")
    keys = {change.key for change in until_idle(connect(cluster).changes(start="contents", block_s=0.02))}
    assert keys & {b"o:listed", b"carts:listed", b"listed"} == {b"listed"}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("default scope", [0, b"linearizable", b"", [b"carts:", b"o:", b"weak:"]]),
        ("0 SCOPE PREFIX w", [0, b"linearizable", b"w", [b"weak:"]]),
        ("weak SCOPE PREFIX w", [0, b"eventual", b"weak:", []]),
        ("o SCOPE PREFIX o:1", [0, b"linearizable", b"o:1", []]),
        (":db1 SCOPE", [1, b"linearizable", b"", []]),
    ],
)
def test_scope_says_which_keys_to_scan(cluster, arguments, expected):
    assert Client(cluster)(f"COMITY.CHANGES {arguments}") == expected


def test_prefix_inside_another_keyspace_is_rejected(cluster):
    with pytest.raises(redis.ResponseError, match="in the keyspace 'o'; read its feed"):
        next(connect(cluster).changes(prefix="o:config"))


@pytest.mark.parametrize(("keyspace", "prefix"), [("o", "o:mine"), ("default", "mine"), (1, "mine")])
def test_read_permission_for_the_prefix_suffices_for_the_contents(cluster, keyspace, prefix):
    admin = Client(cluster, database=int(keyspace == 1))
    assert admin(f"ACL SETUSER app reset on >secret %R~{prefix}* +@read +@connection") == OK
    assert admin(f"SET {prefix} 1") == OK
    client = connect(cluster, username="app", password="secret")
    listed = until_idle(client.changes(keyspace, start="contents", prefix=prefix, block_s=0.02))
    assert [change.key for change in listed] == [None, prefix.encode()]
    with pytest.raises(redis.exceptions.NoPermissionError):
        next(client.changes(keyspace, "SCOPE"))


def test_listing_does_not_continue_from_a_rejected_cursor(cluster):
    client = connect(cluster)
    cursor = next(client.changes("weak", start="contents")).cursor
    for each in (cursor, cursor.replace(":0:", f":{10**30}:")):
        with pytest.raises(comity.BadCursorError):
            next(client.changes("o", each))


def test_flushes_of_several_shards_cover_each_key_once(cluster):
    pages = connect(cluster, db=1).changes(block_s=0.02)
    next(pages)
    Client(cluster, database=1)("FLUSHDB")
    flushes = until_idle(pages)
    assert len(flushes) == 3
    assert {sum(flush.covers(b"%d" % key) for flush in flushes) for key in range(100)} == {1}


def test_errors_are_raised_instead_of_retried(cluster):
    with pytest.raises(comity.BadCursorError, match=r"^[^;]+; start again without a cursor"):
        next(connect(cluster).changes(cursor="nonsense"))
    with pytest.raises(redis.ResponseError):
        next(connect(cluster).changes("carts"))


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("options", ["SHARDS 3", "REPLICATION chain", "PARTITION range"])
def test_listing_misses_no_key_when_the_keyspace_migrates(options):
    cluster, writer = cluster_with_feed()
    keys = {b"o:%d" % number for number in range(300)}
    writer.pipeline(*(["SET", key, 1] for key in sorted(keys)))
    pages = connect(cluster).changes("o", start="contents", count=10, block_s=0.02)
    first = [next(pages) for _ in range(3)]
    assert first[-1].is_listing
    assert writer(f"KEYSPACE ALTER o {options}") == OK
    changes = [change for page in first for change in page.changes] + next(pages).changes
    finish_migrations(cluster)
    assert {change.key for change in changes + until_idle(pages)} == keys | {None}


@pytest.mark.slow
def test_sqlite_mirror_survives_a_failover_a_split_and_a_rejected_cursor(monkeypatch, capsys):
    example = runpy.run_path(str(EXAMPLE))
    cluster, writer = cluster_with_feed("SHARDS 2")
    monkeypatch.setattr(iterators, "time", SimpleNamespace(sleep=lambda s: cluster.run(int(1000 * s))))
    client, expected = connect(cluster), {}

    def until_caught_up(*args, **options):
        for page in comity.Client.changes(client, *args, **options, block_s=0.02):
            yield page
            if page.is_idle:
                raise InterruptedError

    def write_and_compare(value):
        writer = connect(cluster)
        writer.delete(gone := min(expected, default=b"o:none"))
        expected.pop(gone, None)
        added = {b"o:%d-%d" % (len(expected), number): value for number in range(6)}
        writer.mset(added)
        expected.update(added)
        with suppress(InterruptedError):
            example["mirror"](client, "o", database)
        assert dict(database.execute("SELECT key, value FROM keys")) == expected

    client.changes = until_caught_up
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(example["SCHEMA"])
        write_and_compare(BINARY)
        assert writer("KEYSPACE LEAD o 1") == OK
        write_and_compare(bytes(70_000))
        cluster.kill(1)
        cluster.run(3000)
        write_and_compare(b"after the failover")
        cluster.start(1)
        cluster.run(1000)
        writer = Client(cluster, 2)
        assert writer("KEYSPACE ALTER o SHARDS 3") == OK
        run_until(cluster, lambda: len(json.loads(writer("KEYSPACE INFO o"))["shards"]) == 3)
        write_and_compare(b"after the split")
        assert not capsys.readouterr().err
        assert writer.pipeline(*(f"CONFIG SET o:comity-changes {word}" for word in ("no", "yes"))) == [OK, OK]
        write_and_compare(b"after the gap")
        assert "copying all keys again" in capsys.readouterr().err


def test_search_for_a_prefix_that_runs_out_of_time_is_not_idle(monkeypatch):
    cluster, client = cluster_with_feed(nodes=1)
    pages = iter(connect(cluster).changes("o", prefix="o:wanted", block_s=0.01))
    next(pages)
    for key in ("o:1", "o:2", "o:3", "o:wanted"):
        assert client(f"SET {key} v") == OK
    monkeypatch.setattr("comity.store.feed.log.STEP_RECORDS", 1)
    advance = FeedReaders._advance

    def out_of_time(self, reader, *args):
        reader.give_up_ns = 0
        advance(self, reader, *args)

    monkeypatch.setattr(FeedReaders, "_advance", out_of_time)
    assert [change.key for change in until_idle(pages)] == [b"o:wanted"]
