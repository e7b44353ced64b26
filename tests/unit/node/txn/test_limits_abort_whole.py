"""A limit that is lower than Redis's aborts the whole transaction or script."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.old_entries import log_in_format

from comity.store.old_formats import WITH_ABORTING_LIMITS

pytestmark = pytest.mark.slow

MEBIBYTE = 1 << 20
FOOTER = b"\x0b\x00" + bytes(8)
COMPRESSED_200_MIB = b"\x00\xc3\x01\x80" + (200 * MEBIBYTE).to_bytes(4, "big") + b"\x00" + FOOTER
LIMITED = {
    "bit": ["SETBIT", "{k}new", 900_000_000, 1],
    "bit field": ["BITFIELD", "{k}new", "GET", "u1", 0, "SET", "u8", 900_000_000, 1],
    "range": ["SETRANGE", "{k}new", 200 * MEBIBYTE, "x"],
    "append": ["APPEND", "{k}full", "x"],
    "compressed payload": ["RESTORE", "{k}new", 0, COMPRESSED_200_MIB],
    "long number": ["ZADD", "{k}new", "1." + "0" * 5000, "member"],
    "nested path": ["JSON.GET", "{k}document", "$[?" + "(" * 40 + "@.a==1" + ")" * 40 + "]"],
    "long channel": ["PUBLISH", "c" * 5000, "message"],
}
SCRIPT = "redis.call('INCR', KEYS[1]) redis.pcall(unpack(ARGV)) return 1"


def prepared(shards=1):
    cluster = started(1)
    cluster.run(1000)
    client = Client(cluster)
    if shards > 1:
        assert client(f"KEYSPACE ALTER default SHARDS {shards}") == OK
        cluster.run(2000)
    assert client("CONFIG SET proto-max-bulk-len 1mb") == OK
    setup = ["SET count 0", f"SETRANGE {{k}}full {MEBIBYTE - 1} x", "JSON.SET {k}document $ []"]
    assert client.pipeline(*setup) == [OK, MEBIBYTE, OK]
    return client


@pytest.mark.parametrize("shards", [1, 4])
@pytest.mark.parametrize("form", ["transaction", "pipeline", "script"])
def test_request_past_a_limit_has_no_effect(form, shards):
    client, halved = prepared(shards=shards), []
    for name, command in LIMITED.items():
        if form == "script":
            reply = client(["EVAL", SCRIPT, 2, "count", "{k}new", *command])
        else:
            repeats = 3 if form == "pipeline" else 1
            reply = client.pipeline(*["MULTI", "INCR count", command, "EXEC"] * repeats)[-1]
        if client("GETSET count 0") != b"0" or not isinstance(reply, str):
            halved.append(name)
    assert halved == []


@pytest.mark.parametrize("command", [f"SETBIT k {1 << 32} 1", f"SETRANGE k {1 << 29} x"])
def test_error_that_redis_gives_too_fails_only_its_command(command):
    count, error = prepared().pipeline("MULTI", "INCR count", command, "EXEC")[-1]
    assert (count, str(error)[:3]) == (1, "ERR")


def test_bits_beyond_the_limit_read_as_zero():
    reads = ["GETBIT k 900000000", "BITFIELD_RO k GET u8 900000000", "BITFIELD k GET u8 900000000"]
    assert prepared().pipeline("MULTI", "INCR count", *reads, "EXEC")[-1] == [1, 0, [0], [0]]


@pytest.mark.parametrize("name", ["bit", "range", "append", "long number"])
def test_entry_of_an_older_format_keeps_its_other_writes(name, monkeypatch):
    client = prepared()
    log_in_format(monkeypatch, WITH_ABORTING_LIMITS - 1)
    count, error = client.pipeline("MULTI", "INCR count", LIMITED[name], "EXEC")[-1]
    assert (count, str(error)[:3]) == (1, "ERR")


@pytest.mark.ci_cases("4")
@pytest.mark.parametrize("shards", [1, 4])
def test_limit_in_a_plain_pipeline_fails_only_its_command(shards):
    first, error, second = prepared(shards=shards).pipeline("INCR count", LIMITED["bit"], "INCR count")
    assert (first, str(error)[:3], second) == (1, "ERR", 2)
