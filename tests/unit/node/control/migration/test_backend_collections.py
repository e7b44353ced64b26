"""Large values move into and out of an external backend while they change, and are compared on the way."""

import json
import random
from itertools import count

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.formats.versions import SUPPORTED
from comity.node.control.migration.differences import TargetCopies, content_of
from comity.node.control.migration.verify import CopyVerifier
from comity.store.commands.migration import IMPORT_PART, copy_commands, encode_give_reply
from comity.store.engines.layout import ABSENT
from comity.store.execution import execute_guarded
from comity.store.leaderless.registers import MAX_REGISTER_BYTES, RegisterContext
from comity.store.limits import ENCODING_LIMITS, ReplicatedLimits

LIKE_POSTGRESQL = {
    "value_bytes": 8 << 20,
    "transaction_rows": 250_000,
    "transaction_bytes": 128 << 20,
    "collection_bytes": 128 << 20,
}
KEYS = ("far:value", "near")
"""The key that migrates, and one that gets the same commands."""
WIDE = "w" * 300


def started(**abilities: int) -> BackendCluster:
    cluster = BackendCluster()
    cluster.foreign.abilities = cluster.foreign.abilities._replace(**LIKE_POSTGRESQL | abilities)
    cluster.elect()
    cluster.run(500)
    cluster.migrate("CREATE far REPLICAS 1 NODES 1")
    return cluster


def filling(kind: str) -> list[tuple]:
    """Return commands that make `@` large enough to be copied in several parts."""
    fields = [f"f{number}" for number in range(3000)]
    return {
        "list": [("RPUSH", "@", *[f"{WIDE}{at}" for at in range(3000)])],
        "hash": [
            ("HSET", "@", *[word for field in fields for word in (field, WIDE)]),
            ("HPEXPIREAT", "@", 2 * 10**12, "FIELDS", 2000, *fields[:2000]),
            *[("HPEXPIRE", "@", 1 + 7 * at, "FIELDS", 1, fields[at]) for at in range(60)],
        ],
        "zset": [("ZADD", "@", *[word for at in range(2000) for word in (at % 7, f"{WIDE}{at}")])],
        "stream": [
            *[("XADD", "@", at, "f", WIDE * 4) for at in range(1, 600)],
            *[("XGROUP", "CREATE", "@", group, 0) for group in "gh"],
            ("XREADGROUP", "GROUP", "g", "c", "COUNT", 400, "STREAMS", "@", ">"),
        ],
        "bloom": [("BF.RESERVE", "@", "0.001", 500_000), ("BF.MADD", "@", *fields[:500])],
        "json": [("JSON.SET", "@", "$", json.dumps({"n": 0, **dict.fromkeys(fields, WIDE)}))],
        "string": [("SETRANGE", "@", 3 << 20, "end")],
    }[kind]


WRITE_AND_READS = {
    "list": ("LPUSH @ #", "LRANGE @ 0 -1"),
    "hash": ("HSET @ n# v", "HGETALL @", "HPEXPIRETIME @ FIELDS 3 f0 f1999 f2000"),
    "zset": ("ZADD @ 3 n#", "ZRANGE @ 0 -1 WITHSCORES"),
    "stream": ("XACK @ g #", "XRANGE @ - +", "XINFO GROUPS @", "XPENDING @ g"),
    "bloom": ("BF.ADD @ n#", "BF.INFO @", "BF.MEXISTS @ n1 f1 f499 none"),
    "json": ("JSON.NUMINCRBY @ $.n #", "JSON.GET @"),
    "string": ("APPEND @ #", "GET @"),
}


@pytest.mark.slow
@pytest.mark.ci_cases("list", "hash", "zset", "json")
@pytest.mark.parametrize("kind", WRITE_AND_READS)
def test_large_value_moves_there_and_back_while_it_is_written(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    patches, patch_for = [], TargetCopies.patch_for
    monkeypatch.setattr(
        TargetCopies, "patch_for", lambda *given: patches.append(patch_for(*given)) or patches[-1]
    )
    cluster, (write, *reads), numbers = started(), WRITE_AND_READS[kind], count(1)

    def for_both(*commands: str | tuple) -> list[list[tuple]]:
        split = [each.split() if isinstance(each, str) else each for each in commands]
        return [[tuple(key if word == "@" else word for word in each) for each in split] for key in KEYS]

    assert all(b"-ERR" not in cluster.pipe(*commands) for commands in for_both(*filling(kind)))
    for target in (f"{ENGINE} NODES 3", "REPLICATION raft NODES 1"):
        cluster.notes, cluster.delayed, writers = [], [], [cluster.connect(1) for _ in KEYS]
        cluster.send(1, cluster.connect(1), ("KEYSPACE", "ALTER", "far", *target.split()))
        patches.clear()
        for _ in range(200):
            changes = for_both(write.replace("#", str(next(numbers))))
            for connection, commands in zip(writers, changes, strict=True):
                cluster.send(1, connection, *commands)
            for _ in range(3):
                cluster.step_calls()
            if any(patches) or (kind in ("json", "string") and patches):
                break
        else:
            raise AssertionError("every change was copied in full")
        cluster.release_calls()
        cluster.settle()
        cluster.run(500)
        events = {event: fields for _, event, fields in cluster.notes}
        assert "move begins anew" not in events
        assert "move switched" in events
        assert cluster.received(1, writers[0]) == cluster.received(1, writers[1])
        far, near = [cluster.pipe(*commands) for commands in for_both(*reads)]
        assert far == near


@pytest.mark.slow
@pytest.mark.parametrize("megabytes", [17, pytest.param(100, marks=pytest.mark.soak)])
def test_collection_larger_than_a_register_moves_there_and_back(megabytes: int) -> None:
    cluster, elements = started(), [b"%d" % at + bytes(1 << 20) for at in range(megabytes)]
    for element in elements:
        cluster.pipe(("RPUSH", "far:list", element))
    for target in (f"{ENGINE} NODES 2", "REPLICATION raft"):
        cluster.migrate(f"ALTER far {target}")
        assert cluster.pipe("LLEN far:list") == b":%d\r\n" % megabytes
        assert elements[-2] in cluster.pipe("LINDEX far:list -2")


@pytest.mark.slow
@pytest.mark.parametrize("collection_bytes", [0, 1 << 19])
def test_collection_too_large_for_the_backend_cancels_the_migration(collection_bytes: int) -> None:
    cluster = started(collection_bytes=collection_bytes, value_bytes=1 << 19)
    cluster.pipe(("RPUSH", "far:list", *[WIDE] * 3000))
    reported = cluster.change(f"ALTER far {ENGINE}")
    assert (reported["replication"], reported["state"]) == ("raft", "active")
    assert "far:list' is too large" in reported["trouble"]


@pytest.mark.slow
def test_collections_move_between_a_backend_and_gossip() -> None:
    cluster, reads = started(), ["HGETALL far:h", "SMISMEMBER far:s a b", "ZRANGE far:z 0 -1", "TTL far:s"]
    cluster.pipe("HSET far:h f 1", "SADD far:s b a", "ZADD far:z 2 a 1 b")
    before = cluster.pipe(*reads)
    for target in (ENGINE, "REPLICATION gossip", ENGINE):
        cluster.migrate(f"ALTER far {target}")
        assert cluster.pipe(*reads) == before


def new_context() -> RegisterContext:
    context = RegisterContext(ENCODING_LIMITS, ReplicatedLimits())
    context.format, context.dirty = SUPPORTED.newest, {b"k": ABSENT}
    return context


def copy_after(*commands: bytes) -> list[list[bytes]]:
    context = new_context()
    for command in commands:
        assert execute_guarded(context, command.split(b" "))[:1] != b"-"
    return copy_commands(b"k", context.dirty[b"k"])


CHANGES = {
    "list": ["RPUSH k #", "LPUSH k #", "LPOP k 3", "RPOP k 2", "LSET k @ #", "LREM k 1 #"],
    "hash": ["HSET k # @", "HDEL k #", "HPEXPIREAT k 9000@ FIELDS 1 #", "HPERSIST k FIELDS 1 #"],
    "set": ["SADD k #", "SREM k #", "PEXPIREAT k 9000@", "PERSIST k"],
    "zset": ["ZADD k @ #", "ZREM k #", "ZPOPMIN k"],
    "stream": [
        "XADD k * f #",
        "XGROUP CREATE k g@ 0",
        "XREADGROUP GROUP g0 c@ COUNT 2 STREAMS k >",
        "XDEL k 0-@",
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "variety"), [*[(kind, 300) for kind in CHANGES], ("list", 2)])
@pytest.mark.usefixtures("state_checks")
def test_patch_has_the_effect_of_a_full_copy(kind: str, variety: int) -> None:
    rng, known, patches = random.Random(variety), TargetCopies(), 0
    source, target = new_context(), new_context()

    def change(command: str) -> None:
        command = command.replace("#", f"{rng.randrange(variety)}{WIDE}").replace("@", str(rng.randrange(9)))
        execute_guarded(source, command.encode().split())

    for _ in range(400):
        change(CHANGES[kind][0])
    for _ in range(40):
        for command in rng.choices(CHANGES[kind], k=rng.randrange(8)):
            change(command)
        copy = copy_commands(b"k", source.dirty[b"k"])
        patch = known.patch_for(b"k", copy)
        patches += patch is not None
        assert {execute_guarded(target, args) for args in ([patch] if patch else copy)} == {b"+OK\r\n"}
        assert content_of(copy_commands(b"k", target.dirty[b"k"])) == content_of(copy)
        known.remember(b"k", copy)
    assert patches > (30 if variety > 2 else 10)


def differ(first: list[list[bytes]], second: list[list[bytes]]) -> bool:
    return bool(CopyVerifier().find_mismatches([(b"k", first)], [encode_give_reply(second)], 1))


@pytest.mark.slow
def test_verifier_finds_a_difference_between_values_too_large_for_a_register() -> None:
    half = b"RPUSH k " + bytes(MAX_REGISTER_BYTES // 2 + 1)
    assert differ(copy_after(half, half, b"RPUSH k a"), copy_after(half, half, b"RPUSH k b"))


@pytest.mark.parametrize(("expires_ms", "is_different"), [(5, False), (10**6, True)])
def test_verifier_ignores_only_fields_that_are_about_to_expire(expires_ms: int, is_different: bool) -> None:
    common = b"HSET k a 1 b 2", b"HPEXPIREAT k 9000000 FIELDS 1 b"
    with_field = copy_after(*common, b"HSET k c 3", b"HPEXPIREAT k %d FIELDS 1 c" % expires_ms)
    assert differ(with_field, copy_after(*common)) == is_different


def test_verifier_does_not_take_two_malformed_copies_for_equal() -> None:
    assert differ([[IMPORT_PART, b"k", b"0", b"one"]], [[IMPORT_PART, b"k", b"0", b"other"]])
