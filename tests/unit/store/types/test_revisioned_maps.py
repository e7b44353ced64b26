"""Revisioned maps on one replica: errors, the lease clock, jumps, and the bounds on one command's work."""

import random

import pytest
from tests.support.revisioned_map import MANY, Map

from comity.store.old_formats import WITH_REVISIONED_MAPS
from comity.store.types.revisioned import events, transactions
from comity.store.types.revisioned.leases import MAX_STEP_MS
from comity.store.types.revisioned.versions import GRACE_MS, STEP_NAMES
from comity.store.values.rows import Rows


@pytest.fixture
def call():
    return Map()


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ('PUT "" v', "REVNONAME"),
        ("PUT a v KEEPVALUE", "REVVALUEGIVEN"),
        ("PUT a v KEEPLEASE LEASE 1", "REVLEASEGIVEN"),
        ("PUT a v LEASE", "ERR"),
        ("TXN THEN PUT b 1 PUT c 1 LEASE 9", "REVNOLEASE"),
        ("TXN THEN DELETE a TXN THEN PUT b 1 KEEPLEASE END", "REVNOTFOUND"),
        ("TXN THEN PUT b 1 RANGE b REV 3", "REVFUTURE"),
        ("TXN THEN RANGE b REV 3 TXN THEN PUT c 1 LEASE 9 END", "REVNOLEASE"),
        ("TXN THEN PUT b 1 RANGE b CURSOR x", "ERR"),
        ("TXN THEN PUT b 1 TXN", "ERR"),
        ("TXN THEN PUT b 1 PUT b 2", "REVDUPLICATE"),
        ("TXN ELSE PUT b 1 DELETE a TO c", "REVDUPLICATE"),
        ("TXN THEN TXN ELSE PUT b 1 END PUT b 2", "REVDUPLICATE"),
        ("TXN THEN TXN THEN DELETE b END TXN THEN PUT b 2 END", "REVDUPLICATE"),
        ("TXN" + " THEN TXN" * 2000, "REVTOOMANY"),
        ("TXN_RO ELSE TXN THEN DELETE a END", "ERR"),
        ("EVENTS 0", "ERR"),
        ("EVENTS 2 CURSOR \2", "ERR"),
        ("EVENTS 2 BLOCK -1", "ERR"),
        ("COMPACT 3", "REVFUTURE"),
        ("GRANT 0", "REVTTL"),
        ("GRANT 9000000001", "REVTTL"),
        ("GRANT 5 ID 1", "REVLEASEEXISTS"),
        ("TICK AFTER 0 -1", "ERR"),
        ("OPEN cluster 9223372036854775807", "ERR"),
    ],
    ids=lambda each: each[:40],
)
def test_invalid_command_gets_its_error_and_changes_nothing(call, text, code):
    assert [call("GRANT 5 ID 1"), call("PUT a v")] == [[1, 1, 5], [2]]
    before = call("INFO")
    assert call(text).split()[0] == code
    assert call("INFO") == before


@pytest.mark.parametrize(
    "text",
    [
        "TXN THEN TXN THEN PUT b 1 ELSE PUT b 2 END",
        "TXN THEN PUT b 1 DELETE a TO b DELETE a TO b ELSE PUT b 2",
        "TXN THEN PUT b 1" + " RANGE a" * 125 + " TXN THEN RANGE a END",
    ],
    ids=["branches", "deletions", "longest"],
)
def test_transaction_that_etcd_accepts_takes_one_revision(call, text):
    assert call(text)[:2] == [2, 1]


def test_commands_need_their_format(call):
    call.log.format = WITH_REVISIONED_MAPS - 1
    assert "finalize" in call("PUT a v")


def test_only_a_change_creates_a_map(call):
    assert call.run(b"DEL", b"m") == 1
    for text in ("TICK AFTER 0 300", "DELETE a", "RENEW 1", "TXN THEN RANGE a", "COMPACT 0", "EVENTS 1"):
        assert call(text)[0] == 0
    assert "REVNOLEASE" in call("PUT a v LEASE 1")
    assert "no such key" in call("JUMP")
    assert call.run(b"EXISTS", b"m") == 0


def test_memory_usage_follows_the_history(call):
    for _ in range(20):
        (revision,) = call("PUT a", b"x" * 10_000)
    call("PUT b v")
    assert call.run(b"MEMORY", b"USAGE", b"m") > 200_000
    call(f"COMPACT {revision}")
    call.sweep_after_grace()
    assert 10_000 < call.run(b"MEMORY", b"USAGE", b"m") < 12_000


def test_compaction_keeps_all_events_of_its_own_revision(call):
    call("PUT a v")
    call("TXN THEN TXN THEN PUT b v END TXN THEN DELETE a TO c END")
    before = call("EVENTS 3")
    assert [(each[0], each[4]) for each in before[3]] == [(b"b", 1), (b"a", 0), (b"b", 0)]
    call("COMPACT 3")
    call.sweep_after_grace()
    assert call("EVENTS 3 PREV") == before


def test_compaction_frees_nothing_during_its_grace_and_asks_for_no_ticks(call):
    revision = [call("PUT a v")[0] for _ in range(5)][-1]
    call(f"COMPACT {revision}")
    call.log.now_ms += GRACE_MS
    assert (call("INFO")[3], call.sweep(), call.stored().oldest_event, len(call.stored().log)) == (0, 1, 1, 5)
    assert "REVCOMPACTED" in call("EVENTS 2")
    assert "REVCOMPACTED" in call("RANGE a REV 2")
    call.sweep_after_grace()
    assert (call.stored().oldest_event, len(call.stored().log)) == (revision + 1, 1)


def test_stream_of_compactions_is_swept_and_keeps_the_header_small(call):
    for step in range(200):
        call.log.now_ms += 250
        call(f"COMPACT {(revision := call('PUT a v')[0])}")
        call.sweep()
        assert min(step, 40) <= revision - call.stored().oldest_event + 1 <= 50
        assert len(call.stored().log) <= 51
        assert len(call.stored().header.graces) <= 6


def test_jump_allows_no_grace(call):
    call(f"COMPACT {call.fill(3)}")
    assert call("JUMP")[0] + 1 == call.stored().oldest_event


# -- jumps


@pytest.mark.parametrize("text", ["OPEN other 0", "OPEN cluster 3", "OPEN cluster 0 FORCE", "JUMP"])
def test_jump_cancels_every_watcher_and_keeps_the_data(call, text):
    call("PUT a v")
    assert call("OPEN cluster 2") == call("OPEN cluster 0 NEW") == [2, 0, 0]
    revision = call(text)[0]
    assert revision == 1000 * call.log.now_ms
    assert call("EVENTS 3").split()[:2] == ["REVCOMPACTED", str(revision)]
    assert call("RANGE a")[4] == [[b"a", b"v", 2, 2, 1, 0]]
    assert call("PUT a w") == [revision + 1]


def test_jump_passes_a_revision_from_a_clock_that_was_ahead(call):
    seen = 2000 * call.log.now_ms
    assert call(f"OPEN cluster {seen}")[0] > seen
    assert "REVCOMPACTED" in call(f"EVENTS {seen + 1}")


@pytest.mark.parametrize("text", ["PUT a v", "OPEN cluster 0", "GRANT 5", "TXN THEN PUT a v"])
def test_map_that_is_made_again_repeats_no_revision_and_no_lease(call, text):
    revisions, numbers = [call("PUT a v")[0]], [call("GRANT 5")[1]]
    for _ in range(2):
        call.run(b"DEL", b"m")
        call.log.now_ms += 1
        assert call(text)[0] > revisions[-1]
        assert "REVCOMPACTED" in call(f"EVENTS {revisions[-1] + 1}")
        revisions.append(call("PUT a v")[0])
        numbers.append(call("GRANT 5")[1])
    assert len(set(numbers)) == 3


# -- leases


def test_lease_ends_soon_after_its_ttl_and_then_ticks_change_nothing(call):
    call("GRANT 3 ID 1")
    call("PUT a v LEASE 1")
    assert [call.tick(300)[2] for _ in range(12)] == [1] * 11 + [0]
    assert call("EVENTS 3")[3] == [[b"a", b"", 0, 3, 0, 0]]
    version = call.replica.machine.context.version(b"m")
    call.tick(300)
    assert call.replica.machine.context.version(b"m") == version


@pytest.mark.parametrize("has_log_time", [True, False])
def test_lease_starts_again_after_an_outage(call, has_log_time):
    call("GRANT 3 ID 1")
    for _ in range(9):
        call.tick(300)
    call.log.now_ms += 60_000 * has_log_time
    call(f"TICK AFTER 2700 {300 if has_log_time else 60_000}")
    assert call("LEASE 1")[1:3] == [2, 3]
    assert [call.tick(300)[2] for _ in range(12)] == [1] * 11 + [0]


@pytest.mark.parametrize("seed", range(10))
def test_lease_outlasts_its_ttl_in_real_time_whatever_clocks_and_tickers_do(call, seed):
    rng, now_ms, renewed_ms, readings, sent = random.Random(seed), 0, 0, [(0, 0)], []
    call("GRANT 2 ID 1")
    for _ in range(3000):
        now_ms += rng.choice([0, 0, 10, 100, 300])
        call.log.now_ms += rng.choice([0, 0, 0, 450])  # It has nothing to do with real time.
        clock_ms, read_ms = rng.choice(readings[-5:])
        sent.append(f"TICK AFTER {clock_ms} {now_ms - read_ms}")
        if rng.random() < 0.1 and now_ms < 10_000:
            assert call("RENEW 1")[1] == 2
            renewed_ms = now_ms
        _, clock_ms, count, _ = call(rng.choice(sent[-3:]))
        if not count:
            break
        readings.append((clock_ms, now_ms))
    assert not count
    assert now_ms >= renewed_ms + 2000


def test_tick_from_another_history_moves_nothing(call):
    call("GRANT 1 ID 1")
    assert call(f"TICK AFTER 99000 {MAX_STEP_MS}")[1:3] == [0, 1]


# -- bounded work


@pytest.mark.parametrize("how", ["DELETE n PREFIX", "REVOKE 1", "expiry"])
def test_large_deletion_is_atomic_and_swept_in_steps(call, how):
    call("GRANT 1 ID 1")
    call.fill(MANY, prefix=b"z")
    before = call.fill(MANY, b"LEASE", b"1")
    reply = [call.tick(MAX_STEP_MS) for _ in range(3)][-1] if how == "expiry" else call(how)
    assert reply[0] == before + 1
    assert call("INFO")[5] > MANY + STEP_NAMES
    assert sum(page[1] for page in call.pages("RANGE n PREFIX")) == 0
    assert sum(page[1] for page in call.pages(f"RANGE n PREFIX REV {before}")) == MANY
    assert call("PUT n02400 again PREV") == [before + 2]
    assert "REVBUSY" in call("DELETE z PREFIX")
    assert call(f"EVENTS {before + 1}") == [before + 2, before, b"", []]
    assert call(f"EVENTS {before + 1} NAME z PREFIX")[1] == before + 2
    assert call.sweep() > 1
    _, last, _, found = call(f"EVENTS {before + 1}")
    assert (last, found) == (before + 1, [[b"n%05d" % at, b"", 0, last, 0, 0] for at in range(MANY)])
    assert call(f'EVENTS {before + 1} CURSOR ""')[1::2] == [before, found[:1000]]
    assert call("RANGE n PREFIX")[4] == [[b"n02400", b"again", before + 2, before + 2, 1, 0]]
    assert call("DELETE z PREFIX")[1] == MANY


def test_page_of_the_past_costs_no_more_after_changes_elsewhere_or_of_one_name(call):
    revision, context = call.fill(100), call.replica.machine.context
    expected = call("RANGE n PREFIX LIMIT 10")[1:]
    call.fill(MANY, prefix=b"z")
    call.replica.run(*[[b"REV.PUT", b"m", b"n00005", b"w"]] * MANY)
    assert call(f"RANGE n PREFIX LIMIT 10 REV {revision}")[1:] == expected
    assert 0 < context.scanned_count < 300


def test_count_of_the_recent_past_needs_no_scan(call):
    revision = call.fill(MANY)
    call("TXN THEN DELETE n00001 DELETE n00002 PUT n00003 w PUT new v PUT other v")
    assert call(f"RANGE n PREFIX COUNTONLY REV {revision}")[1:4] == [MANY, 0, b""]
    assert call.replica.machine.context.scanned_count == 5


def test_pages_end_at_a_number_of_bytes(call):
    call.fill(30, value=b"v" * 100_000)
    assert [len(page[4]) for page in call.pages("RANGE n PREFIX")] == [11, 11, 8]
    assert call("EVENTS 2")[1] == 12


def test_cursor_fails_once_its_revision_is_compacted(call):
    call.fill(3)
    cursor = call("RANGE n PREFIX BYTES 1")[3]
    call(f"COMPACT {call('PUT n00002 w')[0]}")
    assert "REVCOMPACTED" in call("RANGE n PREFIX CURSOR", cursor)


def test_work_that_cannot_be_split_is_refused_above_a_limit(call, monkeypatch):
    monkeypatch.setattr(transactions, "MAX_SCANNED_NAMES", 50)
    revision = call.fill(60)
    assert "REVLIMIT" in call("TXN IF n PREFIX MOD > 0 THEN PUT a v")
    assert "REVLIMIT" in call("TXN THEN DELETE n PREFIX DELETE n0001 PREFIX")
    assert call("TXN IF n0001 PREFIX MOD > 0 THEN DELETE n PREFIX")[:2] == [revision + 1, 1]


def test_mput_changes_a_map_like_single_puts_or_not_at_all(call):
    single = Map()
    for each in (call, single):
        each("GRANT 60 ID 7")
        each("PUT a leased LEASE 7")
    assert call("MPUT a 1 b 2 a 3") == [single(f"PUT {pair}") for pair in ("a 1", "b 2", "a 3")][-1]
    assert call('MPUT c 1 "" 2').startswith("REVNONAME")
    assert call("MPUT c 1 d").startswith("ERR syntax")
    assert call("MPUT", *[b"c"] * (2 * STEP_NAMES + 2)).startswith("REVTOOMANY")
    for read in ("EVENTS 1 PREV", "RANGE a TO z", "LEASE 7 NAMES"):
        assert call(read) == single(read)


def test_events_of_a_span_skip_the_rest_of_a_large_deletion(call, monkeypatch):
    monkeypatch.setattr(events, "PAGE_VISITS", 100)
    deleted = call.fill(MANY) + 1
    call("DELETE n PREFIX")
    call.sweep()
    call("PUT n01203 again")
    _, through, cursor, found = call(f'EVENTS {deleted} NAME n0120 PREFIX CURSOR ""')
    assert (through, cursor) == (deleted + 1, b"")
    assert [each[0] for each in found] == [b"n0120%d" % at for at in (*range(10), 3)]


def test_range_loads_a_node_once_for_all_its_values(call, monkeypatch):
    names = [b"n%03d" % at for at in range(600)]
    call("MPUT", *[word for name in random.Random(1).sample(names, 600) for word in (name, name * 20)])
    loaded, load = [], Rows.load
    monkeypatch.setattr(Rows, "load", lambda rows, number: loaded.append(number) or load(rows, number))
    assert [row[:2] for row in call("RANGE n PREFIX")[4]] == [[name, name * 20] for name in names]
    assert 0 < len(loaded) < 100
