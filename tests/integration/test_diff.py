"""`comity diff` between Redis, Valkey and comity."""

import io
import json
import shutil
import tracemalloc
from contextlib import closing, redirect_stdout
from types import SimpleNamespace

import pytest
from tests.support.import_sources import (
    FAR_MS,
    LIBRARY,
    fill,
    fill_large,
    raw_client,
    source_cluster,
    source_server,
)
from tests.support.reference_server import server_program

import comity
from comity.cli.main import main
from comity.ops.diff import comparison
from comity.ops.diff.side import digests

REDIS = server_program()
VALKEY = shutil.which("valkey-server")
needs_redis = pytest.mark.skipif(REDIS is None, reason="redis-server 7 is not installed")
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(comparison, "RECHECK_PAUSE_S", 0)


def server_at(url, **options):
    return SimpleNamespace(
        url=url, client=lambda db=0: raw_client(db=db, **options), run=raw_client(**options).execute_command
    )


def at_port(port):
    return server_at(f"redis://127.0.0.1:{port}", port=port)


@pytest.fixture
def store(tmp_path):
    with comity.open(str(tmp_path / "store")) as opened:
        path = opened.redis().connection_pool.connection_kwargs["path"]
        yield server_at(f"unix://{path}", unix_socket_path=path)


@pytest.fixture
def server():
    if REDIS is None:
        pytest.skip("redis-server 7 is not installed")
    with source_server(REDIS, "hll-sparse-max-bytes 0") as port:
        yield at_port(port)


def diff(a, b, *options):
    """Return the exit code, and the kind of each finding by name."""
    with redirect_stdout(output := io.StringIO()), pytest.raises(SystemExit) as ended:
        main(["diff", getattr(a, "url", a), getattr(b, "url", b), "--json", *options])
    code, findings = ended.value.code, json.loads(output.getvalue() or "{}").get("findings", [])
    assert len({each["key"] for each in findings}) == len(findings)
    return code, {each["key"]: each["kind"] for each in findings}


def test_equal_data_is_equal_in_any_encoding_and_each_change_is_found(server, store):
    for side in (server, store):
        fill(side.client())
        fill_large(side.client(), field_ttls=False)
        fill(side.client(3))
        side.run("PFADD", "visitors", *range(50))
        side.run("FUNCTION", "LOAD", LIBRARY)
    server.run("PFCOUNT", "visitors")
    store.run("PEXPIREAT", "zset3", FAR_MS + 2000)
    assert diff(server, store) == diff(store, server) == (0, {})

    changes = {
        "only_in_a": [("DEL", "empty")],
        "only_in_b": [("SET", "new", 1)],
        "type": [("SET", "set3", 1)],
        "ttl": [("PEXPIREAT", "zset3", FAR_MS + 2001), ("PERSIST", "zset600"), ("EXPIRE", "hash3", 999)],
        "value": [
            ("LMOVE", "list600", "list600", "LEFT", "RIGHT"),
            ("SREM", "set600", 599),
            ("HSET", "hash600", "f1", 2, "f2", 1),
            ("ZINCRBY", "large zset", 1e-9, b"%0500d" % 7),
            ("SETRANGE", "large string", 149_999, "x"),
            ("XACK", "stream", "group", "2-1"),
            ("XDEL", "large stream", 1),
            ("PFADD", "visitors", "new"),
        ],
    }
    for command in sum(changes.values(), []):  # noqa: RUF017
        store.run(*command)
    store.run("FUNCTION", "LOAD", "REPLACE", LIBRARY.replace("1", "2"))
    store.client(5).set("elsewhere", 1)
    expected = {command[1]: kind for kind, commands in changes.items() for command in commands}
    assert diff(server, store) == (1, expected | {"#!lua name=l": "library", "elsewhere": "only_in_b"})
    assert diff(server, store, "--database", "3") == (0, {})
    assert diff(server, store, "--match", "zset*", "--tolerance-ms", "3000") == (1, {"zset600": "ttl"})
    assert diff(f"{server.url}/3", store, "--database", "5", "--match", "e*") == (
        1,
        {"empty": "only_in_a", "elsewhere": "only_in_b"},
    )


def test_each_change_of_a_consumer_group_is_found(server, store):
    changes = [
        ("XGROUP", "SETID", "{}", "g", 3),
        ("XGROUP", "CREATE", "{}", "h", 0),
        ("XCLAIM", "{}", "g", "c", 0, 1, "RETRYCOUNT", 5),
        ("XCLAIM", "{}", "g", "idle", 0, 1, "JUSTID"),
        ("XSETID", "{}", 9),
    ]
    for number, change in enumerate(changes):
        for run in (server.run, store.run):
            run("XADD", number, 1, "f", "v")
            run("XGROUP", "CREATE", number, "g", 0)
            run("XGROUP", "CREATECONSUMER", number, "g", "idle")
            run("XREADGROUP", "GROUP", "g", "c", "STREAMS", number, ">")
        store.run(*(number if word == "{}" else word for word in change))
    assert diff(server, store) == (1, {str(number): "value" for number in range(len(changes))})


@pytest.mark.skipif(VALKEY is None, reason="valkey-server is not installed")
def test_field_ttls_are_compared_with_the_tolerance(store):
    with source_server(VALKEY) as port:
        for side in (valkey := at_port(port), store):
            fill(side.client(), field_ttls=True)
        store.run("HPEXPIREAT", "hash600", FAR_MS, "FIELDS", 1, "f2")
        assert diff(valkey, store) == (0, {})
        store.run("HPERSIST", "hash3", "FIELDS", 1, "f0")
        expected = {"hash3": "field_ttl", "hash600": "field_ttl"}
        assert diff(valkey, store, "--tolerance-ms", "500") == (1, expected)


def test_a_bloom_filter_has_one_digest_however_its_chunks_are_cut():
    def digest(*chunks):
        return digests((b"BF.LOADCHUNK", b"k", b"%d" % cursor, data) for cursor, data in chunks)

    assert digest((7, b"ab\0\0cd")) == digest((3, b"ab"), (7, b"cd")) != digest((3, b"cd"), (7, b"ab"))


def test_json_documents_are_compared_by_value_and_not_by_the_order_of_members(store, tmp_path):
    with comity.open(str(tmp_path / "other")) as opened:
        for key, text in {"same": '{"a":1,"b":[1.0]}', "order": "[1,2]", "true": "true"}.items():
            opened.execute("JSON.SET", key, "$", text)
        store.run("JSON.MSET", "same", "$", '{"b":[1.0],"a":1}', "order", "$", "[2,1]", "true", "$", "1")
        path = opened.redis().connection_pool.connection_kwargs["path"]
        assert diff(f"unix://{path}", store) == (1, {"order": "value", "true": "value"})


def test_a_difference_that_passes_is_not_reported_and_one_that_keeps_changing_is_unknown(
    server, store, monkeypatch
):
    def sleep(seconds):
        store.run("SET", "late", 1)
        server.run("INCR", "busy")

    server.run("MSET", "late", 1, "busy", 1)
    monkeypatch.setattr(comparison, "time", SimpleNamespace(**vars(comparison.time) | {"sleep": sleep}))
    assert diff(server, store) == (2, {"busy": "unknown"})


@pytest.mark.parametrize("rule", ["-get", "-scan", "-function", "-info -select", "resetkeys ~other"])
def test_a_denied_read_is_never_equal(server, store, rule):
    for side in (server, store):
        side.run("SET", "k", 1)
    server.run("ACL", "SETUSER", "reader", "on", ">pw", "+@all", "~*", *rule.split())
    server.run("FUNCTION", "LOAD", LIBRARY)
    store.run("FUNCTION", "LOAD", LIBRARY)
    limited = server.url.replace("//", "//reader:pw@")
    assert diff(limited, store)[0] == diff(store, limited)[0] == 2


def test_large_values_are_read_in_bounded_memory_and_nothing_is_evicted_or_written(server):
    with source_server(REDIS) as port:
        for side in (other := at_port(port), server):
            side.run("SETRANGE", "string", 30 << 20, "x")
            for number in range(150):
                side.run("SET", number, bytes(200_000))
                side.run("RPUSH", "list", bytes(200_000))
        with closing(server.client()) as client:
            used = int(client.execute_command("INFO", "memory").split(b"used_memory:")[1].split()[0])
        server.run("CONFIG", "SET", "maxmemory", used + (4 << 20), "maxmemory-policy", "allkeys-lru")
        server.run("ACL", "SETUSER", "default", "-@write", "-config")
        diff(server, other, "--match", "none")  # Import the modules.
        tracemalloc.start()
        try:
            assert diff(server, other) == (0, {})
            assert tracemalloc.get_traced_memory()[1] < 10 << 20
        finally:
            tracemalloc.stop()
        other.run("SETRANGE", "string", 20 << 20, "x")
        assert diff(server, other) == (1, {"string": "value"})


@needs_redis
def test_every_master_of_a_cluster_is_compared(store):
    with source_cluster(REDIS) as ports:
        store.run("MSET", "a", 1, "b", 1, "d", 1)
        for port, key in zip(ports, "bca", strict=True):
            raw_client(port=port).set(key, 1)
        assert diff(f"127.0.0.1:{ports[0]},127.0.0.1:{ports[1]}", store) == (
            1,
            {"c": "only_in_a", "d": "only_in_b"},
        )
