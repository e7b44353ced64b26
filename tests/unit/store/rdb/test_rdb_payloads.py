"""DUMP and RESTORE of hashes with field TTLs, zipmaps and the streams of Redis 8."""

import pytest
from tests.support.state_machines import Log, Replica, words

from comity.store.old_formats import WITH_REDIS_8_RDB_TYPES
from comity.store.rdb.crc64 import crc64
from comity.store.rdb.flavors import Flavor
from comity.store.rdb.listpack import encode_listpack
from comity.store.rdb.payloads import with_footer
from comity.store.rdb.writing import length, string
from comity.store.types.registry import type_of

OK, BAD_FORMAT = b"+OK\r\n", b"-ERR Bad data format\r\n"
LATER_MS = 4_000_000_000_000
TIME = LATER_MS.to_bytes(8, "little")
A, B = string(b"a") + string(b"1"), string(b"b") + string(b"2")
PACKED = string(encode_listpack([b"a", 1, LATER_MS, b"b", 2, 0]))
EXPIRING_HASHES = {
    "Valkey 9": with_footer(b"\x16\2" + A + TIME + B + b"\xff" * 8, 80),
    "Redis 7.4 candidate": with_footer(b"\x16\2" + length(LATER_MS) + A + b"\0" + B, 12),
    "Redis 7.4 candidate, packed": with_footer(b"\x17" + PACKED, 12),
    "Redis 7.4": with_footer(b"\x18" + TIME + b"\2\1" + A + b"\0" + B, 12),
    "Redis 7.4, packed": with_footer(b"\x19" + TIME + PACKED, 12),
}
ZIPMAP = with_footer(b"\x09" + string(b"\2\1a\1\0021..\1b\xfe\0\1\0\0\0" + b"x" * 256 + b"\xff"), 3)
# Redis 8.8 dumped this after it had delivered 1-1 and 2-1 to consumer c, and XNACK had released 1-1.
RELEASED = (
    b"\x1b\x01\x10\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01&&\0\0\0\x0f\0\x02\x01\0\x01\x01\x01\x81a\x02\0\x01\x02"
    b"\x01\0\x01\0\x01\x01\x01\x04\x01\x02\x01\x01\x01\0\x01\x01\x01\x04\x01\xff\x02\x02\x01\x01\x01\0\0\x02"
    b"\x01\x01g\x02\x01\x02\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0"
    b"\0\0\0\0\0\x01\xd8\xe6\x1e\xb1\xa2\x01\0\0\x01\x01\x01c\xd8\xe6\x1e\xb1\xa2\x01\0\0\xd8\xe6\x1e\xb1\xa2"
    b"\x01\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x01\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x01@d@d\0\0\0\x0e"
    b'\0\xaa\x9f\xf5#\xcf"&\xb5'
)


def restore(replica, payload, key=b"k"):
    return replica.run([b"RESTORE", key, b"0", payload, b"REPLACE"])[0]


def dump(replica):
    return replica.run(words("DUMP k"))[0].partition(b"\r\n")[2][:-2]


@pytest.mark.parametrize("name", EXPIRING_HASHES)
def test_field_ttls_survive_restore_and_dump(name):
    replica = Replica(Log())
    assert restore(replica, EXPIRING_HASHES[name]) == OK
    assert restore(replica, dump(replica), b"copy") == OK
    assert replica.run(words("HPEXPIRETIME copy FIELDS 2 a b"), words("HMGET copy a b")) == [
        b"*2\r\n:%d\r\n:-1\r\n" % LATER_MS,
        b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n",
    ]
    assert replica.machine.next_expiry_ms() == LATER_MS


@pytest.mark.parametrize(
    ("flavor", "wanted"),
    [
        (Flavor.VALKEY, b"\x16\2" + A + TIME + B + b"\xff" * 8),
        (Flavor.REDIS, b"\x18" + TIME + b"\2\1" + A + b"\0" + B),
    ],
)
def test_hash_with_field_ttls_is_encoded_as_the_flavor_does(flavor, wanted):
    replica = Replica(Log())
    restore(replica, EXPIRING_HASHES["Redis 7.4, packed"])
    value = replica.machine.context.cell(b"k")[0]
    assert b"".join(type_of(value).to_rdb(value, 0, flavor)) == wanted


def test_restore_of_only_expired_fields_leaves_no_key():
    replica = Replica(Log())
    replica.run(words("SET k old"))
    assert restore(replica, with_footer(b"\x16\1" + A + (1).to_bytes(8, "little"), 80)) == OK
    assert replica.run(words("DBSIZE")) == [b":0\r\n"]


@pytest.mark.parametrize(
    "payload",
    [
        with_footer(b"\x16\2" + A + TIME + A + TIME, 80),
        with_footer(b"\x16\1" + A + b"\xfe" * 8, 80),
        with_footer(b"\x17" + PACKED, 80),
        with_footer(b"\x17" + string(encode_listpack([b"a", 1, b"soon"])), 12),
        with_footer(b"\x17" + string(encode_listpack([b"a", 1])), 12),
    ],
)
def test_malformed_hash_with_field_ttls_is_rejected(payload):
    assert restore(Replica(Log()), payload) == BAD_FORMAT


def test_zipmap_with_padding_and_a_long_value_is_restored():
    replica = Replica(Log())
    assert restore(replica, ZIPMAP) == OK
    assert replica.run(words("HGET k a"), words("HSTRLEN k b")) == [b"$1\r\n1\r\n", b":256\r\n"]


def test_entry_released_by_xnack_stays_pending_and_can_be_claimed():
    replica = Replica(Log())
    assert restore(replica, RELEASED) == OK
    assert replica.run(words("XPENDING k g"))[0].startswith(b"*4\r\n:2\r\n")
    assert replica.run(words("XCLAIM k g other 1 1-1 JUSTID")) == [b"*1\r\n$3\r\n1-1\r\n"]


@pytest.mark.parametrize(
    ("log_format", "found"), [(WITH_REDIS_8_RDB_TYPES - 1, False), (WITH_REDIS_8_RDB_TYPES, True)]
)
@pytest.mark.parametrize("text", ["XPENDING k g 2 + 9", "XCLAIM k g d 0 2-1", "XAUTOCLAIM k g d 0 2"])
def test_entry_delivered_in_the_future_is_found_since_format_9(log_format, found, text):
    replica = Replica(Log())
    replica.log.now_ms = 1_700_000_000_000
    restore(replica, RELEASED)
    replica.log.format = log_format
    assert (b"2-1" in replica.run(words(text))[0]) == found


def test_entries_of_format_8_neither_restore_new_types_nor_dump_field_ttls():
    replica = Replica(Log())
    replica.log.format = WITH_REDIS_8_RDB_TYPES - 1
    for payload in (*EXPIRING_HASHES.values(), ZIPMAP, RELEASED):
        assert restore(replica, payload) == BAD_FORMAT
    replica.run(words("HSET k a 1"), words("HEXPIRE k 100 FIELDS 1 a"))
    assert dump(replica) == with_footer(b"\4\1" + A, 9)


@pytest.mark.parametrize("cut", [0, 3, 9000, 19_997, 20_000])
def test_checksum_continues_from_that_of_earlier_bytes(cut):
    data = bytes(range(250)) * 80
    assert crc64(data[cut:], crc64(data[:cut])) == crc64(data)
