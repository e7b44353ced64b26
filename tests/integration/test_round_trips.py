"""Data goes from Valkey or Redis into a real node and back, and ordinary commands find no difference.

The trips from Redis 8 run if the environment variable REDIS_8_SERVER names its program.
"""

import os
import random
import shutil
import subprocess

import pytest
from tests.support.cli_output import run_cli
from tests.support.import_sources import (
    FAR_MS,
    LIBRARY,
    contents,
    fill,
    fill_large,
    raw_client,
    source_server,
)
from tests.support.real_nodes import running_cluster
from tests.support.tiers import soak_except
from tests.support.waiting import until

DATABASES = (0, 1, 15)
SERVERS = {"valkey": shutil.which("valkey-server"), "redis": os.environ.get("REDIS_8_SERVER")}
READ_ONLY_LIBRARY = """#!lua name=readers
redis.register_function{
    function_name='length', callback=function(keys) return redis.call('LLEN', keys[1]) end,
    flags={'no-writes'}, description='the length of a list'}"""
EDGE_CASES = f"""
    SET integer -9223372036854775808; SET padded 007; INCRBYFLOAT float 1.5e3; SETRANGE sparse 5000 x;
    SETBIT bitmap 999 1; PFADD counted a b c; GEOADD places 13.361389 38.115556 a -15.087269 -37.502669 b;
    RPUSH widths 0 -1 127 128 -4096 4096 32768 -8388609 2147483648 9223372036854775807 9223372036854775808 +1;
    SADD wide -9223372036854775808 70000 1; SADD mixed 1 a -0; ZADD scores -inf a 5e-324 b 1.7e308 c 0.1 d;
    PEXPIREAT widths {FAR_MS + 1}; PEXPIREAT mixed {FAR_MS + 2}; SET relative v EX 90000;
    HSET expiring a 1 b 2; HEXPIRE expiring 90000 FIELDS 2 a b; PEXPIREAT expiring {FAR_MS};
    HSETEX renewed PXAT {FAR_MS} FIELDS 3 a 1 b 2 c 3; HPERSIST renewed FIELDS 1 a; HINCRBY renewed b 1;
    XADD jobs 1-1 a 1 a 2; XADD jobs 2-1 b 1; XADD jobs 3-1 a 3; XADD jobs 4-1 a 4;
    XADD jobs 18446744073709551615-5 a 5; XGROUP CREATE jobs early 0; XGROUP CREATE jobs late $;
    XGROUP CREATE jobs unacknowledged 0; XREADGROUP GROUP unacknowledged c COUNT 2 NOACK STREAMS jobs >;
    XREADGROUP GROUP early first COUNT 4 STREAMS jobs >; XACK jobs early 2-1;
    XCLAIM jobs early second 0 3-1 TIME 1600000000000 RETRYCOUNT 7; XTRIM jobs MAXLEN 4;
    XADD emptied 7-7 a 1; XDEL emptied 7-7
"""


def fill_databases(port, after_first):
    """Fill three databases, each with other keys, and load two function libraries."""
    first, second, third = (raw_client(port=port, db=number) for number in DATABASES)
    fill(first, field_ttls=True)
    fill_large(second, field_ttls=True)
    first.execute_command("FUNCTION", "LOAD", LIBRARY)
    after_first(first)
    for command in EDGE_CASES.split(";"):
        third.execute_command(*command.split())
    third.set("", "the empty key")
    third.execute_command("PFADD", "dense", *range(3000))
    with third.pipeline(transaction=False) as pipe:  # This stream and its pending entries span pages.
        for number in range(1, 511):
            pipe.xadd("backlog", {"text": random.Random(number).randbytes(300)}, id=number)
        pipe.xgroup_create("backlog", "g", 0).xreadgroup("g", "c", {"backlog": ">"})
        pipe.xclaim("backlog", "g", "d", 0, [500, 505], time=1_600_000_000_000).execute()
    first.execute_command("FUNCTION", "LOAD", READ_ONLY_LIBRARY)
    for number, client in zip(DATABASES, (first, second, third), strict=True):
        client.set("database", number)


def rewrite_aof(client):
    client.execute_command("BGREWRITEAOF")
    until("the rewrite ends", lambda: b"aof_rewrite_in_progress:0" in client.info("persistence"))


def fields(flat):
    return dict(zip(flat[::2], flat[1::2], strict=True))


def observe(port):
    """Return everything that a migration must keep, as read by ordinary commands."""
    found = {}
    with raw_client(port=port, db=DATABASES[-1]) as client:
        # With a single key, Redis would cache the count in the value, and so change it.
        found["derived"] = client.pfcount("counted", "absent"), client.geohash("places", "a", "b")
    for number in range(16):
        with raw_client(port=port, db=number) as client:
            run = client.execute_command
            for key, (kind, expiry, value) in contents(client, field_ttls=True).items():
                found[number, key] = kind, expiry, value
                if kind == b"stream":
                    stream = fields(run("XINFO", "STREAM", key, "FULL", "COUNT", 0))
                    for group in map(fields, stream[b"groups"]):
                        pending = [row[:4] for row in group[b"pending"]]  # These have the delivery times.
                        found[number, key, group[b"name"]] = group[b"entries-read"], group[b"lag"], pending
    with raw_client(port=port) as client:
        for library in map(fields, client.execute_command("FUNCTION", "LIST", "WITHCODE")):
            found[library[b"library_name"]] = library[b"library_code"], library[b"functions"]
        found["calls"] = client.fcall("one", 0), client.fcall_ro("length", 1, "list600")
    return found


def differences(found, expected):
    names = found.keys() | expected.keys()
    return {
        name: (found.get(name), expected.get(name)) for name in names if found.get(name) != expected.get(name)
    }


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with running_cluster(tmp_path_factory.mktemp("node")) as cluster:
        yield cluster.all[0]


@pytest.fixture
def node(shared_node):
    assert shared_node.call("FLUSHALL") == shared_node.call("FUNCTION", "FLUSH") == b"OK"
    return shared_node


@pytest.mark.parametrize(
    "source", soak_except(["live", "rdb", "aof", "rewritten aof"], "live", "rewritten aof")
)
@pytest.mark.parametrize(
    "flavor", [pytest.param("valkey", marks=pytest.mark.slow), pytest.param("redis", marks=pytest.mark.soak)]
)
def test_import_and_export_change_no_data(flavor, source, node, tmp_path, capsys):
    program, url = SERVERS[flavor], f"--url=127.0.0.1:{node.port}"
    if not program or not shutil.which("redis-cli"):
        pytest.skip("this needs redis-cli, and valkey-server 9 or REDIS_8_SERVER")
    # With the default of `everysec`, a server postpones its writes to the file during a slow fsync.
    logging = ["appendonly yes", "appendfsync no"] * ("aof" in source)
    with source_server(program, f"dir {tmp_path}", *logging) as port:
        fill_databases(port, rewrite_aof if source == "rewritten aof" else lambda client: None)
        expected = observe(port)
        raw_client(port=port).save()
        paths = {"live": f"redis://127.0.0.1:{port}", "rdb": tmp_path / "dump.rdb"}
        code, _, err = run_cli(capsys, "import", str(paths.get(source, tmp_path / "appendonlydir")), url)
    assert {name[0] for name in expected if isinstance(name, tuple)} == set(DATABASES)
    assert not code, err
    assert differences(observe(node.port), expected) == {}

    code, _, err = run_cli(capsys, "export", str(tmp_path / "export.rdb"), f"--flavor={flavor}", url)
    assert not code, err
    files = ["export.rdb"]
    if (
        source == "live" or flavor == "redis"
    ):  # SYNC starts a process, which is too slow for every trip in CI.
        assert node.call("CONFIG", "SET", "comity-rdb-flavor", flavor) == b"OK"
        command = ["redis-cli", "-p", str(node.port), "--rdb", tmp_path / "sync.rdb"]
        subprocess.run(command, check=True, timeout=60)
        files.append("sync.rdb")
    for name in files:
        settings = f"dir {tmp_path}", f"dbfilename {name}", "sanitize-dump-payload yes"
        with source_server(program, *settings) as port:
            assert differences(observe(port), expected) == {}, name
