"""The change feed's iterators and `comity changes`, against a real node."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from tests.integration.client.nodes import node_with_keyspaces
from tests.support.cli_output import run_cli

import comity
from comity.changes import Change

BINARY = bytes(range(256))
EXPIRES_MS = 4_000_000_000_000


@pytest.fixture(scope="module")
def node():
    """These tests list whole keyspaces and turn their feeds on, so they need a node of their own."""
    yield from node_with_keyspaces()


@pytest.fixture(scope="module", autouse=True)
def feeds(node):
    with node.client() as client:
        for prefix in ("", "many:", "weak:", ":db1:"):
            client.config_set(f"{prefix}comity-changes", "yes")


@pytest.fixture
def client(node):
    with comity.Client(host="127.0.0.1", port=node.endpoint.redis_port) as client:
        yield client


def until_idle(pages):
    changes = []
    while not (page := next(pages)).is_idle:
        changes += page.changes
    return changes


@pytest.mark.parametrize(
    ("keyspace", "options"),
    [
        ("many", {"protocol": 2}),
        ("weak", {"protocol": 3, "decode_responses": True}),
        ("default", {"single_connection_client": True}),
        (1, {"level": "eventual"}),
    ],
)
def test_contents_equal_the_events_and_the_feed_continues(node, keyspace, options):
    address, prefix = {"host": "127.0.0.1", "port": node.endpoint.redis_port}, f"{keyspace}:*".encode()
    with (
        comity.Client(**address, **options) as client,
        redis.Redis(**address, db=int(keyspace == 1)) as writer,
    ):
        prefix = b"plain*" if keyspace == "default" else prefix
        live = client.changes(keyspace, prefix=prefix, block_s=0.05)
        next(live)
        writer.set(prefix + BINARY, BINARY, pxat=EXPIRES_MS)
        writer.set(prefix + b"empty", b"")
        writer.set(prefix + b"fits", bytes(65536))
        writer.set(prefix + b"long", bytes(65537))
        writer.hset(prefix + b"hash", "field", 1)
        writer.set(prefix[:-1] + b"other", 1)
        pages = client.changes(keyspace, start="contents", prefix=prefix, count=2, block_s=0.05)
        events, (flush, *listed) = until_idle(live), until_idle(pages)
        assert flush == Change("flush", None)
        assert len(events) == len(listed) == 5
        assert {each._replace(op="exists", time_ms=0, id="") for each in events} == set(listed)
        assert Change("exists", prefix + BINARY, "string", EXPIRES_MS, BINARY) in listed
        writer.delete(prefix + b"hash")
        assert [change[:3] for change in until_idle(pages)] == [("del", prefix + b"hash", "none")]
        assert client.exists(prefix + b"empty") == (keyspace != 1)


def test_contents_of_default_leave_out_named_keyspaces(client):
    client.mset({"many:listed": 1, "listed": 1})
    keys = {change.key for change in until_idle(client.changes(start="contents", block_s=0.05))}
    assert keys & {b"many:listed", b"listed"} == {b"listed"}


def test_flushes_of_several_shards_cover_each_key_once(node, client):
    client.execute_command("KEYSPACE", "CREATE", ":db2", "SHARDS", 3)
    client.config_set(":db2:comity-changes", "yes")
    with comity.Client(host="127.0.0.1", port=node.endpoint.redis_port, db=2) as other:
        pages = other.changes(block_s=0.2)
        next(pages)
        other.flushdb()
        flushes = until_idle(pages)
    assert len(flushes) == 3
    assert {sum(flush.covers(b"%d" % key) for flush in flushes) for key in range(100)} == {1}


def test_asyncio_client_lists_and_then_waits(node):
    async def main():
        async with comity.AsyncClient(host="127.0.0.1", port=node.endpoint.redis_port) as client:
            await client.set("async:1", BINARY)
            seen = []
            async for page in client.changes(prefix="async:", start="contents", block_s=0.05):
                seen += [(change.op, change.value) for change in page.changes]
                if len(seen) == 3:
                    return seen
                if page.is_idle:
                    await client.delete("async:1")
            return None

    assert asyncio.run(asyncio.wait_for(main(), 30)) == [("flush", None), ("exists", BINARY), ("del", None)]


def test_errors_are_raised_instead_of_retried(client):
    with pytest.raises(comity.BadCursorError, match="start again without a cursor"):
        next(client.changes(cursor="nonsense"))
    with pytest.raises(redis.ResponseError):
        next(client.changes("carts"))


def test_command_continues_from_its_cursor_file(node, client, capsys, tmp_path):
    url = f"redis://127.0.0.1:{node.endpoint.redis_port}"
    words = "changes", "--url", url, "--prefix", "cli:", "--cursor-file", str(tmp_path / "at"), "--no-follow"
    client.set("cli:1", "one")
    for expected in ([("flush", None), ("exists", "one")], [("append", "one!")]):
        code, out, _ = run_cli(capsys, *words, "--start", "contents")
        assert code == 0
        assert [(line["op"], line.get("value")) for line in map(json.loads, out.splitlines())] == expected
        client.append("cli:1", "!")


def test_embedded_store_serves_other_commands_during_a_wait(tmp_path):
    with ThreadPoolExecutor(1) as pool, comity.open(tmp_path / "data") as store:
        store.set("old", 1)
        store.execute("CONFIG", "SET", "comity-changes", "yes")
        assert [each.key for each in until_idle(store.changes(start="contents", block_s=0.05))] == [
            None,
            b"old",
        ]
        cursor = next(store.changes()).cursor
        pages = store.changes(cursor=cursor, block_s=60)
        waiting = pool.submit(next, pages)
        store.set("new", 2)
        page = waiting.result(30)
        assert [change.key for change in page.changes] == [b"new"]

        async def first_page():
            return await anext(store.achanges(cursor=cursor))

        assert asyncio.run(first_page()).changes == page.changes
        waiting = pool.submit(next, pages)
        store.close()
        assert waiting.exception(30).prefix == "CLOSED"
