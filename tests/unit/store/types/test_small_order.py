"""Small collections are listed in Redis's order from format 10, and in hash order before."""

import random

import pytest
from tests.support.replies import parse_reply
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.store.commands.migration import copy_commands
from comity.store.old_formats import WITH_INSERTION_ORDER
from comity.store.types.elements import HASH_BYTES, SMALL_COLLECTION_ELEMENTS, member_key
from comity.store.types.small_order import SPARE_HASHES, by_insertion
from comity.store.values.records import decode_cell, encode_cell

HASH = "HSET h id 1 name 2 email 3 age 4"
SETS = "SADD s c a d b; SADD t e a b; SADD i 5 -3 10 4; SADD j 7 10 5"

CASES = [
    (f"{HASH}; HKEYS h", "id name email age"),
    (f"{HASH}; HSET h name 5 zip 6 id 7 zip 8 city 9; HVALS h", "7 5 3 4 8 9"),
    (f"{HASH}; HDEL h id; HGETALL h", "name 2 email 3 age 4"),
    (f"{HASH}; HDEL h id name; HSET h email 0 id 0; HKEYS h", "email age id"),
    (f"{HASH}; HINCRBY h d 1; HSETNX h c 1; HINCRBYFLOAT h b 1; HSETEX h FIELDS 1 a 1; HKEYS h",
     "id name email age d c b a"),
    (f"{HASH}; HEXPIRE h 100 FIELDS 1 name; HSET h b 1 id 1 a 1; HKEYS h", "id name email age b a"),
    (f"{HASH}; HSCAN h 0 COUNT 1 MATCH *e* NOVALUES", "name email age"),
    (f"{HASH}; HRANDFIELD h 4", "id name email age"),
    (f"{HASH}; COPY h g; RENAME g f; HSET f a 1; HKEYS f", "id name email age a"),
    (f"{SETS}; SMEMBERS s", "c a d b"),
    (f"{SETS}; SMEMBERS i", "-3 4 5 10"),
    (f"{SETS}; SSCAN i 0 COUNT 1", "-3 4 5 10"),
    (f"{SETS}; SRANDMEMBER s 9", "c a d b"),
    (f"{SETS}; SPOP i 9", "-3 4 5 10"),
    (f"{SETS}; SADD i 1 x 0; SMEMBERS i", "-3 1 4 5 10 x 0"),
    (f"{SETS}; SADD i x 0; SREM i x; SMEMBERS i", "-3 4 5 10 0"),
    ("SADD i 2 9223372036854775807 1 9223372036854775808 0; SMEMBERS i",
     "1 2 9223372036854775807 9223372036854775808 0"),
    ("SADD i 3 2 01 1; SMEMBERS i", "2 3 01 1"),
    (f"{SETS}; SMOVE s t d; SMEMBERS t", "e a b d"),
    (f"{SETS}; SUNION i j", "-3 4 5 7 10"),
    (f"{SETS}; SADD t c d f; SINTER t s", "c a d b"),
    (f"{SETS}; SUNIONSTORE s t s; SMEMBERS s", "e a b c d"),
    (f"{SETS}; SUNIONSTORE u j i t; SMEMBERS u", "-3 4 5 7 10 e a b"),
    (f"{SETS}; SDIFFSTORE u s j; SMEMBERS u", "c a d b"),
    ("ZADD z 2 a 1 d 1 c 3 b; ZSCAN z 0 COUNT 1", "c 1 d 1 a 2 b 3"),
    ("ZADD z 2 a 1 d 1 c 3 b; ZRANDMEMBER z 4", "b a d c"),
]  # fmt: skip


def last_reply(replica, commands):
    found = parse_reply(replica.run(*map(words, commands.split("; ")))[-1])
    return found[1] if "SCAN" in commands else found


def in_hash_order(names):
    return sorted(names, key=member_key)


@pytest.mark.parametrize(("commands", "wanted"), CASES, ids=lambda each: each[-40:])
def test_order_is_that_of_redis_from_format_10(commands, wanted):
    assert last_reply(Replica(Log()), commands) == wanted.encode().split()
    assert last_reply(Replica(Log(format=WITH_INSERTION_ORDER - 1)), commands) != wanted.encode().split()


def test_older_entries_store_no_order_and_later_fields_follow_theirs():
    replica = Replica(Log(format=WITH_INSERTION_ORDER - 1))
    old = in_hash_order([b"id", b"name", b"email", b"age"])
    assert last_reply(replica, f"{HASH}; HKEYS h") == old
    assert not replica.machine.context.cell(b"h")[0].order
    replica.log.format = WITH_INSERTION_ORDER
    assert last_reply(replica, "HSET h b 1 a 1; HKEYS h") == [*old, b"b", b"a"]


@pytest.mark.parametrize(("add", "read"), [("HSET k {} v", "HKEYS"), ("SADD k {}", "SMEMBERS")])
def test_order_follows_a_dict_through_changes_and_copies(add, read):
    chooser, replica, model = random.Random(1), Replica(Log(), limits=SMALL), {}
    context = replica.machine.context
    for _ in range(300):
        name = f"f{chooser.randrange(30)}"
        if chooser.random() < 0.6 or len(model) < 2:
            model[name.encode()] = None
            replica.run(words(add.format(name)))
        else:
            model.pop(name.encode(), None)
            replica.run(words(f"{'HDEL' if read == 'HKEYS' else 'SREM'} k {name}"))
        assert last_reply(replica, f"{read} k") == [*model]
    cell = context.cell(b"k")
    assert len(cell[0].order) <= HASH_BYTES * (2 * 30 + SPARE_HASHES)
    assert decode_cell(encode_cell(cell), context.rows)[0].order == cell[0].order
    replica.run(*copy_commands(b"migrated", cell))
    replica.run([b"RESTORE", b"restored", b"0", last_reply(replica, "DUMP k")])
    assert last_reply(replica, f"{read} migrated") == last_reply(replica, f"{read} restored") == [*model]


def test_expired_field_is_hidden_and_returns_at_the_end():
    replica = Replica(Log())
    last_reply(replica, f"{HASH}; HPEXPIRE h 5 FIELDS 1 id")
    replica.log.now_ms += 10
    assert last_reply(replica, "HKEYS h") == [b"name", b"email", b"age"]
    assert last_reply(replica, "HSET h id 1; HKEYS h") == [b"name", b"email", b"age", b"id"]


def test_hash_loses_its_order_when_it_becomes_large():
    replica, names = Replica(Log()), [b"f%d" % number for number in range(SMALL_COLLECTION_ELEMENTS)]
    replica.run([b"HSET", b"h", *(word for name in names for word in (name, b"v" * 64))])
    assert last_reply(replica, "HKEYS h") == names
    assert last_reply(replica, "HSET h more v; HKEYS h") == in_hash_order([*names, b"more"])
    assert not replica.machine.context.cell(b"h")[0].order


def test_fields_with_equal_hashes_are_all_listed():
    same, other = b"1" * HASH_BYTES, b"0" * HASH_BYTES
    keys, values = [other + b"c", same + b"a", same + b"b"], [3, 1, 2]
    for order in (same + same + other, same + other + same + other):
        assert sorted(zip(*by_insertion(order, keys, values), strict=True)) == [
            *zip(keys, values, strict=True)
        ]
