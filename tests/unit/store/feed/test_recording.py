"""What a group's change feed records, how long it retains it, and how it is read."""

import msgspec
import pytest
from tests.support.state_machines import START_MS, Log, Replica, words

from comity.security.ciphers import Cipher
from comity.store.commands.migration import copy_commands
from comity.store.commands.patches import PatchSender
from comity.store.commands.transactions import encode_exec
from comity.store.commands.two_phase import encode_decide, encode_prepare
from comity.store.engines import layout
from comity.store.engines.encrypted import EncryptedEngine
from comity.store.engines.rocksdb import RocksEngine
from comity.store.feed import log as feed_log
from comity.store.feed.records import (
    FIRST,
    MAX_ENTRY_VALUE_BYTES,
    MAX_VALUE_BYTES,
    NEWEST,
    NO_DIGEST,
    OLDEST,
    FeedSettings,
    FeedState,
    configure_command,
    decode_page,
    read_command,
)
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.migration_cursor import MigrationCursor
from comity.store.old_formats import WITH_CHANGE_FEED, WITH_FEED_DIGESTS
from comity.store.payloads.batches import encode_rewind
from comity.store.scripts.effects import encode_effects
from comity.store.state.change_feed import ChangeFeed
from comity.store.state.probe_keys import make_probe_key

HOUR_MS = 3_600_000


def configure(version=1, epoch=1, retention_ms=HOUR_MS, max_bytes=1 << 30, **more):
    return configure_command(FeedSettings(version, epoch, retention_ms, max_bytes, **more))


def recording(limits=None, **settings):
    replica = Replica(Log(), limits=limits)
    assert replica.run(configure(**settings)) == [b"+OK\r\n"]
    return replica


def run(replica, text):
    return replica.run(*map(words, text.split(";")))


def tick(replica, by_ms):
    replica.log.now_ms += by_ms
    replica.log.propose()
    replica.catch_up()


def page(replica, after=OLDEST, prefix=b"", count=1000):
    return decode_page(replica.machine.read([read_command(after, prefix, count)], 2)[0])


def events(replica, after=OLDEST, prefix=b""):
    return [event for entry in page(replica, after, prefix).entries for event in entry.events]


def summary(replica, after=OLDEST, prefix=b""):
    """Return the events as "op key" pairs, separated by semicolons."""
    return b"; ".join(
        b"%b %b" % (each.op, each.key or b"*") for each in events(replica, after, prefix)
    ).decode()


def stored_records(replica):
    replica.flush()
    keys = [key for key, _ in replica.engine.scan(*layout.ALL_GROUPS)]
    return [key for key in keys if key[layout.PREFIX_BYTES] == layout.FAMILY_FEED]


def test_an_event_describes_the_key_after_its_command():
    replica = recording()
    run(replica, "SET a 1 PX 500; INCR a; RPUSH l x; LPOP l; GET a; DEL missing")
    (entry,) = page(replica).entries
    assert (entry.index, entry.time_ms) == (2, START_MS)
    assert entry.events == [
        (0, b"set", b"a", b"string", START_MS + 500, b"1"),
        (1, b"incrby", b"a", b"string", START_MS + 500, b"2"),
        (2, b"rpush", b"l", b"list", 0, None),
        (3, b"lpop", b"l", b"none", 0, None),
    ]


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("MSET a 1 b 2; RENAME a b", "set a; set b; rename_from a; rename_to b"),
        ("Set a 1 EX 5; sEt a 2; Incr a", "set a; set a; incrby a"),
        ("SET a 1; PEXPIRE a -1", "set a; del a"),
        ("SET a 1; FLUSHALL; SET b 1", "set a; flush *; set b"),
        ("SET a 1; COMITY.EVICT a 2", "set a; evicted a"),
        ("SET a 1; COMITY.GONE a", "set a"),
        ("SET a 1 NX; SET a 2 NX; LPUSH a x", "set a"),
        ("CLIENT ONCE c 1 INCR a; CLIENT ONCE c 1 INCR a", "incrby a"),
        ("SET a 1 PXAT 1; SET b 1 PXAT 1", ""),
        (
            "XGROUP CREATE s g 0 MKSTREAM; XADD s 1-1 f v; XREADGROUP GROUP g c STREAMS s >",
            "xgroup-create s; xadd s; xreadgroup s",
        ),
    ],
)
def test_commands_give_these_events(commands, expected):
    replica = recording()
    run(replica, commands)
    assert summary(replica) == expected


def test_nested_writes_are_recorded_when_they_commit():
    replica = recording()
    replica.run(encode_exec([], [words("SET a 1"), words("SADD s x")]))
    replica.run(encode_exec([(b"a", 99, 0)], [words("SET aborted 1")]))
    replica.run(encode_effects([], [words("HSET h f v")], START_MS))
    for number in (1, 2):
        replica.run(encode_prepare((1, 1, number), [7, 8], 0, [], [words(f"SET t{number} 1")]))
    assert summary(replica) == "set a; sadd s; hset h"
    replica.run(encode_decide((1, 1, 1), [7, 8], False, 0), encode_decide((1, 1, 2), [7, 8], True, 0))
    assert summary(replica) == "set a; sadd s; hset h; set t2"


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("SET b 2; SET c 2", "expired b; set b; set c"),
        ("DEL b", "expired b"),
        ("SADD b x", "expired b; sadd b"),
    ],
)
def test_a_key_that_is_written_before_it_is_reclaimed_expires_first(commands, expected):
    replica = recording(StoreLimits(replicated=ReplicatedLimits(reclaimed_per_entry=1)))
    run(replica, "SET a 1 PX 5; SET b 1 PX 6")
    replica.log.now_ms += 10
    run(replica, commands)
    tick(replica, 10)
    assert summary(replica, 2) == f"expired a; {expected}"


def test_fields_expire():
    replica = recording()
    run(replica, "HSET h a 1 b 2; HPEXPIRE h 5 FIELDS 1 a; HPEXPIRE h 15 FIELDS 1 b")
    tick(replica, 10)
    tick(replica, 10)
    assert [(event.op, event.type) for event in events(replica, 2)] == [
        (b"hexpired", b"hash"),
        (b"hexpired", b"none"),
    ]


def test_a_rewind_records_new_expiry_times_and_does_not_prolong_retention():
    replica = recording()
    replica.log.now_ms += 1000 * HOUR_MS
    run(replica, "SET lock 1 PX 500; SET long 1 EX 99999")
    replica.log.now_ms = START_MS
    replica.log.entries.append(("command", encode_rewind(START_MS, 1000, WITH_CHANGE_FEED)))
    replica.catch_up()
    assert events(replica, 2) == [(0, b"expire", b"lock", b"string", START_MS + 500, b"1")]
    tick(replica, HOUR_MS)
    assert summary(replica) == "expired lock"


@pytest.mark.slow
def test_probe_keys_are_not_recorded():
    replica = recording()
    replica.run([b"SET", make_probe_key(b"p"), b"1"], words("SET a 1"))
    assert summary(replica) == "set a"


def test_long_strings_are_omitted():
    replica, longest = recording(), bytes(MAX_VALUE_BYTES)
    replica.run([b"SET", b"a", longest], [b"SET", b"b", longest + b"x"], [b"SET", b"c", longest * 5])
    assert [event[3:] for event in events(replica)] == [
        (b"string", 0, each) for each in (longest, None, None)
    ]
    fitting = MAX_ENTRY_VALUE_BYTES // MAX_VALUE_BYTES
    replica.run(*[[b"PEXPIRE", b"a", b"%d" % (1000 + number)] for number in range(fitting + 1)])
    assert [event.value for event in events(replica, 2)] == [longest] * fitting + [None]
    replica.run(words("PERSIST a"))
    assert replica.machine.generated_bytes > MAX_VALUE_BYTES
    assert replica.machine.dirty_bytes() > MAX_ENTRY_VALUE_BYTES


def test_json_documents_are_recorded_as_text_within_the_limits_of_strings():
    replica, longest = recording(), b'"%b"' % (b"x" * (MAX_VALUE_BYTES - 2))
    run(replica, "JSON.SET a $ [1.50]; JSON.ARRAPPEND a $ 2; RENAME a b")
    replica.run([b"JSON.SET", b"c", b"$", longest], [b"JSON.SET", b"d", b"$", b"[%b]" % longest])
    assert [event.value for event in events(replica)] == [
        b"[1.5]",
        b"[1.5,2]",
        None,
        b"[1.5,2]",
        longest,
        None,
    ]
    fitting = MAX_ENTRY_VALUE_BYTES // MAX_VALUE_BYTES
    replica.run(*[[b"PEXPIRE", b"c", b"%d" % (1000 + number)] for number in range(fitting + 1)])
    assert [event.value for event in events(replica, 3)] == [longest] * fitting + [None]


def test_a_page_ends_between_entries_and_passes_other_prefixes():
    replica = recording()
    for commands in ("SET a1 1; SET b 1; SET a2 1", "SET a3 1", "FLUSHALL", "SET b 1"):
        run(replica, commands)
    first = page(replica, OLDEST, b"a", 1)
    assert [event.ordinal for entry in first.entries for event in entry.events] == [0, 2]
    assert (first.position, first.is_at_end) == (2, False)
    assert summary(replica, 2, b"a") == "set a3; flush *"
    last = page(replica, 4, b"a")
    assert (last.entries, last.position, last.is_at_end) == ([], 5, True)
    assert page(replica, NEWEST) == msgspec.structs.replace(last, start_digest=last.digest)
    assert page(replica, 6).is_lost


def test_reading_and_trimming_take_bounded_steps(monkeypatch):
    monkeypatch.setattr(feed_log, "STEP_RECORDS", 3)
    replica = recording()
    for _ in range(8):
        run(replica, "SET a 1")
    found = page(replica, OLDEST, b"other")
    assert (found.entries, found.position, found.is_at_end) == ([], 4, False)
    replica.run(configure(2, max_bytes=1))
    starts = [replica.machine.feed.trimmed_through]
    while replica.machine.next_expiry_ms() <= replica.log.now_ms:
        tick(replica, 0)
        starts.append(replica.machine.feed.trimmed_through)
    assert starts == [4, 7, 8]


@pytest.mark.parametrize("is_flushed", [False, True])
def test_a_reader_resumes_exactly_at_the_trim_boundary(is_flushed):
    replica = recording(retention_ms=100)
    for key in "abc":
        run(replica, f"SET {key} 1")
        replica.log.now_ms += 10
    if is_flushed:
        replica.flush()
    tick(replica, 79)
    assert summary(replica, 2) == "set b; set c"
    assert page(replica, 1).is_lost
    assert page(replica, FIRST).is_lost
    assert replica.machine.feed.oldest_ms() == START_MS + 10
    tick(replica, 1)
    assert page(replica, 2).is_lost
    assert summary(replica, 3) == "set c"
    assert len(stored_records(replica)) == 2


def test_events_are_encrypted_and_survive_reopening_rocksdb(tmp_path):
    def opened():
        return EncryptedEngine(RocksEngine(str(tmp_path)), Cipher({1: bytes(32)}, bytes(64), bytes(8)))

    replica = Replica(Log(), opened())
    replica.run(configure(retention_ms=15))
    for key in "abc":
        replica.log.now_ms += 10
        run(replica, f"SET {key} confidential; FLUSHALL")
        replica.flush()
    replica.sync()
    replica.engine.close()
    assert not any(b"confidential" in path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    replica = Replica(replica.log, opened())
    assert summary(replica) == "set b; flush *; set c; flush *"
    replica.engine.close()


def test_an_idle_group_asks_for_an_entry_until_all_is_trimmed():
    replica = recording()
    assert replica.machine.next_expiry_ms() is None
    run(replica, "SET a 1")
    tick(replica, replica.machine.next_expiry_ms() - START_MS)
    feed = replica.machine.feed
    assert (feed.retained_bytes, feed.oldest_ms(), replica.machine.next_expiry_ms()) == (0, None, None)
    assert not page(replica, 2).is_lost


def test_the_size_limit_spares_the_newest_record():
    replica = recording(max_bytes=500)
    for number in range(50):
        run(replica, f"SET k{number} 1")
        assert replica.machine.feed.retained_bytes <= 500
    assert replica.machine.feed.retained_bytes > 400
    replica.run([b"SET", b"large", bytes(1000)])
    assert summary(replica) == "set large"


def test_settings_take_effect_after_their_entry_and_old_ones_are_ignored():
    replica = Replica(Log())
    replica.run(words("SET a 1"), configure(5), words("SET b 1"))
    replica.run(words("SET c 1"), configure(4, epoch=0), configure(5))
    assert (page(replica).epoch, summary(replica)) == (1, "set c")
    assert len(stored_records(replica)) == 2
    replica.run(configure(6, epoch=6))
    assert (page(replica).epoch, summary(replica), page(replica, 2).is_lost) == (6, "", True)
    replica.run(words("SET d 1"), configure(7, epoch=0))
    assert len(stored_records(replica)) == 1
    replica.sync()
    replica.crash()
    replica.run(configure(6, epoch=6))
    run(replica, "SET e 1")
    assert (page(replica).epoch, summary(replica)) == (0, "")


def test_nothing_is_stored_before_the_feed_is_turned_on_in_its_format():
    replica = Replica(Log(format=WITH_CHANGE_FEED - 1))
    assert b"upgrade finalize" in replica.run(configure())[0]
    run(replica, "SET a 1")
    assert stored_records(replica) == []


def test_the_node_hears_only_of_entries_that_change_the_feed():
    replica, heard = recording(), []
    replica.machine.on_feed_change = lambda: heard.append(replica.machine.applied)
    for command in (words("SET a 1"), words("DEL b"), configure(2, epoch=0), words("SET a 1")):
        replica.run(command)
    assert heard == [2, 4]


def test_listeners_get_the_same_with_and_without_the_feed():
    def heard(replica):
        local, seen = ChangeFeed(), []
        local.listen(lambda: None, wanted=True)
        replica.machine.watch(local)
        for commands in (
            [words("SET a 1 PX 5"), words("SET b 1 PX 500")],
            [words("COMITY.EVICT b 2")],
            [encode_prepare((1, 1, 1), [7, 8], 0, [], [words("SET t 1")])],
            [encode_decide((1, 1, 1), [7, 8], True, 0), words("FLUSHALL")],
        ):
            replica.run(*commands)
            replica.log.now_ms += 10
            seen.append((local.changes_by_command, local.locked_keys, local.all_keys_changed))
            seen.append((local.entry_command_count, local.expired_keys, local.evicted_keys, local.flushes))
            local.publish()
        return seen

    plain = Replica(Log())
    run(plain, "DEL a")
    assert heard(recording()) == heard(plain)


def test_a_sealed_group_records_but_leaves_expiry_until_it_is_reopened():
    replica = recording(state=FeedState.SEALED)
    run(replica, "SET a 1 PX 5")
    tick(replica, 10)
    assert replica.machine.next_expiry_ms() > replica.machine.stamp_ms
    replica.log.entries.append(("command", encode_rewind(START_MS, 1000, WITH_CHANGE_FEED)))
    replica.run(configure(2))
    assert summary(replica) == "set a"
    tick(replica, 0)
    assert summary(replica) == "set a; expired a"


@pytest.mark.parametrize("is_scanned_first", [False, True])
def test_the_target_of_a_migration_records_the_expiry_that_the_source_left(is_scanned_first):
    source, target = recording(state=FeedState.SEALED), recording(state=FeedState.PAUSED)
    cursor = MigrationCursor(source.machine.context, b"")
    if is_scanned_first:
        assert cursor.next(100) == []
    source.run([b"RPUSH", b"list", *[bytes(1000)] * 1000], words("PEXPIRE list 6"))
    run(source, "SET a 1 PX 5; SET b 1; HSET h f 1 g 2; HPEXPIRE h 5 FIELDS 1 f")
    tick(source, 10)
    tick(target, 10)
    if is_scanned_first:
        cursor.collect_changes()
    while cells := cursor.next(100):
        for key, cell in cells:
            target.run(*copy_commands(key, cell))
    assert target.machine.stats()["keys"] == 4
    target.run(configure(2))
    assert run(target, "EXISTS a list b h") == [b":2\r\n"]
    assert summary(target, FIRST) == "expired a; expired list; hexpired h"


def test_a_paused_group_keeps_its_events_and_takes_patches_of_an_expired_copy():
    source, target = Replica(Log()), recording()
    source.run([b"RPUSH", b"list", *[bytes(1000)] * 1000])
    value = source.machine.context.cell(b"list")[0]
    sender = PatchSender(value, copied=False)
    target.run(words("SET a 1"), configure(2, state=FeedState.PAUSED))
    run(target, "FLUSHALL")
    while not sender.all_elements_sent:
        assert {*target.run(*sender.commands(b"list", value, 1))} == {b"+OK\r\n"}
    target.run(configure(3))
    tick(target, 0)
    assert summary(target) == "set a; expired list"


def test_digests_begin_with_their_format_and_do_not_depend_on_where_records_are_stored():
    replica = Replica(Log(format=WITH_FEED_DIGESTS - 1))
    replica.run(configure())
    run(replica, "SET a 1")
    assert len(msgspec.msgpack.decode(replica.machine.feed.header())) == 6
    (reply,) = replica.machine.read([read_command(OLDEST, b"", 9)], 2)
    *fields, (entry,) = msgspec.msgpack.decode(reply.partition(b"\r\n")[2][:-2])
    assert (len(fields), len(entry)) == (4, 3)
    ends = {replica.machine.feed.last_index: NO_DIGEST}
    for replica.log.format in (WITH_FEED_DIGESTS, WITH_FEED_DIGESTS - 1, WITH_FEED_DIGESTS):
        run(replica, "SET a 1")
        ends[replica.machine.feed.last_index] = replica.machine.feed.last_digest
    assert len(set(ends.values())) == 4
    replica.flush()
    replica.sync()
    replica.crash()
    copy = Replica(replica.log)
    copy.copy_from(replica)
    for feed in (replica.machine.feed, copy.machine.feed):
        pages = {at: feed.read(at, b"", 1)[0] for at in ends}
        assert {at: page.start_digest for at, page in pages.items()} == ends
        assert all(page.digest == ends[page.position] for page in pages.values())
