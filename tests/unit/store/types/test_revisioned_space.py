"""The quota of an etcd store, and the compactions that its ticks make."""

import random

import pytest
from tests.support.revisioned_map import Map

from comity.formats.versions import WITH_GUARDED_STORES
from comity.store.types.revisioned import space
from comity.store.types.revisioned.space import DEFAULT_QUOTA_BYTES, KEPT_MS, SAMPLE_INTERVAL_MS

QUOTA_BYTES = 100_000
VALUE = b"x" * 1000
MINUTE_MS = 60_000
HAS_WORK, COMPACTED, SIZE, QUOTA, IS_FULL = 3, 4, 6, 8, 9


@pytest.fixture
def call():
    store = Map()
    store(f"TICK STORE QUOTA {QUOTA_BYTES}")
    return store


def fill_up(call):
    while not isinstance(reply := call("PUT a", VALUE), str):
        assert call("INFO")[SIZE] < QUOTA_BYTES + 2 * len(VALUE)
    assert reply.startswith("OOM")


def pass_time(call, duration_ms):
    """Tick as a front does: only if the map asks for it."""
    call.log.now_ms += duration_ms
    call.run(b"SET", b"other", b"")
    if call("INFO")[HAS_WORK]:
        call.sweep()
    assert not call("INFO")[HAS_WORK]


@pytest.mark.parametrize(
    "text", ["PUT b v", "MPUT b v", "GRANT 5", "TXN THEN DELETE a PUT b v", "TXN THEN TXN THEN PUT b v END"]
)
def test_full_store_refuses_a_write_that_grows_it(call, text):
    fill_up(call)
    before = call("INFO")
    assert before[IS_FULL]
    assert call(text).startswith("OOM")
    assert call("INFO") == before


def test_full_store_deletes_renews_and_compacts_and_then_has_room_again(call):
    call("GRANT 60 ID 1")
    call("MPUT b v c v")
    fill_up(call)
    for text in ("RENEW 1", "REVOKE 1", "DELETE b", "TXN IF c MOD > 0 THEN DELETE c ELSE PUT c v"):
        assert isinstance(call(text), list)
    (revision,) = call(f"COMPACT {call('INFO')[0]}")
    call.sweep()
    assert not call("INFO")[IS_FULL]
    assert call("PUT a v") == [revision + 1]


def test_map_has_no_quota_until_it_is_made_a_store(monkeypatch):
    monkeypatch.setattr(space, "DEFAULT_QUOTA_BYTES", 5000)
    call = Map()
    call.fill(20, value=VALUE)
    pass_time(call, 2 * KEPT_MS)
    size_bytes = call("INFO")[SIZE]
    assert (call("INFO")[COMPACTED], call("INFO")[QUOTA]) == (0, 0)
    call("TICK STORE")
    assert call("INFO")[QUOTA] == 2 * size_bytes


@pytest.mark.parametrize(
    ("text", "quota_bytes"),
    [("", QUOTA_BYTES), ("KEEP 5 0", QUOTA_BYTES), ("QUOTA 0", DEFAULT_QUOTA_BYTES), ("QUOTA -1", 1 << 62)],
)
def test_quota_changes_only_if_it_is_given(call, text, quota_bytes):
    call(f"TICK STORE {text}")
    assert call("INFO")[QUOTA] == quota_bytes


def test_default_quota_does_not_double_whenever_a_front_asks_for_it_again(call, monkeypatch):
    monkeypatch.setattr(space, "DEFAULT_QUOTA_BYTES", QUOTA_BYTES)
    fill_up(call)
    call("TICK STORE QUOTA 0")
    assert call("INFO")[QUOTA] == QUOTA_BYTES


@pytest.mark.parametrize("way", ["RESTORE", "RENAME", "LOAD", "OPEN"])
def test_restored_or_imported_store_has_a_quota_of_twice_its_size(call, way):
    large = b"x" * (QUOTA_BYTES - 1000)
    call.run(b"REV.PUT", b"old", b"a", large)
    if way == "RESTORE":
        call.run(b"RESTORE", b"m", b"0", call.run(b"DUMP", b"old"), b"REPLACE")
    elif way == "RENAME":
        call.run(b"RENAME", b"old", b"m")
    elif way == "LOAD":
        assert [call("LOAD BEGIN"), call("LOAD NAMES a", large, *b"1 1 1 0".split()), call("LOAD END 1 1")]
    else:
        call("PUT a", large)
        call("OPEN restored 0")
    assert call("INFO")[QUOTA] == 2 * call("INFO")[SIZE] > QUOTA_BYTES


def test_copy_of_a_store_at_another_key_has_no_quota(call):
    call.run(b"COPY", b"m", b"copy")
    assert call.run(b"REV.INFO", b"copy")[QUOTA] == 0


@pytest.mark.parametrize("seed", range(3))
def test_store_that_writes_less_than_its_quota_in_an_hour_keeps_that_hour_and_never_fills(call, seed):
    rng, written = random.Random(seed), []
    for _ in range(400):
        written.append((call.log.now_ms, call("PUT a", VALUE)[0]))
        before = call("INFO")
        pass_time(call, rng.choice([1, 1, 1, 2, 2, 3, 30]) * MINUTE_MS + rng.randrange(1000))
        compacted = call("INFO")[COMPACTED]
        assert compacted == before[COMPACTED] or before[SIZE] >= 0.8 * QUOTA_BYTES
        assert compacted <= max([0, *(each for at_ms, each in written if at_ms <= call.log.now_ms - KEPT_MS)])
        assert len(call.stored().header.space.samples) <= KEPT_MS // SAMPLE_INTERVAL_MS + 2
    assert compacted


def test_full_store_has_room_again_after_an_hour_and_a_restart(call):
    fill_up(call)
    pass_time(call, SAMPLE_INTERVAL_MS)
    call.replica.flush()
    call.replica.sync()
    call.replica.crash()
    call.replica.catch_up()
    pass_time(call, KEPT_MS - 1)
    assert call("INFO")[IS_FULL]
    pass_time(call, 1)
    assert not call("INFO")[IS_FULL]


@pytest.mark.parametrize("keep_ms", [20_000, 30 * MINUTE_MS, 72 * KEPT_MS])
def test_retention_keeps_its_time_and_little_more_in_a_small_header(call, keep_ms):
    call(f"TICK STORE QUOTA -1 KEEP {keep_ms} 0")
    for step in range(500):
        revision = call("PUT a v")[0]
        pass_time(call, keep_ms // 200)
        assert min(step, 199) <= revision - call("INFO")[COMPACTED] <= 245
        assert len(call.stored().header.space.samples) < 70


def test_retention_of_revisions_compacts_every_five_minutes(call):
    call("TICK STORE KEEP 0 10")
    for _ in range(3):
        revision = call.fill(30)
        pass_time(call, SAMPLE_INTERVAL_MS)
        assert call("INFO")[COMPACTED] == revision - 10


def test_idle_store_asks_for_no_ticks(call):
    call.fill(3)
    pass_time(call, SAMPLE_INTERVAL_MS)
    version = call.replica.machine.context.version(b"m")
    pass_time(call, 5 * KEPT_MS)
    assert call.replica.machine.context.version(b"m") == version


@pytest.mark.parametrize("text", ["TICK STORE", "OPEN cluster 0 SHORT", "JUMP LONG", "LOAD END 1 0 SHORT 0"])
def test_format_17_rejects_the_new_words(call, text):
    if text.startswith("LOAD"):
        call("LOAD BEGIN")
    call.log.format = WITH_GUARDED_STORES - 1
    assert call(text).startswith("ERR wrong number" if text.startswith("JUMP") else "ERR syntax")
    call.log.format = WITH_GUARDED_STORES
    assert not str(call(text)).startswith("ERR")
