"""`comity restore --as` and `--as-database` overwrite nothing, and report what has not arrived."""

import json
from functools import partial
from unittest.mock import patch

import pytest
import redis
from tests.support.cli_output import output_of
from tests.support.operated_node import before_call, operated

from comity.backup.errors import format_time
from comity.node.runtime.messages.backup import Progress
from comity.ops.restore import live_target, restore
from comity.ops.transfer.connection import BulkConnection
from comity.ops.transfer.target import Target

pytestmark = pytest.mark.no_processes


@pytest.fixture
def operator(monkeypatch):
    with operated(monkeypatch) as server:
        yield server


def back_up(operator, *commands):
    operator.run(*commands)
    with operator.lock:
        return operator.backup.moment()


def restored(options, *more, code=0):
    return output_of("restore", "file:///unused", *options.split(), *more, code=code)


def notes_of(options):
    return json.loads(restored(options, "--json"))["notes"]


def test_restore_rejects_a_missing_source_and_an_occupied_target(operator, monkeypatch):
    back_up(operator, "KEYSPACE CREATE named", "MSET k old used:k mine", "SELECT 1", "SET k mine")
    for options, reason in {
        "--database 0 --as-database 1": "database 1 is not empty",
        "--database 0 --as named": "keyspace 'named' already exists",
        "--database 0 --as used": "keys with the prefix 'used:' already exist",
        "--database 0 --as new": "Pass --keyspace default in place of --database 0",
        "--database 7 --as new": "database 7 is not in this recovery point",
        "--keyspace x --as new": "keyspace 'x' is not in this recovery point",
    }.items():
        assert reason in restored(options, code=2)
    monkeypatch.setattr(restore, "trim_heap", partial(operator.run, "SELECT 2", "SET k during-the-replay"))
    assert "database 2 is not empty" in restored("--keyspace default --as-database 2", code=2)
    assert operator.run("GET k") == b"during-the-replay"
    assert operator.run("SELECT 1", "GET k") == operator.run("SELECT 0", "GET used:k") == b"mine"


def test_restore_does_not_write_to_a_keyspace_that_was_created_during_the_replay(operator, monkeypatch):
    back_up(operator, "SET k old")
    monkeypatch.setattr(restore, "trim_heap", partial(operator.run, "KEYSPACE CREATE new", "SET new:k mine"))
    assert "keyspace 'new' already" in restored("--database 0 --as new", code=2)
    assert operator.run("GET new:k") == b"mine"


def test_restore_copies_values_shards_and_indexes_and_names_what_differs(operator):
    run, large = operator.run, b"x" * 200_000
    run("KEYSPACE CREATE named", "KEYSPACE CREATE :db1 SHARDS 2", "SET k v", "SELECT 1")
    back_up(operator, "FT.CREATE i SCHEMA n TAG", "HSET d n 1", ["SET", "large", large])
    assert notes_of("--database 1 --as-database 2") == []
    assert (run("SELECT 2", "FT.SEARCH i @n:{1} NOCONTENT"), run("GET large")) == ([1, b"d"], large)
    assert len(operator.backup.cluster.hosts[1].metadata_group.catalogue.groups_of(":db2")) == 2
    assert "index 'i' does not cover the keys" in restored("--database 1 --as copy")
    run("KEYSPACE CREATE :db3 REPLICATION gossip")
    assert notes_of("--keyspace default --as-database 3") == [
        "database 3 existed, and keeps its replication mode and shards"
    ]
    assert run("SELECT 3", "GET k") == b"v"


def test_restore_writes_lost_keys_again_and_reports_evicted_ones(operator):
    back_up(operator, "MSET a 1 b 2")
    with patch.object(Target, "detect_lost_writes", lambda _: operator.run("DEL lost:a")):
        assert notes_of("--database 0 --as lost") == []
    assert operator.run("GET lost:a") == b"1"
    with before_call("detect_lost_writes", 1, lambda: operator.run("DEL used:a")):
        restored("--database 0 --as used")  # Without a limit, only an application can have deleted it.
    operator.run("CONFIG SET maxmemory 1gb")
    with before_call("detect_lost_writes", 1, lambda: operator.run("SELECT 1", "DEL a")):
        assert "1 keys were evicted" in restored("--database 0 --as-database 1", code=1)


def test_restore_stops_when_its_target_is_flushed_swapped_or_not_created(operator, monkeypatch):
    monkeypatch.setattr(live_target, "PROGRESS_KEYS", 1)
    monkeypatch.setattr(live_target, "WATCH_KEYS", 2)
    monkeypatch.setattr("comity.ops.transfer.pins.PIN", b"COMITY.UNKNOWN")
    back_up(operator, "MSET a 1 b 1 c 1 d 1 e 1")
    with before_call("put_run", 2, lambda: operator.run("SELECT 1", "FLUSHDB")):
        assert "during the restore; run FLUSHDB" in restored("--database 0 --as-database 1", code=1)
    assert operator.run("DBSIZE") <= 1
    with before_call("put_run", 2, lambda: operator.run("SWAPDB 1 2")):
        assert "may have gone to the other database" in restored("--database 0 --as-database 2", code=1)
    monkeypatch.setattr(live_target, "create_keyspace", lambda *_, mark: None)
    assert "could not be created" in restored("--database 0 --as new", code=1)
    assert operator.run("SELECT 0", "KEYS new:*") == []


def test_only_the_backup_that_is_restored_can_vouch_for_an_idle_period(operator):
    at_ms = back_up(operator, "SET k v").at_ms + 60_000
    own, other = (Progress(target=url, newest_ms=at_ms) for url in (operator.backup.archive.url, "other"))
    for database, progress in enumerate((own, other, None), 1):
        with patch.object(restore, "backup_progress", return_value=progress):
            output = restored(f"--database 0 --as-database {database}", "--at", format_time(at_ms))
        assert ("no data changed" in output) == (progress is own)


def test_restore_keeps_siblings_or_says_that_it_has_not(operator):
    run, warning, call = operator.run, "siblings were not restored for 1 of the keys", BulkConnection.call
    run("KEYSPACE CREATE k REPLICATION quorum OPTION conflicts siblings", "MGET k:a k:b")
    with operator.lock:
        operator.backup.do("MSET", "k:a", 1, "k:b", 1)
    back_up(operator, "SET k:a 2", "DEL k:b")
    assert "siblings were not" not in restored("--keyspace k --as whole")
    assert (run("COMITY.SIBLINGS whole:a"), run("COMITY.SIBLINGS whole:b")) == ([b"2", b"1"], [b"1"])

    with before_call("take_connection", 1, lambda: run("GET used:a", "SET used:a mine")):
        assert warning in restored("--keyspace k --as used", code=1)
    assert run("COMITY.SIBLINGS used:a") == [b"mine"]

    run("KEYSPACE CREATE :db1")
    assert "--drop-siblings" in restored("--keyspace k --as-database 1", code=2)
    assert "siblings were not restored for 2" in restored("--keyspace k --as-database 1 --drop-siblings")

    def answering_set(reply):
        return patch.object(BulkConnection, "call", lambda *args: reply if args[1] == b"SET" else call(*args))

    with answering_set(b"OK"):
        assert "siblings were not restored for 2" in restored("--keyspace k --as lost", code=1)
    with answering_set(redis.ResponseError("no room")):
        assert "only partly restored: no room" in restored("--keyspace k --as full", code=1)
