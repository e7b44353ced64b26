"""A follower's use of a comity cluster: the write block, and a standby with its definitions and lag."""

import json

import pytest
import redis
from msgspec.structs import replace
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import OK, Client, started

from comity.keyspaces.catalogue import Catalogue, WriteState
from comity.node.auth.write_gate import STANDBY
from comity.ops.follow import comity_block
from comity.ops.follow.mirror import mirror_keyspaces
from comity.ops.follow.source import WritesNotBlockedError
from comity.ops.follow.standby import RECHECK_S, Standby, StandbyError, promote


def caller(client):
    def call(*words):
        reply = client(words, within_ms=15_000)
        return redis.ResponseError(reply.removeprefix("ERR ")) if isinstance(reply, str) else reply

    return call


def admin_of(nodes=1):
    cluster = started(nodes)
    return Client(cluster, cluster.elect())


def catalogue(client):
    client.cluster.run(1000)
    return client.cluster.hosts[client.node].metadata_group.catalogue


def claimed(admin, source="east", replace=False, login=(), source_promoted_ms=0, directories=()):
    client = Client(admin.cluster, admin.node)
    standby = Standby(caller(client), source, replace, lambda: admin.cluster.now_ns / 1e9)
    assert set(client.pipeline(*login, standby.handshake)) == {OK}
    standby.claim()
    writes = WriteState(promoted_ms=source_promoted_ms)
    standby.claim(Catalogue(writes=writes, directories=dict(enumerate(directories, 1))))
    return standby


def setting(client, name):
    return client(f"CONFIG GET {name}")[1].decode()


def run(client, *commands):
    for command in commands:
        assert client(command) in (OK, 1), command


@pytest.mark.slow
def test_block_that_a_node_does_not_confirm_is_lifted_again():
    admin = admin_of(3)
    call, other = caller(admin), admin.node % 3 + 1
    admin.cluster.hosts[other].reconciler.write_drain._poll_quiet = lambda: False
    with pytest.raises(WritesNotBlockedError, match=f"not confirmed by node {other}"):
        comity_block.block(call)
    admin.cluster.kill(other)
    with pytest.raises(WritesNotBlockedError, match=f"no reply from node {other}"):
        comity_block.block(call)
    assert admin("SET k 1") == OK
    admin.cluster.start(other)
    comity_block.block(call)
    assert comity_block.is_blocked(call)
    assert b"writes:blocked" in admin("INFO comity")
    assert (comity_block.lift(call), comity_block.lift(call)) == (True, False)


@pytest.mark.slow
def test_standby_follows_changes_of_keyspaces_and_settings():
    source, admin = admin_of(3), admin_of()
    run(
        source,
        "CONFIG SET databases 30 timeout 900 comity-allow 10.0.0.0/8 comity-requests-per-user 5000",
        "KEYSPACE CREATE orders SHARDS 2",
        "KEYSPACE CREATE cache REPLICATION gossip",
        "KEYSPACE CREATE :db20 REPLICATION chain",
        "CONFIG SET orders:comity-changes yes orders:maxmemory 1gb",
        "COMITY.WRITES BLOCK",
    )
    run(admin, "CONFIG SET comity-alerts-off slow-disk slowlog-max-len 5")
    standby = claimed(admin)
    assert standby.mirror(catalogue(source)) == []
    assert admin("KEYSPACE LIST") == source("KEYSPACE LIST")
    assert len(json.loads(admin("KEYSPACE INFO orders"))["shards"]) == 2
    names = "timeout", "slowlog-max-len", "orders:comity-changes", "comity-allow", "comity-alerts-off"
    assert [setting(admin, name) for name in names] == ["900", "128", "yes", "", "slow-disk"]
    assert (setting(admin, "comity-requests-per-user"), admin("SET k 1")) == ("0", STANDBY)

    version = catalogue(admin).version
    admin.cluster.now_ns += int(RECHECK_S * 1e9)
    assert (standby.mirror(catalogue(source)), catalogue(admin).version) == ([], version)

    run(source, "COMITY.WRITES LIFT", "KEYSPACE DROP cache DELETE", "CONFIG SET timeout 0")
    run(source, "KEYSPACE ALTER orders SHARDS 3 CONSISTENCY sequential", "KEYSPACE ALTER default SHARDS 2")
    assert standby.mirror(catalogue(source)) == []
    shard_maps = catalogue(admin).shard_maps()
    assert admin("KEYSPACE LIST") == source("KEYSPACE LIST")
    assert [len(shard_maps[name].groups) for name in ("orders", "default")] == [3, 2]
    assert standby.promote(5) == []
    names = "timeout", "comity-requests-per-user", "orders:maxmemory"
    assert [setting(admin, name) for name in names] == ["0", "5000", str(1 << 30)]
    assert admin("SET k 1") == OK


@pytest.mark.slow
def test_plain_follow_creates_keyspaces_by_database_and_keeps_the_others():
    source, admin = admin_of(), admin_of()
    run(source, "KEYSPACE CREATE :db1 REPLICATION chain", "SWAPDB 1 2")
    run(admin, "KEYSPACE CREATE own")
    assert mirror_keyspaces(caller(admin), catalogue(source)) == []
    modes = {name: mode for name, mode, _, _ in admin("KEYSPACE LIST")}
    assert modes == {b"default": b"raft", b"own": b"raft", b":db1": b"raft", b":db2": b"chain"}


@pytest.mark.slow
def test_standby_keeps_its_open_byzantine_keyspace():
    cluster = ByzantineCluster(open_=True)
    cluster.run(2000)
    assert mirror_keyspaces(caller(Client(cluster)), Catalogue(), exactly=True) == []


def test_standby_gets_the_users_of_its_source_without_locking_out_the_follower():
    source, admin = admin_of(), admin_of()
    run(admin, "ACL SETUSER follower on >here ~* +@all", "ACL SETUSER stale on >x")
    standby = claimed(admin, login=["AUTH follower here"])
    assert (standby.mirror(catalogue(source)), len(admin("ACL USERS"))) == ([], 3)
    run(
        source,
        ("ACL", "SETUSER", "app", "on", ">secret", "~app:*", "+get", "(~other:* +set)"),
        "ACL SETUSER follower off",
        "ACL SETUSER default resetpass >root",
    )
    (problem,) = standby.mirror(catalogue(source))
    assert "'follower' differs" in problem
    assert admin("ACL USERS") == [b"app", b"default", b"follower"]
    assert [admin(f"ACL GETUSER {name}") == source(f"ACL GETUSER {name}") for name in ("app", "default")] == [
        True
    ] * 2
    assert Client(admin.cluster)("AUTH follower here") == OK
    run(source, "ACL DELUSER app")
    assert (standby.mirror(catalogue(source)), admin("ACL USERS")) == ([], [b"default", b"follower"])


@pytest.mark.slow
def test_cluster_becomes_a_standby_only_once_no_member_can_miss_it():
    cluster = started()
    admin = Client(cluster, cluster.elect())
    cluster.kill(absent := admin.node % 3 + 1)
    with pytest.raises(StandbyError, match=f"node {absent}"):
        claimed(admin)
    assert admin("SET k 1") == OK
    cluster.start(absent)
    cluster.run(200)
    claimed(admin)
    cluster.kill(absent)
    claimed(admin)
    cluster.start(absent)
    assert Client(cluster, absent)("SET k 2").startswith("READONLY")


def test_promoted_cluster_rejects_a_restarted_follower_even_while_it_is_blocked():
    admin = admin_of()
    standby = claimed(admin)
    standby.report(7)
    with pytest.raises(StandbyError, match="followed at east"):
        claimed(admin, "west")
    assert promote(caller(admin)) == 7
    admin.cluster.run(600)
    with pytest.raises(StandbyError, match="promoted"):
        standby.report(8)
    comity_block.block(caller(admin))
    comity_block.lift(caller(admin))
    with pytest.raises(StandbyError, match="promoted"):
        claimed(admin, replace=True)
    comity_block.block(caller(admin))
    with pytest.raises(StandbyError, match="blocked"):
        claimed(admin, "west")
    with pytest.raises(StandbyError, match="CLAIM operator east"):
        claimed(admin, replace=True)
    run(admin, "COMITY.WRITES CLAIM operator east")
    claimed(admin)
    assert admin("SET k 1") == STANDBY


def test_promoted_cluster_follows_its_old_source_again_after_a_cutover_back():
    admin = admin_of()
    claimed(admin).promote(7)
    comity_block.block(caller(admin))
    promoted_ms = comity_block.write_state(caller(admin)).promoted_ms
    with pytest.raises(StandbyError, match="promoted"):
        claimed(admin, replace=True, source_promoted_ms=promoted_ms - 1)
    claimed(admin, replace=True, source_promoted_ms=promoted_ms + 1)
    assert admin("SET k 1") == STANDBY


def test_source_is_recognized_by_its_data_and_not_by_its_address():
    admin = admin_of()
    call = caller(admin)
    claimed(admin, directories=["b"]).report(7)
    with pytest.raises(StandbyError, match="another cluster"):
        claimed(admin, directories=["new"])
    standby = claimed(admin, "backup of east", directories=["a", "b"])
    assert comity_block.write_state(call).as_of_ms == 7
    standby.promote(8)
    comity_block.block(call)
    with pytest.raises(StandbyError, match="promoted"):
        claimed(admin, "alias of east", replace=True, directories=["a", "b", "c"])
    claimed(admin, "backup of east", replace=True, directories=["new"])
    assert (admin("SET k 1"), comity_block.write_state(call).as_of_ms) == (STANDBY, 0)


def test_restarted_follower_takes_over_only_once_it_knows_its_source():
    source, admin = admin_of(), admin_of()
    first, second = claimed(admin), Standby(caller(admin), "east", False)
    second.claim()
    first.report(7)
    second.mirror(catalogue(source))
    admin.cluster.run(600)
    with pytest.raises(StandbyError, match="another follower"):
        first.report(8)


@pytest.mark.slow
def test_lag_grows_and_alerts_on_every_node_after_the_follower_stops():
    admin = admin_of(3)
    cluster, standby = admin.cluster, claimed(admin)

    for host in cluster.hosts.values():
        host.alerts.start()

    def lags_s():
        return [host.status()["standby_lag_ms"] // 1000 for host in cluster.hosts.values()]

    standby.report(cluster.hosts[1].context.wall_ms - 50_000)
    cluster.run(600)
    standby.report(cluster.hosts[1].context.wall_ms - 40_000)
    assert lags_s() == [40] * 3
    cluster.wall_ms += 30_000
    cluster.run(26_000)
    assert lags_s() == [96] * 3
    assert "standby-behind cluster" in catalogue(admin).alerts
    cluster.kill(1)
    cluster.start(1)
    cluster.run(3000)
    assert lags_s()[-1] > lags_s()[0] + 9  # Only the first report was stored.


def test_follower_that_has_missed_a_promotion_leaves_the_definitions_alone():
    admin = admin_of()
    standby = claimed(admin)
    standby.mirror(Catalogue())
    promote(caller(admin))
    run(admin, "CONFIG SET timeout 900")
    standby.compare_again()
    with pytest.raises(StandbyError, match="promoted"):
        standby.mirror(Catalogue())
    assert setting(admin, "timeout") == "900"


def test_keyspace_that_only_the_standby_has_created_leaves_its_keys_behind():
    admin = admin_of()
    run(admin, "SET own:k 1")
    standby = claimed(admin)
    standby.mirror(Catalogue())
    run(admin, "KEYSPACE CREATE own")
    admin.cluster.run(500)
    standby.compare_again()
    assert (standby.mirror(Catalogue()), len(admin("KEYSPACE LIST")), admin("GET own:k")) == ([], 1, b"1")


@pytest.mark.parametrize("meanwhile", [(), ("BLOCK",), ("LIFT", "BLOCK")])
def test_follower_that_died_before_its_claim_ends_only_its_own_block(meanwhile):
    admin = admin_of()

    def dying(*words):
        if words[1] == b"CLAIM":
            raise SystemExit
        return caller(admin)(*words)

    with pytest.raises(SystemExit):
        Standby(dying, "east", False).claim(Catalogue())
    run(admin, *(f"COMITY.WRITES {each}" for each in meanwhile))
    with pytest.raises(StandbyError, match="writes are blocked"):
        claimed(admin, "east" if meanwhile else "west")
    claimed(admin, "east", replace=bool(meanwhile))
    assert admin("SET k 1") == STANDBY


@pytest.mark.parametrize("has_backup", [True, False])
def test_user_of_the_standbys_own_backup_is_neither_changed_nor_deleted(has_backup):
    source, admin = admin_of(), admin_of()
    run(
        admin,
        "ACL SETUSER backup on >here",
        ("CONFIG", "SET", "comity-backup-of", "ab" if has_backup else ""),
    )
    standby = claimed(admin)
    for change in ("ACL SETUSER backup on >there", "ACL DELUSER backup"):
        run(source, "ACL SETUSER app on >secret", change)
        assert standby.mirror(catalogue(source)) == []
        assert (Client(admin.cluster)("AUTH backup here") == OK) == has_backup
        assert (admin("ACL LIST") == source("ACL LIST")) != has_backup


@pytest.mark.parametrize("name", ["etcd-front", "comity-probe"])
def test_user_of_a_sites_own_processes_is_copied_only_to_a_standby_that_lacks_it(name):
    source, admin = admin_of(), admin_of()
    standby = claimed(admin)
    run(source, "ACL SETUSER app on >secret", f"ACL SETUSER {name} on >there +@all")
    assert standby.mirror(catalogue(source)) == []
    assert Client(admin.cluster)(f"AUTH {name} there") == OK
    run(admin, f"ACL SETUSER {name} resetpass >here")
    for change in (f"ACL SETUSER {name} off", f"ACL DELUSER {name}"):
        run(source, change)
        assert standby.mirror(catalogue(source)) == []
        assert Client(admin.cluster)(f"AUTH {name} here") == OK


@pytest.mark.slow
def test_standby_copies_a_source_whose_keyspaces_ignore_settings():
    source, admin = Client(started(1)), Client(started(1))
    run(source, "KEYSPACE CREATE cache REPLICATION gossip", "KEYSPACE CREATE :db1 REPLICATION quorum")
    # An earlier release has accepted these.
    ignored = {"notify-keyspace-events": "AKE", "maxmemory": "5000000", "cache:maxmemory": "1000000"}
    stored = catalogue(source)
    standby = claimed(admin)
    assert standby.mirror(replace(stored, settings=stored.settings | ignored)) == []
    assert (admin("KEYSPACE LIST"), standby.promote(5)) == (source("KEYSPACE LIST"), [])
    assert [setting(admin, name) for name in ("notify-keyspace-events", "maxmemory")] == ["AKE", "5000000"]
