"""`comity restore --before` changes only what its preview has shown, and reports what it has not restored."""

import json
from unittest.mock import patch

import pytest
import redis
from tests.support.operated_node import before_call, operated

from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.ops.errors import CommandError
from comity.ops.restore import undo as undo_module
from comity.ops.restore import undo_lock
from comity.ops.restore.undo import Undo

pytestmark = pytest.mark.no_processes


@pytest.fixture
def operator(monkeypatch):
    with operated(monkeypatch) as server:
        yield server


def test_undo_changes_nothing_unless_it_has_the_event_its_backup_and_the_lock(operator):
    event = operator.event("SET k old", "FLUSHDB")
    operator.run("SET k later")
    assert "there is no event 9" in operator.undo(9, code=2)
    assert "there was no database 7" in operator.undo(event, "--database", 7, code=2)
    assert "there was no named keyspace x" in operator.undo(event, "--keyspace", "x", code=2)
    with patch.object(operator.backup.archive, "list_packs", dict):
        assert "no recovery point before event" in operator.undo(event, code=2)
    with patch.object(undo_lock, "connect", side_effect=redis.ConnectionError):
        assert "cannot list the clients" in operator.undo(event, code=1)
    operator.run(f"CONFIG SET {CLUSTER_ID_SETTING} other")
    assert "the backup of another cluster" in operator.undo(event, code=2)
    assert operator.run("GET k") == b"later"


def test_writes_after_the_preview_are_kept_and_make_the_undo_incomplete(operator):
    event = operator.event("MSET missing old same old shown old unshown old", "FLUSHDB")
    operator.run("MSET same old shown later created later")
    with operator.plan(event) as undo:
        (part,) = undo.parts
        assert (part.missing, part.replaced, part.deleted) == (2, {b"shown"}, {b"created"})
        operator.run("MSET unshown later new later")
        undo.apply()
    assert (sorted(part.skipped), part.differing, part.is_restored) == ([b"new", b"unshown"], [], False)
    assert operator.run("MGET missing same shown unshown new created") == [b"old"] * 3 + [b"later"] * 2 + [
        None
    ]


def test_index_after_the_preview_is_kept_and_a_missing_alias_comes_back(operator):
    event = operator.event("FT.CREATE i SCHEMA n TAG", "FT.ALIASADD a i", "HSET d n 1", "FLUSHDB")
    with operator.plan(event) as undo:
        operator.run("FT.CREATE i SCHEMA other TAG")
        undo.apply()
    assert (undo.parts[0].warnings, undo.parts[0].is_restored) == (["index 'i' was not restored"], False)
    operator.run("FT.SEARCH i @other:{x}", "FT.DROPINDEX i", "FT.CREATE i SCHEMA n TAG")
    operator.undo(event)
    assert operator.run("FT.SEARCH a @n:{1} NOCONTENT") == [1, b"d"]


def test_key_that_has_expired_since_the_event_loses_its_later_value(operator):
    event = operator.event("SET k old EX 1000", "FLUSHDB")  # The node's clock is years behind.
    operator.run("SET k later")
    assert "1 later key to delete" in operator.undo(event)
    assert operator.run("DBSIZE") == 0


def test_key_about_to_expire_may_be_missing_but_not_different(operator, monkeypatch):
    monkeypatch.setattr(undo_module, "CLOCK_MARGIN_MS", 1 << 44)
    event = operator.event(*(f"SET {key} old PXAT {1 << 43}" for key in ("gone", "changed")), "FLUSHDB")
    monkeypatch.setattr(Undo, "_restore_indexes", lambda *_: operator.run("DEL gone", "SET changed later"))
    assert json.loads(operator.undo(event, "--json", code=1))["parts"][0]["differing"] == ["changed"]


def test_undo_ignores_what_has_happened_to_other_keyspaces(operator):
    event = operator.event(
        *(f"KEYSPACE CREATE {name} SPAREDFROM all" for name in "ab"), "SET k old", "FLUSHDB"
    )
    operator.event("SET k later", "SET a:k later", "KEYSPACE DROP b DELETE")
    assert json.loads(operator.undo(event, "--json"))["notes"] == []
    assert (operator.run("GET k"), operator.run("GET a:k")) == (b"old", b"later")


def test_undo_of_a_swap_can_include_a_third_database(operator):
    event = operator.event("SET k 0", "SELECT 1", "SET k 1", "SELECT 2", "SET k 2", "SWAPDB 1 2")
    operator.run("SELECT 0", "SET new later")
    with operator.plan(event, 0, 1, 2) as undo:
        undo.apply()
    assert [(part.written, part.is_restored) for part in undo.parts] == [(1, True), (0, True), (0, True)]
    assert [operator.run(f"SELECT {each}", "GET k") for each in range(3)] == [b"0", b"1", b"2"]


def test_undo_rejects_a_database_whose_keyspace_has_another_number_now(operator):
    event = operator.event("SELECT 6", "SET k six", "SELECT 5", "SET k five", "FLUSHDB")
    operator.event("SWAPDB 5 6", "KEYSPACE DROP :db6 DELETE")
    assert "run SWAPDB 5 6 first; nothing was changed" in operator.undo(event, code=1)


def test_undo_stops_writing_at_another_flush(operator, monkeypatch):
    monkeypatch.setattr(undo_module, "WATCH_KEYS", 2)
    event = operator.event("MSET a 1 b 1 c 1 d 1 e 1", "FLUSHDB")
    flush = before_call("put_cell", 2, lambda: operator.run("FLUSHDB"))
    with operator.plan(event) as undo, flush, pytest.raises(CommandError, match="up to 2 keys changed"):
        undo.apply()


def test_undo_of_a_repeated_flush_returns_to_before_the_first(operator):
    event = operator.event("SET k old", "FLUSHDB")
    operator.event("FLUSHDB")
    assert "only repeated this flush" in operator.undo(event + 1)
    assert operator.run("GET k") == b"old"
