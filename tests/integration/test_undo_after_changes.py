"""`comity restore --before` after and during other changes, on an in-memory node behind a socket."""

from contextlib import closing
from itertools import chain, repeat
from unittest.mock import DEFAULT, patch

import pytest
import redis
from tests.support.operated_node import before_call, no_bar, operated

from comity.keyspaces import migrations
from comity.node.control import metadata_group
from comity.ops.errors import CommandError
from comity.ops.importer import comity_source
from comity.ops.restore import differences
from comity.ops.restore.differences import Comparison
from comity.ops.restore.live_target import LiveTarget
from comity.ops.transfer.destination import open_target
from comity.ops.transfer.target_links import TargetLinks

pytestmark = pytest.mark.no_processes


@pytest.fixture
def operator(monkeypatch):
    with operated(monkeypatch) as server:
        yield server


def test_undo_of_dd_restores_only_its_index_and_documents(operator):
    run = operator.run
    run("SELECT 1", "FT.CREATE other SCHEMA m TAG", "HSET d:1 n 1", "HSET d:bad n x", "SET session v")
    schema = "n NUMERIC SORTABLE t AS u TEXT WEIGHT 0.3 NOSTEM g TAG SEPARATOR ; CASESENSITIVE"
    vector = "v VECTOR HNSW 8 m 4 DIM 2 TYPE FLOAT32 DISTANCE_METRIC L2"
    event = operator.event(
        f"FT.CREATE i PREFIX 1 d: STOPWORDS 2 z A SCHEMA {schema} {vector}",
        "FT.ALTER i SCHEMA ADD w TAG",
        "FT.ALIASADD a i",
        "FT.DROPINDEX a DD",
    )
    run("DEL session d:bad", "SET new v", "FT.DROPINDEX other", "FT.CREATE i SCHEMA m TAG")
    assert "later index to replace: 'i'" in operator.undo(event)
    assert (sorted(run("KEYS *")), run("FT._LIST")) == ([b"d:1", b"new"], [b"i"])
    assert run(["FT.SEARCH", "a", "@n:[1 1] -@w:{x}", "NOCONTENT"]) == [1, b"d:1"]


def test_flush_is_undone_only_after_a_later_swap(operator):
    run = operator.run
    run("SELECT 3", "SET three v", "FT.CREATE i SCHEMA n TAG", "SELECT 2", "SET two v")
    flush, swap = operator.event("FLUSHDB"), operator.event("SWAPDB 2 3")
    assert "run SWAPDB 2 3 first; nothing was changed" in operator.undo(flush, code=1)
    run("SET later v")
    operator.undo(swap, "--database", 3)
    assert (run("DBSIZE"), run("SELECT 3", "KEYS *")) == (2, [b"three"])
    run("FT.DROPINDEX i")
    assert ["ran SWAPDB 2 3" in operator.undo(swap) for _ in range(2)] == [True, False]
    operator.undo(flush)
    assert (run("KEYS *"), run("FT._LIST")) == ([b"three"], [b"i"])
    assert (run("SELECT 2", "KEYS *"), run("FT._LIST")) == ([b"two"], [])


def test_dropped_database_gets_its_settings_back_and_must_fit_its_limit(operator):
    run = operator.run
    run("SELECT 4", "SET k " + "x" * 50_000, "CONFIG SET :db4:maxmemory-policy allkeys-lru")
    flush = operator.event("FLUSHDB")
    operator.undo(flush)
    drop = operator.event("KEYSPACE DROP :db4 DELETE")
    run("SET new v", "CONFIG SET :db4:maxmemory 20000")
    assert "has other data now" in operator.undo(flush, code=1)
    assert "its maxmemory is 20,000" in operator.undo(drop, code=1)
    assert run("CONFIG SET :db4:maxmemory 90000", "KEYS *") == [b"new"]
    operator.undo(drop)
    assert (run("KEYS *"), run("CONFIG GET :db4:maxmemory-policy")[1]) == ([b"k"], b"allkeys-lru")


def test_undo_notices_what_happens_while_it_runs(operator):
    run, write = operator.run, Comparison.apply
    event = operator.event("SELECT 5", "SET k v", "FLUSHDB")

    def write_and_lose(*args):
        yield from write(*args)
        run("DEL k")

    with operator.plan(event) as undo, patch.object(Comparison, "apply", write_and_lose):
        assert "another `restore --before` is running" in operator.undo(event, code=1)
        undo.apply()
    assert (undo.parts[0].differing, undo.parts[0].is_restored) == ([b"k"], False)
    with operator.plan(event) as undo:
        run("SWAPDB 5 6")
        with pytest.raises(CommandError, match="happened during the restore; nothing was changed"):
            undo.apply()
    assert run("DBSIZE") == 0


def test_failed_undo_lists_its_changes_and_a_repeat_finishes(operator):
    run = operator.run
    run("CONFIG SET maxmemory 20000 maxmemory-policy allkeys-lru :db1:maxmemory 0", "SELECT 1")
    event = operator.event("SET k " + "x" * 50_000, "KEYSPACE DROP :db1 DELETE")
    with patch.object(Comparison, "apply", side_effect=KeyboardInterrupt):
        output = operator.undo(event, code=130)
    assert "ran KEYSPACE CREATE :db1" in output
    assert "ran CONFIG SET :db1:maxmemory 0" in output
    operator.undo(event)
    assert run("STRLEN k") == 50_000


def test_newer_keyspace_is_replaced_whole_on_request_or_left_alone(operator):
    event = operator.event("SET a:old v", "FLUSHDB")
    operator.run("KEYSPACE CREATE a", "KEYSPACE CREATE b", "SET a:new v", "SET b:new v")
    assert "'a', which was created later" in operator.undo(event, code=1)
    assert "'b' is newer, and is left alone" in operator.undo(event, "--database", 0)
    assert sorted(operator.run("KEYS *")) == [b"a:old", b"b:new"]


def test_undo_writes_nothing_that_it_has_compared_after_a_swap(operator, monkeypatch):
    monkeypatch.setattr(differences, "COMPARED_KEYS", 1)
    event = operator.event("SELECT 6", "SET other v", "SELECT 5", "MSET a 1 b 2 c 3", "FLUSHDB")
    swap = before_call("read", 2, lambda: operator.run("SWAPDB 5 6"))
    with operator.plan(event) as undo, swap, pytest.raises(CommandError, match="swapped or dropped"):
        undo.apply()
    assert operator.run("KEYS *") == [b"other"]


@pytest.mark.slow
@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize("change", ["SWAPDB 5 6", "KEYSPACE DROP :db5 DELETE"])
@pytest.mark.parametrize("tool", ["undo", "restore", "import"])
def test_no_write_reaches_a_keyspace_that_has_replaced_the_target(operator, tool, change, reconnects):
    event = operator.event("SELECT 6", "SET k six", "SELECT 5", "SET k five", "FLUSHDB")
    send, pending = TargetLinks.send, [change]

    def send_late(links, database, commands, *rest):
        if pending and b"five" in commands[-1]:
            operator.event(pending.pop())
            operator.run("SET k other")
            if reconnects:
                links.close()
        return send(links, database, commands, *rest)

    def write():
        if tool == "undo":
            undo.apply()
        elif tool == "restore":
            LiveTarget(operator.url, "", 5).restore(undo.image, ":db5", no_bar)
        else:
            with closing(open_target(operator.url)) as target:
                target.put_string(5, b"k", 0, b"five")
                target.flush()

    failure = pytest.raises((CommandError, redis.RedisError))
    with operator.plan(event) as undo, patch.object(TargetLinks, "send", send_late), failure as raised:
        write()
    assert operator.run("GET k") == b"other"
    assert "swapped or dropped" in str(raised.value)


def test_import_does_not_merge_two_databases_that_are_swapped_between_them(operator):
    with closing(open_target(operator.url)) as target:
        target.put_string(5, b"k", 0, b"five")
        target.flush()
        operator.run("SWAPDB 5 6")
        with pytest.raises(redis.RedisError, match="swapped or dropped"):
            target.put_string(6, b"k", 0, b"six")


@pytest.mark.slow
def test_restore_as_a_keyspace_waits_until_that_exists(operator):
    event = operator.event("SET k v", "FLUSHDB")
    with (
        operator.plan(event) as undo,
        patch.object(migrations, "may_begin", wraps=migrations.may_begin) as gate,
    ):
        gate.return_value = False

        def end_other_migration(_seconds):
            gate.return_value = DEFAULT
            with operator.lock:
                operator.backup.cluster.run(100)

        with patch("time.sleep", end_other_migration):
            LiveTarget(operator.url, "old", 0).restore(undo.image, "default", no_bar)
        assert [b"old", b"active"] in [row[::3] for row in operator.run("KEYSPACE LIST")]
    assert operator.run("GET old:k") == b"v"


@pytest.mark.slow
@pytest.mark.parametrize("tool", ["undo", "restore", "import"])
def test_tool_waits_for_the_removal_of_a_dropped_keyspaces_shards(operator, tool):
    event = operator.event("KEYSPACE CREATE k", "SET k:a v", "KEYSPACE DROP k DELETE")
    blocked = patch.object(migrations, "blocks_creation", wraps=migrations.blocks_creation)
    with operator.plan(event) as undo, blocked as gate:
        gate.side_effect = chain([True, True], repeat(DEFAULT))
        if tool == "undo":
            undo.apply()
        elif tool == "restore":
            LiveTarget(operator.url, "k", 0).restore(undo.image, "k", no_bar)
        else:
            replies = [[b"k", b"raft", b"linearizable", b"active"]], b"{}"
            source = patch.object(comity_source, "_call", side_effect=replies)
            with closing(open_target(operator.url)) as target, source:
                comity_source.create_keyspaces(None, target)
                target.put_string(0, b"k:a", 0, b"v")
                target.flush()
    assert [b"k", b"active"] in [row[::3] for row in operator.run("KEYSPACE LIST")]
    assert operator.run("GET k:a") == b"v"


@pytest.mark.slow
def test_restore_gives_no_alias_to_another_index_of_the_same_name(operator):
    event = operator.event("SELECT 5", "FT.CREATE i SCHEMA n TAG", "FT.ALIASADD a i", "HSET d n 1", "FLUSHDB")
    operator.run("SELECT 6", "FT.CREATE i SCHEMA other TAG")
    with operator.plan(event) as undo:
        _, notes = LiveTarget(operator.url, "", 6).restore(undo.image, ":db5", no_bar)
    assert "index 'i' was not restored: another index has its name" in notes
    assert operator.run("FT.ALIASADD a i") == b"OK"


def test_undo_without_a_pin_says_how_to_revert_a_write_that_a_swap_has_overtaken(operator, monkeypatch):
    monkeypatch.setattr("comity.ops.transfer.pins.PIN", b"COMITY.UNKNOWN")
    event = operator.event("SELECT 6", "SET k six", "SELECT 5", "SET k five", "FLUSHDB")
    swap = before_call("put_cell", 1, lambda: operator.event("SWAPDB 5 6"))
    with operator.plan(event) as undo, swap, pytest.raises(CommandError, match=f"undo event {event + 1} "):
        undo.apply()
    operator.undo(event + 1)
    operator.undo(event)
    assert (operator.run("GET k"), operator.run("SELECT 6", "GET k")) == (b"five", b"six")


@pytest.mark.parametrize("command", ["FLUSHALL", "SWAPDB 5 9"])
def test_restore_as_a_database_fails_if_that_is_flushed_or_swapped_meanwhile(operator, command, monkeypatch):
    monkeypatch.setattr("comity.ops.restore.live_target.PROGRESS_KEYS", 1)
    event = operator.event("SELECT 5", "MSET a 1 b 2", "FLUSHDB")
    with operator.plan(event) as undo:
        source = undo.image, ":db5", no_bar
        with before_call("put_run", 2, lambda: operator.run("FLUSHDB")):
            assert LiveTarget(operator.url, "", 8).restore(*source) == ({":db8": 2}, [])
        change = before_call("put_run", 2, lambda: operator.run(command))
        with change, pytest.raises(CommandError, match="only partly restored") as raised:
            LiveTarget(operator.url, "", 9).restore(*source)
    assert ("run FLUSHDB" in str(raised.value)) == (command == "FLUSHALL")


@pytest.mark.slow
def test_restore_under_a_new_name_keeps_siblings(operator):
    operator.run("KEYSPACE CREATE k REPLICATION quorum OPTION conflicts siblings")
    operator.run("MGET k:a k:b")
    with operator.lock:
        operator.backup.do("MSET", "k:a", 1, "k:b", 1)
    operator.run("SET k:a 2 EX 1000", "DEL k:b")
    with operator.lock:
        image = operator.backup.image(operator.backup.moment())
    assert LiveTarget(operator.url, "old", 0).restore(image, "k", no_bar) == ({"old": 1}, [])
    assert operator.run("COMITY.SIBLINGS old:a") == [b"2", b"1"]
    assert operator.run("TTL old:a") > 0
    assert (operator.run("COMITY.SIBLINGS old:b"), operator.run("GET old:b")) == ([b"1"], None)


@pytest.mark.slow
@pytest.mark.parametrize("mode_since", ["", "raft"])
def test_undo_restores_siblings_or_reports_a_gap_beforehand(operator, mode_since):
    operator.run("KEYSPACE CREATE k REPLICATION quorum OPTION conflicts siblings")
    operator.run("MGET k:a k:b")
    with operator.lock:
        operator.backup.do("MSET", "k:a", 1, "k:b", 1)
    operator.run("SET k:a 2", "DEL k:b")
    event = operator.event("KEYSPACE DROP k DELETE")
    if mode_since:
        operator.run(f"KEYSPACE CREATE k REPLICATION {mode_since}")
    with operator.plan(event) as undo:
        (part,) = undo.parts
        assert ("siblings" in part.gap) == bool(mode_since)
        undo.apply()
    assert (part.is_restored, operator.run("GET k:a")) == (not mode_since, b"2")
    if not mode_since:
        assert [operator.run(f"COMITY.SIBLINGS k:{key}") for key in "ab"] == [[b"2", b"1"], [b"1"]]


@pytest.mark.parametrize("is_ignored", [False, True])
def test_undo_brings_back_a_leaderless_database_beside_a_memory_limit(operator, is_ignored):
    run = operator.run
    run("KEYSPACE CREATE :db1 REPLICATION quorum", "CONFIG SET :db1:maxmemory 0 maxmemory 1gb", "SELECT 1")
    if is_ignored:  # As an earlier release has accepted it.
        with patch.object(metadata_group, "check_settings"):
            run("CONFIG SET :db1:maxmemory 1mb")
    operator.undo(operator.event("SET k v", "KEYSPACE DROP :db1 DELETE"))
    assert (run("GET k"), run("CONFIG GET :db1:maxmemory")[1]) == (b"v", b"0")
