"""An upgrade reserves the keyspaces of etcd's stores, but not by itself while that would break something."""

import json

import pytest
from tests.support.etcd_stores import JOBS, KEY, contents, create_store, logged_in
from tests.support.memory_client import OK, Client
from tests.support.upgraded_cluster import NEW, WAIT_S, Upgraded, short_day  # noqa: F401

from comity.keyspaces.front_roster import roster_key
from comity.keyspaces.stores import fronts_key
from comity.ops.deploy import fronts

pytestmark = pytest.mark.slow
URL = "http://front:2379"


def is_reserved(admin, keyspace="etcd"):
    return json.loads(admin(f"KEYSPACE INFO {keyspace}")).get("is_reserved")


@pytest.mark.parametrize("node", [1, 2])
def test_finalizing_reserves_each_store_and_nothing_else(node):
    admin = Client(Upgraded(), node)
    assert admin("KEYSPACE CREATE etcd REPLICAS 1 NODES 1 SPAREDFROM all") == OK
    for name, mark in (("imported", "all"), ("mixed", "all"), ("plain", "all"), ("flushed", "none")):
        assert admin(f"KEYSPACE CREATE {name} SPAREDFROM {mark}") == OK
    admin.pipeline(
        f"REV.OPEN {KEY} cluster 0 NEW", "SET etcd:other v", "SET plain:map v", "SET mixed:other v"
    )
    admin.pipeline(*(f"REV.PUT {name}:map a v" for name in ("imported", "mixed", "flushed")))
    before = contents(admin)
    assert "finalize" in admin("KEYSPACE RESERVE etcd")
    assert "finalize" in admin("CONFIG SET etcd:comity-spared-from reserved")
    for rule in ("+rev.copying", "-keyspace|reserve"):
        assert "a rule on" in admin(f"ACL SETUSER tool {rule}")
    assert admin(["ACL", "SETUSER", "front", *fronts.RULES]) == OK
    assert is_reserved(admin) is None

    assert admin("COMITY.FINALIZE") == NEW.newest
    names = "etcd", "imported", "mixed", "plain", "flushed"
    assert [name for name in names if is_reserved(admin, name)] == ["etcd", "imported"]
    assert contents(admin) == before
    assert admin.pipeline("REV.COPYING", "RENAME etcd:other other", "GET other") == [OK, OK, b"v"]


def test_upgrade_waits_for_all_that_the_reservation_would_break():
    cluster = Upgraded(1)
    admin = Client(cluster)
    create_store(admin, is_reserved=False)
    for name, rules in (("jobs", JOBS), ("vault", "~* +@revmap"), ("patroni", f"~{KEY} +@revmap")):
        logged_in(admin, name, rules)
    admin.pipeline(["HSET", fronts_key("etcd"), URL, "name"], "SET etcd:other v")
    assert not cluster.finalizes_within(WAIT_S + 30)
    waits_for = cluster.upgrade().waits_for
    assert [each in waits_for for each in (URL, "(jobs, vault)", "the other keys")] == [True] * 3

    remedies = [
        ["HSET", roster_key("etcd"), URL, "name"],
        "DEL etcd:other",
        "ACL SETUSER jobs -@revmap",
        f"ACL SETUSER vault (~{KEY} +@revmap)",
    ]
    for remedy in remedies:
        assert not cluster.finalizes_within(12)
        assert admin(remedy) in (1, OK)
    assert cluster.finalizes_within(15)
    assert is_reserved(admin)
