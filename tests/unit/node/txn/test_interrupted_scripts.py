"""A long script's keys move, or the script is killed, between two of its slices."""

import pytest
from tests.support.memory_client import OK, Client
from tests.unit.node.txn.forms import distant_tags, multi, prepare, script, single_node

from comity.node.txn.lua import long_scripts
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS

pytestmark = pytest.mark.slow


@pytest.fixture(params=["REPLICAS 1", "SHARDS 2"])
def admin(request, monkeypatch):
    limits = LONG_SCRIPT_LIMITS._replace(slice_work=10_000, slice_seconds=60)
    monkeypatch.setattr(long_scripts, "LONG_SCRIPT_LIMITS", limits)
    return single_node(f"KEYSPACE CREATE :db1 {request.param}", "KEYSPACE CREATE :db2", "SELECT 1")


def slow_increment(a, b):
    """Return a script that is long only while the counters are missing."""
    return script(f"INCR {a}", f"INCR {b}", then="if results[1] == 1 then for _ = 1, 4e6 do end end")


def running(admin, *commands):
    client = Client(admin.cluster, 1, 1)
    client.send(*commands)
    assert len(client.receive(len(commands), within_ms=10)) == len(commands) - 1
    return client


@pytest.mark.parametrize("change", ["SWAPDB 1 2", "KEYSPACE ALTER :db1 SHARDS 3"])
def test_script_runs_again_where_its_keys_are_now(admin, change):
    a, b = distant_tags(admin, 1)
    client = running(admin, slow_increment(a, b))
    prepare(admin, change, f"SET {a} 10", f"SET {b} 20")
    assert client.receive() == [[11, 21]]
    assert admin.pipeline(f"MGET {a} {b}", "SELECT 2", "DBSIZE") == [[b"11", b"21"], OK, 0]


@pytest.mark.parametrize("change", ["SWAPDB 1 2", "KEYSPACE ALTER :db1 SHARDS 3"])
def test_change_of_a_watched_key_is_not_lost_with_its_group(admin, change):
    client = running(admin, "WATCH w", *multi(slow_increment(*distant_tags(admin, 1))))
    prepare(admin, "SET w 1", "DEL w", change)
    assert client.receive() == [None]
    assert admin("DBSIZE") == 0


def test_killed_script_has_no_effect(admin):
    client = running(admin, slow_increment(*distant_tags(admin, 1)))
    assert admin("SCRIPT KILL") == OK
    assert client.receive()[0].startswith("ERR Script killed")
    assert admin("DBSIZE") == 0
