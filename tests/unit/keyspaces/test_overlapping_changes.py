"""A change of a keyspace waits, fails or is void, depending on what else has happened to the catalogue."""

import pytest
from msgspec.structs import replace

from comity.formats.versions import SUPPORTED
from comity.keyspaces import migrations
from comity.keyspaces.catalogue import EMPTY, ENGINE, DatabaseSwap, DesiredState, KeyspaceError, ShardRange

NEW = replace(EMPTY, format=SUPPORTED.newest)
RAFT = DesiredState(replication="raft", level="linearizable", replicas=1)


def begun(catalogue, name, **changes):
    catalogue = migrations.with_desired_state(catalogue, name, replace(RAFT, **changes))
    return migrations.begin(catalogue, name, lambda _: [1], {})


def finished(catalogue, name, **changes):
    return migrations.finish(migrations.cut_over(begun(catalogue, name, **changes), name, {}), name)


def may_begin(catalogue, name):
    return migrations.may_begin(migrations.with_desired_state(catalogue, name, RAFT), name)


@pytest.mark.parametrize(
    ("running", "while_copying", "while_clearing"),
    [("default", False, False), ("created", False, True), ("altered", True, True)],
)
def test_creation_waits_only_for_changes_that_read_default(running, while_copying, while_clearing):
    catalogue = begun(finished(NEW, "altered"), running)
    assert may_begin(catalogue, "new") == while_copying
    assert may_begin(migrations.cut_over(catalogue, running, {}), "new") == while_clearing


def test_limit_on_migrations_holds_up_all_but_a_new_database(monkeypatch):
    monkeypatch.setattr(migrations, "MAX_CONCURRENT_MIGRATIONS", 1)
    catalogue = begun(finished(finished(NEW, "a"), "b"), "a")
    assert [may_begin(catalogue, name) for name in ("b", "new", ":db1")] == [False, False, True]


def test_split_of_a_shard_that_was_replaced_is_rejected():
    catalogue = finished(NEW, "k")
    part = ShardRange(catalogue.shards["k"].groups, (b"m",))
    with pytest.raises(KeyspaceError, match="have changed"):
        begun(finished(catalogue, "k"), "k", part=part)


@pytest.mark.parametrize(
    "change", [{"drop": True}, {"drop": True, "replication": ENGINE}, {"part": ShardRange((9,))}]
)
def test_late_change_does_not_bring_back_a_dropped_database(change):
    assert begun(NEW, ":db1", **change) == NEW


def test_keyspace_cannot_be_created_while_database_0_is_being_swapped():
    assert may_begin(replace(NEW, swap=DatabaseSwap("request", 1, 2, ())), "k")
    with pytest.raises(KeyspaceError, match="SWAPDB"):
        begun(replace(NEW, swap=DatabaseSwap("request", 1, 0, ())), "k")


@pytest.mark.parametrize("drop", [False, True])
def test_only_a_drop_removes_the_search_indexes(drop):
    catalogue = replace(finished(NEW, "k"), indexes={"k": ()})
    assert ("k" not in finished(catalogue, "k", drop=drop).indexes) == drop


@pytest.mark.parametrize(
    ("name", "drop", "state"),
    [
        ("new", False, "creating"),
        ("k", False, "moving"),
        ("default", False, "moving"),
        ("k", True, "dropping"),
    ],
)
def test_state_names_the_running_change(name, drop, state):
    assert migrations.state_of(begun(finished(NEW, "k"), name, drop=drop), name) == state
