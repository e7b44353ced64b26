"""A node that restarts without a majority, and the changes that it has missed."""

import pytest
from msgspec.structs import replace
from tests.support.memory_cluster import Cluster
from tests.support.waiting import run_until

from comity.keyspaces import catalogue
from comity.node.runtime.turn import Turn

pytestmark = pytest.mark.slow

OK, VALUE = b"+OK\r\n", b"$1\r\nv\r\n"
ENGINE = "engine URL simulated://backend"
MODES = ["gossip SHARDS 2", "quorum OPTION r 1 OPTION w 1"]


class Site(Cluster):
    """A cluster whose third node restarts."""

    is_storage_stuck = False

    def turned(self, node: int, turn: Turn) -> None:
        if node == 3 and self.is_storage_stuck and turn.jobs:
            turn.jobs.clear()

    def ask(self, node: int, command: str) -> bytes:
        return self.call(node, tuple(command.split()), within_ms=8000)

    def create(self, mode: str) -> Site:
        self.elect()
        assert self.ask(1, f"KEYSPACE CREATE k REPLICATION {mode}") == OK
        assert self.ask(3, "SET k:a v") == OK
        self.settle()
        return self

    def settle(self) -> None:
        run_until(self.run, lambda: not self.hosts[1].metadata_group.catalogue.migrations)

    def restart_alone(self) -> None:
        if 3 in self.hosts:
            self.kill(3)
        self.is_storage_stuck, self.cut = False, {(1, 3), (2, 3), (3, 1), (3, 2)}
        self.start(3)
        self.run(4000)

    def heal(self) -> None:
        self.cut.clear()
        run_until(self.run, lambda: self.hosts[3].metadata_group.ready)
        self.settle()


@pytest.mark.ci_cases("engine URL simulated://backend", "quorum OPTION r 1 OPTION w 1")
@pytest.mark.parametrize("mode", [*MODES, ENGINE])
def test_lone_node_serves_and_its_writes_reach_the_others(mode: str) -> None:
    site = Site().create(mode)
    site.restart_alone()
    assert (site.ask(3, "GET k:a"), site.ask(3, "SET k:b v")) == (VALUE, OK)
    shown = site.hosts[3].readiness.availability()
    assert (shown["k"].is_faulty, shown["default"].is_faulty) == (False, True)
    site.heal()
    run_until(site.run, lambda: site.ask(1, "GET k:b") == VALUE)


def test_lone_paxos_replica_serves_only_eventual_reads() -> None:
    site = Site().create("paxos CONSISTENCY eventual")
    site.restart_alone()
    assert site.ask(3, "GET k:a") == VALUE
    assert site.ask(3, "SET k:a w").startswith(b"-")


def test_other_keyspaces_and_unknown_prefixes_stay_closed() -> None:
    site = Site().create("gossip")
    assert site.ask(1, "KEYSPACE CREATE p REPLICATION primary-backup OPTION mode async NODES 3,1,2") == OK
    assert site.ask(1, "CONFIG SET slowlog-max-len 5") == OK  # This syncs the catalogue.
    site.run(500)
    site.restart_alone()
    assert site.ask(1, "KEYSPACE CREATE new REPLICATION gossip NODES 1,2 REPLICAS 2") == OK
    for command in ("SET p:a v", "SET new:a v", "DBSIZE"):
        assert site.ask(3, command).startswith(b"-LOADING")


def test_catalogue_of_an_earlier_format_is_not_used(monkeypatch) -> None:
    site, at_floor = Site().create("gossip"), catalogue.at_floor
    site.hosts[3].jobs.sync_soon()
    site.run(100)
    monkeypatch.setattr(catalogue, "at_floor", lambda stored: at_floor(replace(stored, format=10)))
    site.restart_alone()
    assert site.ask(3, "GET k:a").startswith(b"-LOADING")


def test_node_that_finds_a_majority_never_serves_a_dropped_keyspace() -> None:
    site = Site().create("gossip")
    site.kill(3)
    site.ask(1, "KEYSPACE DROP k DELETE")
    site.settle()
    site.start(3)
    assert site.ask(3, "GET k:a") != VALUE
    site.run(4000)
    assert site.ask(3, "GET k:a") == b"$-1\r\n"


def test_crash_does_not_undo_a_drop() -> None:
    site = Site().create("gossip")
    assert site.ask(3, "KEYSPACE DROP k DELETE") == OK
    site.restart_alone()
    assert site.ask(3, "GET k:a").startswith(b"-")


def test_missed_drop_revives_nothing_in_a_new_keyspace_of_that_name() -> None:
    site = Site().create("gossip")
    site.restart_alone()
    site.ask(1, "KEYSPACE DROP k DELETE")
    site.settle()
    assert site.ask(1, "KEYSPACE CREATE k REPLICATION gossip NODES 1,2 REPLICAS 2") == OK
    assert site.ask(3, "SET k:b v") == OK
    site.heal()
    site.run(2000)
    assert {site.ask(node, "EXISTS k:a k:b") for node in site.hosts} == {b":0\r\n"}


@pytest.mark.parametrize("mode", MODES)
def test_replica_that_has_handed_over_acknowledges_no_write(mode: str) -> None:
    site = Site().create(mode)
    site.is_storage_stuck = True
    site.ask(1, "KEYSPACE ALTER k REPLICAS 2 NODES 1,2")
    site.run(2000)
    site.restart_alone()
    assert site.ask(3, "SET k:b v").startswith(b"-LOADING")
    assert not site.hosts[3].readiness.availability()["k"].writes


@pytest.mark.parametrize("mode", MODES)
def test_freeze_that_a_crash_makes_the_node_forget_loses_no_write(mode: str) -> None:
    site = Site().create(mode)
    site.is_storage_stuck = True
    site.ask(1, "KEYSPACE ALTER k REPLICATION raft")
    site.run(2000)
    site.restart_alone()
    assert site.ask(3, "SET k:b v") == OK
    site.heal()
    run_until(site.run, lambda: site.ask(1, "GET k:b") == VALUE)


def test_backend_rejects_a_node_that_missed_a_migration() -> None:
    site = Site().create(ENGINE)
    site.kill(3)
    site.ask(1, "KEYSPACE ALTER k REPLICATION raft")
    site.settle()
    assert site.ask(1, "SET k:a new") == OK
    site.restart_alone()
    for command in ("GET k:a", "SET k:a stale"):
        assert site.ask(3, command).startswith(b"-TRYAGAIN")


def test_lone_node_does_not_evict_for_a_limit_that_may_have_been_lifted() -> None:
    site = Site().create("gossip")
    assert site.ask(3, "CONFIG SET k:maxmemory 100kb k:maxmemory-policy allkeys-lru") == OK
    site.run(100)
    site.restart_alone()
    keys = [f"k:{number}" for number in range(20)]
    for key in keys:
        assert site.ask(3, f"SET {key} {'v' * 10_000}") == OK
    site.run(3000)
    assert site.ask(3, f"EXISTS {' '.join(keys)}") == b":20\r\n"


def test_stored_users_apply() -> None:
    site = Site().create("gossip")
    for rules in ("reader on >secret ~k:* +get +set", "reader -set"):
        assert site.ask(1, f"ACL SETUSER {rules}") == OK
    site.restart_alone()
    client = site.connect(3)
    site.send(3, client, ("AUTH", "reader", "secret"), ("GET", "k:a"), ("SET", "k:a", "w"))
    site.run(100)
    assert site.received(3, client).startswith(OK + VALUE + b"-NOPERM")
    assert site.ask(3, "AUTH reader wrong").startswith(b"-")
    assert site.ask(3, "GET plain").startswith(b"-CLUSTERDOWN")


def test_lone_node_serves_all_keys_of_a_leaderless_database() -> None:
    site = Site()
    site.elect()
    for command in (("SET", "user:1", "v"), ("KEYSPACE", "ALTER", ":db1", "REPLICATION", "gossip")):
        site.send(1, site.connect(1), ("SELECT", 1), command)
        site.run(2000)
    site.restart_alone()
    client = site.connect(3)
    site.send(3, client, ("SELECT", 1), ("GET", "user:1"), ("SET", "user:2", "v"), ("DBSIZE",))
    site.run(100)
    assert site.received(3, client) == OK + VALUE + OK + b":2\r\n"


def test_crash_does_not_undo_a_write_block() -> None:
    site = Site().create("gossip")
    assert site.ask(1, "COMITY.WRITES BLOCK") == OK
    site.restart_alone()
    assert site.ask(3, "SET k:a w").startswith(b"-READONLY")


def test_first_password_is_not_confirmed_by_a_node_that_could_forget_it() -> None:
    site = Site().create("gossip")
    site.is_storage_stuck = True
    reply = site.call(1, ("ACL", "SETUSER", "default", "resetpass", ">secret"), within_ms=60_000)
    assert reply.startswith(b"-")
    assert b"3" in reply


def test_stuck_disk_does_not_block_later_changes_of_users_or_keyspaces() -> None:
    site = Site().create("gossip")
    assert site.ask(1, "ACL SETUSER reader on >secret ~k:* +get") == OK
    site.is_storage_stuck = True
    assert site.ask(1, "ACL DELUSER reader") == b":1\r\n"
    assert site.ask(1, "KEYSPACE CREATE other") == OK
