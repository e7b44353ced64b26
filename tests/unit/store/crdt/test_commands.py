"""Redis commands on CRDTs: replies, errors and conflict resolution."""

import random

import pytest

from comity.store.command_table import TABLE
from comity.store.crdt.commands import rejection
from comity.store.crdt.semantics import CrdtSemantics, payload_of

CRDT = CrdtSemantics()


class Replica:
    """One replica of the key `k`."""

    def __init__(self, node: int) -> None:
        self.node = node
        self.state: bytes | None = None
        self.counter = 0
        self.stamp = node
        self.now_ms = 1_000_000

    def do(self, *words: str, protocol: int = 2) -> bytes:
        self.counter += 1
        self.stamp += 10
        delta, reply = CRDT.mutate(
            payload_of(protocol, [[word.encode() for word in words]]),
            self.state,
            self.node,
            self.counter,
            self.stamp,
            self.now_ms,
        )
        if delta is not None:
            self.state = CRDT.join(self.state, delta)
        return reply

    def merge_from(self, other: Replica) -> None:
        if other.state is not None:
            self.state = CRDT.join(self.state, other.state)


def pair() -> tuple[Replica, Replica]:
    return Replica(1), Replica(2)


def exchange(one: Replica, other: Replica) -> None:
    one.merge_from(other)
    other.merge_from(one)


@pytest.mark.parametrize(
    ("before", "command", "reply"),
    [
        ("", "GET k", b"$-1\r\n"),
        ("SET k v", "GET k", b"$1\r\nv\r\n"),
        ("SET k v", "SET k w GET", b"$1\r\nv\r\n"),
        ("SET k v", "GETSET k w", b"$1\r\nv\r\n"),
        ("SET k v", "GETDEL k", b"$1\r\nv\r\n"),
        ("", "INCR k", b":1\r\n"),
        ("SET k 10", "DECRBY k 3", b":7\r\n"),
        ("SET k v", "INCR k", b"-ERR value is not an integer or out of range\r\n"),
        ("SET k 9223372036854775807", "INCR k", b"-ERR increment or decrement would overflow\r\n"),
        ("SET k v", "STRLEN k", b":1\r\n"),
        ("SET k hello", "GETRANGE k 1 -2", b"$3\r\nell\r\n"),
        ("SET k v", "TYPE k", b"+string\r\n"),
        ("INCR k", "TYPE k", b"+string\r\n"),
        ("SET k v", "DEL k", b":1\r\n"),
        ("", "DEL k", b":0\r\n"),
        ("SET k v", "EXISTS k k", b":2\r\n"),
        ("SET k v", "TTL k", b":-1\r\n"),
        ("", "TTL k", b":-2\r\n"),
        ("SET k v EX 100", "TTL k", b":100\r\n"),
        ("SETEX k 100 v", "PTTL k", b":100000\r\n"),
        ("SET k v EX 100", "PERSIST k", b":1\r\n"),
        ("SET k v", "EXPIRE k 10", b":1\r\n"),
        ("", "EXPIRE k 10", b":0\r\n"),
        ("SET k v", "EXPIRE k 10 XX", b":0\r\n"),
        ("SET k v EX 0", "GET k", b"$-1\r\n"),
        ("", "SET k v EX 0", b"-ERR invalid expire time in 'set' command\r\n"),
        ("", "SET k", b"-ERR wrong number of arguments for 'set' command\r\n"),
        ("", "SET k v WHAT", b"-ERR syntax error\r\n"),
        ("SET k v", "MGET k", b"*1\r\n$1\r\nv\r\n"),
        ("SET k 5 EX 100", "INCR k", b":6\r\n"),
        ("SADD k a b", "SADD k b c c", b":1\r\n"),
        ("SADD k a b", "SREM k b c", b":1\r\n"),
        ("SADD k a", "SMEMBERS k", b"*1\r\n$1\r\na\r\n"),
        ("SADD k a", "SISMEMBER k a", b":1\r\n"),
        ("SADD k a b", "SCARD k", b":2\r\n"),
        ("SADD k a", "TYPE k", b"+set\r\n"),
        ("SADD k a", "GET k", b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("SADD k a", "HGET k a", b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("SET k v", "SADD k a", b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("SADD k a", "HSET k f v", b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
        ("SADD k a", "SET k v", b"+OK\r\n"),
        ("SADD k a", "DEL k", b":1\r\n"),
        ("SADD k a", "EXPIRE k 100", b":1\r\n"),
        ("HSET k f v g w", "HSET k f x h y", b":1\r\n"),
        ("HSET k f v", "HMSET k f x", b"+OK\r\n"),
        ("HSET k f v", "HGETALL k", b"*2\r\n$1\r\nf\r\n$1\r\nv\r\n"),
        ("HSET k f 5", "HINCRBY k f 3", b":8\r\n"),
        ("HSET k f v", "HINCRBY k f 3", b"-ERR hash value is not an integer\r\n"),
        ("HSET k f v", "HDEL k f g", b":1\r\n"),
        ("HSET k f v", "HSET k f", b"-ERR wrong number of arguments for 'hset' command\r\n"),
        ("ZADD k 1 a 2 b", "ZADD k 3 a 4 c", b":1\r\n"),
        ("ZADD k 1 a 2 b", "ZADD k CH 3 a 4 c", b":2\r\n"),
        ("ZADD k 2 a 1 b", "ZRANGE k 0 -1 WITHSCORES", b"*4\r\n$1\r\nb\r\n$1\r\n1\r\n$1\r\na\r\n$1\r\n2\r\n"),
        ("ZADD k 2 a 1 b", "ZRANK k a", b":1\r\n"),
        ("ZADD k 2 a 1 b", "ZREMRANGEBYSCORE k 0 1", b":1\r\n"),
        ("ZADD k 2 a", "ZADD k x a", b"-ERR value is not a valid float\r\n"),
        ("GEOADD k 13 38 a 15 37 b", "GEODIST k a b km", b"$8\r\n208.6010\r\n"),
    ],
)
def test_replies_match_redis(before: str, command: str, reply: bytes) -> None:
    replica = Replica(1)
    if before:
        replica.do(*before.split())
    assert replica.do(*command.split()) == reply


def test_nil_reply_uses_the_clients_resp_version() -> None:
    assert Replica(1).do("GET", "k", protocol=3) == b"_\r\n"
    assert Replica(1).do("GET", "k", protocol=2) == b"$-1\r\n"


def test_commands_in_one_payload_see_each_other_and_form_one_delta() -> None:
    commands = [
        [b"SET", b"k", b"5"],
        [b"INCR", b"k"],
        [b"GET", b"k"],
        [b"DEL", b"k"],
        [b"INCRBY", b"k", b"3"],
    ]
    delta, reply = CRDT.mutate(payload_of(2, commands), None, 1, 1, 1, 0)
    assert reply == b"+OK\r\n:6\r\n$1\r\n6\r\n:1\r\n:3\r\n"
    assert delta is not None
    assert CRDT.value(delta) == b"3"


def test_read_path_rejects_writes() -> None:
    payload = payload_of(2, [[b"GET", b"k"], [b"SET", b"k", b"v"]])
    assert CRDT.read(payload, None, 0) == b"$-1\r\n-ERR 'SET' is not a read\r\n"


def test_later_timestamp_wins_among_concurrent_sets() -> None:
    one, other = pair()
    one.do("SET", "k", "first")
    other.do("SET", "k", "second")
    exchange(one, other)
    assert one.state == other.state
    assert one.do("GET", "k") == b"$6\r\nsecond\r\n"


def test_causally_later_set_wins_despite_lower_timestamp() -> None:
    one, other = pair()
    one.stamp = 1_000_000
    one.do("SET", "k", "old")
    other.merge_from(one)
    other.do("SET", "k", "new")
    exchange(one, other)
    assert one.do("GET", "k") == b"$3\r\nnew\r\n"


def test_a_concurrent_set_and_incr_both_count() -> None:
    one, other = pair()
    one.do("SET", "k", "10")
    other.merge_from(one)
    one.do("SET", "k", "100")
    other.do("INCR", "k")
    exchange(one, other)
    assert one.do("GET", "k") == other.do("GET", "k") == b"$3\r\n101\r\n"


def test_concurrent_sets_reset_observed_increments_only_once() -> None:
    one, other = pair()
    one.do("INCRBY", "k", "50")
    other.merge_from(one)
    one.do("SET", "k", "1")
    other.do("SET", "k", "1")
    exchange(one, other)
    assert one.do("GET", "k") == other.do("GET", "k") == b"$1\r\n1\r\n"


def test_increment_is_hidden_by_concurrent_set_of_non_integer() -> None:
    one, other = pair()
    one.do("SET", "k", "text")
    other.do("INCR", "k")
    exchange(one, other)
    assert one.do("GET", "k") == b"$4\r\ntext\r\n"
    assert one.do("INCR", "k").startswith(b"-ERR value is not an integer")
    one.do("SET", "k", "7")
    assert one.do("GET", "k") == b"$1\r\n7\r\n", "the SET has seen the increment, so it is reset"


def test_del_removes_only_observed_increments() -> None:
    one, other = pair()
    one.do("INCRBY", "k", "5")
    other.merge_from(one)
    one.do("DEL", "k")
    other.do("INCR", "k")
    exchange(one, other)
    assert one.do("GET", "k") == b"$1\r\n1\r\n", "the concurrent increment survives"
    one.do("DEL", "k")
    other.merge_from(one)
    assert other.do("EXISTS", "k") == b":0\r\n"


def test_expiry_time_is_replicated_and_checked_against_local_clock() -> None:
    one, other = pair()
    one.do("SET", "k", "v", "PX", "100")
    other.merge_from(one)
    other.now_ms += 100
    assert one.do("GET", "k") == b"$1\r\nv\r\n"
    assert other.do("GET", "k") == b"$-1\r\n"


def test_increment_of_expired_counter_starts_from_zero() -> None:
    one, other = pair()
    one.do("SET", "k", "41", "PX", "100")
    one.do("INCR", "k")
    other.merge_from(one)
    other.now_ms += 1000
    assert other.do("INCR", "k") == b":1\r\n"
    assert other.do("TTL", "k") == b":-1\r\n"
    exchange(one, other)
    assert one.do("GET", "k") == b"$1\r\n1\r\n"


def test_sadd_wins_over_concurrent_srem() -> None:
    one, other = pair()
    one.do("SADD", "k", "a", "b")
    other.merge_from(one)
    one.do("SREM", "k", "a", "b")
    other.do("SADD", "k", "a")
    exchange(one, other)
    assert one.state == other.state
    assert one.do("SMEMBERS", "k") == b"*1\r\n$1\r\na\r\n"


def test_concurrent_hash_writes_merge_by_field_and_increments_add_up() -> None:
    one, other = pair()
    one.do("HSET", "k", "count", "10")
    other.merge_from(one)
    one.do("HSET", "k", "left", "1")
    one.do("HINCRBY", "k", "count", "2")
    other.do("HSET", "k", "right", "2")
    other.do("HINCRBY", "k", "count", "3")
    exchange(one, other)
    assert one.do("HMGET", "k", "left", "right", "count") == b"*3\r\n$1\r\n1\r\n$1\r\n2\r\n$2\r\n15\r\n"


def test_del_keeps_concurrently_added_elements() -> None:
    one, other = pair()
    one.do("ZADD", "k", "1", "old")
    other.merge_from(one)
    one.do("DEL", "k")
    other.do("ZADD", "k", "2", "new")
    exchange(one, other)
    assert one.do("ZRANGE", "k", "0", "-1") == b"*1\r\n$3\r\nnew\r\n"


def test_concurrent_type_conflict_hides_loser_until_winner_is_deleted() -> None:
    one, other = pair()
    one.do("SET", "k", "text")
    other.do("SADD", "k", "a")
    seen = Replica(3)
    seen.merge_from(one)
    seen.do("DEL", "k")
    exchange(one, other)
    assert one.do("GET", "k") == other.do("GET", "k") == b"$4\r\ntext\r\n"
    one.merge_from(seen)
    assert one.do("TYPE", "k") == b"+set\r\n"
    one.do("DEL", "k")
    assert one.state is not None
    assert CRDT.collect(one.state) is None


def test_write_to_expired_collection_starts_empty() -> None:
    one, other = pair()
    one.do("SADD", "k", "old")
    one.do("PEXPIRE", "k", "100")
    other.merge_from(one)
    other.now_ms += 1000
    assert other.do("SCARD", "k") == b":0\r\n"
    assert other.do("SADD", "k", "new") == b":1\r\n"
    assert other.do("TTL", "k") == b":-1\r\n"
    exchange(one, other)
    assert one.do("SMEMBERS", "k") == b"*1\r\n$3\r\nnew\r\n"


@pytest.mark.parametrize("create", ["HSET k f v", "HINCRBY k f 1", "SADD k a", "ZADD k 1 a", "INCR k"])
def test_new_key_does_not_inherit_ttl_that_outlived_deletion(create: str) -> None:
    one, other = pair()
    one.do("HSET", "k", "old", "1")
    other.merge_from(one)
    one.do("DEL", "k")
    other.do("EXPIRE", "k", "20")
    exchange(one, other)
    one.do(*create.split())
    exchange(one, other)
    assert one.do("TTL", "k") == other.do("TTL", "k") == b":-1\r\n"


def test_first_increment_keeps_concurrent_ttl() -> None:
    one, other = pair()
    one.do("INCR", "k")
    one.do("EXPIRE", "k", "20")
    other.stamp = 1000
    other.do("INCR", "k")
    exchange(one, other)
    assert other.do("GET", "k") + other.do("TTL", "k") == b"$1\r\n2\r\n:20\r\n"


def test_removal_at_replica_that_missed_ttl_renewal_keeps_other_fields() -> None:
    one, other = pair()
    one.do("HSET", "k", "kept", "1", "removed", "2")
    one.do("EXPIRE", "k", "1")
    other.merge_from(one)
    one.do("EXPIRE", "k", "100")
    other.now_ms += 2000
    assert other.do("HDEL", "k", "missing", "removed") == b":0\r\n"
    exchange(one, other)
    assert other.do("HKEYS", "k") == b"*1\r\n$4\r\nkept\r\n"


@pytest.mark.parametrize("commands", [["SET k replacement"], ["PEXPIRE k 1", "INCR k"]])
def test_string_leaves_no_element_of_the_collection_that_it_replaces(commands: list[str]) -> None:
    replica = Replica(1)
    for command in ["SADD k member", *commands]:
        replica.do(*command.split())
        replica.now_ms += 10
    assert b"member" not in CRDT.collect(replica.state)


@pytest.mark.slow
def test_total_collection_size_is_bounded() -> None:
    replica = Replica(1)
    for start in range(60):
        reply = replica.do("SADD", "k", *[f"{start}-{number}-{'x' * 5000}" for number in range(50)])
        if reply.startswith(b"-ERR the value would exceed"):
            break
        assert reply == b":50\r\n"
    assert replica.state is not None
    assert len(replica.state) < 5 << 20
    assert replica.do("SREM", "k", f"0-0-{'x' * 5000}") == b":1\r\n", "removals are allowed at the size limit"


def test_expire_preserves_concurrent_increment() -> None:
    one, other = pair()
    one.do("INCRBY", "k", "5")
    other.merge_from(one)
    one.do("EXPIRE", "k", "100")
    other.do("INCR", "k")
    exchange(one, other)
    assert one.do("GET", "k") == b"$1\r\n6\r\n"
    assert other.do("TTL", "k") == b":100\r\n"


def test_deleted_key_leaves_no_state_after_garbage_collection() -> None:
    replica = Replica(1)
    replica.do("SET", "k", "v")
    replica.do("DEL", "k")
    assert replica.state is not None
    assert CRDT.value(replica.state) is None
    assert CRDT.collect(replica.state) is None


def test_unsupported_key_commands_are_rejected_with_a_reason() -> None:
    for name, entry in TABLE.items():
        if entry.first_key:
            reason = rejection(name)
            assert (
                reason is None
                or "readonly" not in entry.flags
                or "script" in entry.flags
                or entry.min_format > 1
            )
            assert reason is None or reason[0]


@pytest.mark.parametrize(
    "command",
    [
        "SETNX k v",
        "APPEND k v",
        "SET k v NX",
        "SET k v EX 5 XX",
        "INCRBYFLOAT k 1",
        "RPUSH k v",
        "XADD k * f v",
        "SPOP k",
        "ZADD k NX 1 a",
        "HSETNX k f v",
        "ZINCRBY k 1 a",
        "HEXPIRE k 1 FIELDS 1 f",
        "SUNION k j",
    ],
)
def test_conditional_and_non_commutative_commands_are_rejected(command: str) -> None:
    replica = Replica(1)
    reply = replica.do(*command.split())
    assert reply.startswith(b"-ERR ")
    assert b"gossip" in reply
    assert replica.state is None


def test_multi_key_command_is_rejected() -> None:
    assert Replica(1).do("MSET", "a", "1", "b", "2").startswith(b"-ERR a gossip keyspace executes")


@pytest.mark.slow
def test_plain_set_and_get_give_the_same_as_the_command_handlers() -> None:
    """Only the spellings `SET`, `set`, `GET` and `get` bypass the handlers."""
    others = ("INCR k", "DEL k", "PEXPIRE k 30", "SET k 5 PX 20", "HSET k f v", "SADD k m", "PERSIST k")

    def run(set_: str, get: bytes) -> list[object]:
        rng, replicas, seen = random.Random(0), [Replica(1), Replica(2), Replica(3)], list[object]()
        for _ in range(1500):
            replica = rng.choice(replicas)
            replica.now_ms += 10
            if rng.random() < 0.03:
                replicas[:] = map(Replica, (1, 2, 3))
            elif rng.random() < 0.3:
                replica.merge_from(rng.choice(replicas))
            else:
                seen.append(replica.do(*rng.choice((*others, *[f"{set_} k {len(seen)}"] * 5)).split()))
            seen += [replica.state, CRDT.read(payload_of(2, [[get, b"k"]]), replica.state, replica.now_ms)]
        return seen

    assert run("SET", b"GET") == run("Set", b"Get")
