"""COMITY.RANGE: listing a group's keys in lexicographic order, including unflushed changes."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.replies import parse_reply
from tests.support.state_machines import SMALL, Log, Replica, words

from comity.store.commands import ranges
from comity.store.engines import Engine
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.memory import MemoryEngine


def read_range(replica: Replica, *args: bytes) -> Any:
    return parse_reply(replica.machine.read([[b"COMITY.RANGE", *args]], 2)[0])


def list_range(
    replica: Replica, start: bytes = b"", end: bytes = b"\xff" * 4, limit: int = 3, *, backwards: bool = False
) -> list[bytes]:
    """Return all keys in the range, following the cursor until the end."""
    found: list[bytes] = []
    while True:
        options = [b"LIMIT", b"%d" % limit, *([b"REV"] if backwards else [])]
        following, some = read_range(replica, start, end, *options)
        assert len(some) <= limit
        found += some
        if following is None:
            return found
        start, end = (start, following) if backwards else (following, end)


def ordered(engine: Engine | None = None) -> Replica:
    return Replica(Log(), engine, SMALL, ordered=True)


KEYS = st.binary(min_size=1, max_size=3)
STEPS = ("set", "expire", "hash", "del", "rename", "begin", "run", "end", "empty", "crash", "copy")


@pytest.mark.slow
@given(
    steps=st.lists(st.tuples(st.sampled_from(STEPS), KEYS, KEYS), max_size=60),
    bounds=st.tuples(KEYS, KEYS),
    limit=st.integers(1, 5),
)
@settings(max_examples=300, deadline=None)
def test_range_matches_model_across_flushes_crashes_and_snapshots(
    steps: list[tuple[str, bytes, bytes]], bounds: tuple[bytes, bytes], limit: int
) -> None:
    replica = ordered()
    job = None
    expected: set[bytes] = set()
    for step, key, other in steps:
        if step in ("set", "expire"):
            replica.run([b"SET", key, b"v", *([b"PX", b"1000"] if step == "expire" else [])])
            expected.add(key)
        elif step == "hash":
            replica.run([b"DEL", key], [b"HSET", key, b"f", b"1"])
            expected.add(key)
        elif step == "del":
            replica.run([b"DEL", key])
            expected.discard(key)
        elif step == "rename" and key in expected:
            replica.run([b"RENAME", key, other])
            expected = (expected - {key}) | {other}
        elif step == "empty":
            replica.run([b"FLUSHALL"])
            expected.clear()
        elif step == "begin":
            job = job or replica.machine.begin_flush()
        elif step == "run" and job is not None:
            job.run()
        elif job is not None:  # Finish the pending flush before any other step.
            job.run()
            replica.machine.end_flush(job)
            job = None
        elif step == "crash":
            replica.flush()
            replica.run([b"SET", b"later", b"v"])
            expected.add(b"later")
            replica.sync()
            replica.crash()
            replica.catch_up()
        elif step == "copy":
            replica.flush()
            fresh = ordered()
            if replica.machine.applied:
                fresh.copy_from(replica, chunk_bytes=50)
            fresh.log = replica.log
            replica = fresh
    assert list_range(replica, limit=limit) == sorted(expected)
    assert list_range(replica, limit=limit, backwards=True) == sorted(expected, reverse=True)
    between = sorted(key for key in expected if bounds[0] <= key < bounds[1])
    assert list_range(replica, *bounds, limit) == between
    assert list_range(replica, *bounds, limit, backwards=True) == between[::-1]
    order = replica.machine.context.ordered_index
    assert order is not None
    assert len(order) == replica.machine.stats()["keys"]


def test_range_omits_expired_keys_and_respects_ttl_changes() -> None:
    replica = ordered()
    replica.run(*([b"SET", b"%d" % number, b"v", b"PX", b"10"] for number in range(9)))
    replica.run(words("PERSIST 3"), words("PEXPIRE 4 1000"), words("SET 5 v"), words("HSET h f v"))
    replica.run(words("PEXPIRE h 10"))
    replica.flush()
    replica.log.now_ms += 10
    replica.run(words("PING"))
    assert replica.machine.stats()["keys"] > 3
    assert list_range(replica) == [b"3", b"4", b"5"]
    assert read_range(replica, b"0", b"9", b"LIMIT", b"1") == [b"3\0", [b"3"]]


def test_reply_includes_continuation_cursor() -> None:
    replica = ordered()
    replica.run(*([b"SET", key, b"v"] for key in words("o:1 o:2 o:3 p:1")))
    assert read_range(replica, b"o:", b"o;") == [None, words("o:1 o:2 o:3")]
    assert read_range(replica, b"o:", b"o;", b"limit", b"3") == [None, words("o:1 o:2 o:3")]
    assert read_range(replica, b"o:", b"o;", b"LIMIT", b"2") == [b"o:2\0", words("o:1 o:2")]
    assert read_range(replica, b"o:", b"o;", b"REV", b"LIMIT", b"2") == [b"o:2", words("o:3 o:2")]
    assert read_range(replica, b"o:1", b"o:3") == [None, words("o:1 o:2")]
    assert read_range(replica, b"z", b"a") == [None, []]


def test_scanned_keys_and_reply_size_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = ordered()
    replica.run(*([b"SET", b"%02d" % number, b"v", b"PX", b"10"] for number in range(40)))
    replica.run([b"SET", b"50", b"v"], [b"SET", b"51", b"v"])
    replica.log.now_ms += 10
    replica.run(words("PING"))
    monkeypatch.setattr(ranges, "MAX_SCANNED", 5)
    following, found = read_range(replica, b"", b"a")
    assert (following is None, found) == (False, [])
    assert list_range(replica) == [b"50", b"51"]
    monkeypatch.setattr(ranges, "MAX_REPLY_BYTES", 1)
    assert read_range(replica, b"5", b"6") == [b"50\0", [b"50"]]


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("LIMIT", "ERR syntax error"),
        ("LIMIT 0", "ERR LIMIT must be a number above 0"),
        ("LIMIT x", "ERR LIMIT must be a number above 0"),
        ("WITHVALUES", "ERR syntax error"),
    ],
)
def test_invalid_options_are_rejected(options: str, error: str) -> None:
    assert str(read_range(ordered(), b"a", b"b", *words(options))) == error


def test_unordered_keyspace_error_suggests_range_partitioning() -> None:
    error = str(read_range(Replica(Log()), b"orders:1", b"orders:2"))
    assert "KEYSPACE ALTER orders PARTITION range puts them in their own" in error
    assert "KEYSPACE ALTER default " in str(read_range(Replica(Log()), b"a", b"b"))


class Cipher:
    """A fake cipher that reverses the sort order of key names."""

    def encrypt(self, data: bytes, place: bytes = b"") -> bytes:
        return data

    def decrypt(self, data: bytes, place: bytes = b"") -> bytes:
        return data

    def encrypt_name(self, name: bytes) -> bytes:
        return bytes(255 - byte for byte in name)

    decrypt_name = encrypt_name


def test_order_is_preserved_with_encrypted_key_names() -> None:
    engine = MemoryEngine()
    replica = ordered(EncryptedEngine(engine, Cipher()))
    names = [b"%03d" % (number * 37 % 100) for number in range(100)]
    for name in names:
        replica.run([b"SET", name, b"v"])
        replica.flush()
    again = Replica(replica.log, EncryptedEngine(engine, Cipher()), SMALL, ordered=True)
    assert list_range(again) == sorted(names)


def test_unordered_keyspace_stores_no_index() -> None:
    replica = Replica(Log())
    replica.run([b"SET", b"a", b"v"])
    replica.flush()
    assert replica.machine.context.ordered_index is None
    assert not [key for key, _ in replica.engine.scan(b"", b"\xff" * 8) if key[6] == 8]
