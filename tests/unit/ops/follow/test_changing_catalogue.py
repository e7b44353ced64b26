"""A promoted standby has its primary's keyspaces, indexes and keys, whichever states it has missed."""

import json
import random
from contextlib import closing
from types import SimpleNamespace

import pytest
from tests.support.backup_setup import start_backup
from tests.support.memory_client import Client, started

from comity.backup.archive import Archive
from comity.ops.follow import between_clusters
from comity.ops.follow import follower as follower_module
from comity.ops.follow.follower import Follower
from comity.ops.follow.requests import Ending
from comity.ops.follow.segments.from_target import TargetOrigin
from comity.ops.follow.segments.source import SegmentSource
from comity.ops.transfer.target import Target

pytestmark = pytest.mark.slow
FOLLOW = "follow"
INDEX = "FT.CREATE i PREFIX 1 k: SCHEMA f TAG"
HISTORIES = {
    "drop and feed": "CREATE k; CONFIG SET comity-changes yes; SET k:1 1; follow; DROP k DELETE; SET k:2 2",
    "kept and then deleted": "CREATE k; SET k:1 1; follow; DROP k KEEP; follow; CREATE k; DROP k DELETE; "
    "CONFIG SET comity-changes yes",
    "dropped mode": "CREATE k REPLICATION quorum; follow; DROP k DELETE; RPUSH k:1 a",
    "in the way of a mode": f"CREATE k; CONFIG SET k:comity-changes yes; {INDEX}; RPUSH k:1 a; follow; "
    "FT.DROPINDEX i; DROP k DELETE; CREATE k REPLICATION gossip",
    "swap": f"CREATE :db1 REPLICATION chain; CONFIG SET comity-changes yes; {INDEX}; SET a 1; "
    "follow; SWAPDB 0 1",
    "swap between modes": "CREATE :db1 REPLICATION quorum; RPUSH a 1; follow; ALTER :db1 REPLICATION raft; "
    "SWAPDB 0 1; ALTER :db1 REPLICATION gossip; SET b 1; SELECT 1; RPUSH a 2",
    "partitioning": "CREATE k SHARDS 2; follow; ALTER k PARTITION range SHARDS 1; follow; DROP k DELETE; "
    "CREATE k REPLICATION paxos",
    "option": "CREATE k REPLICATION primary-backup OPTION mode async; follow; DROP k DELETE; "
    "CREATE k REPLICATION primary-backup; CONFIG SET k:comity-changes yes",
    "marks": "CREATE k SPAREDFROM all; CREATE j; follow; CONFIG SET j:comity-spared-from flushdb; "
    "CONFIG SET k:comity-spared-from none; CREATE i SPAREDFROM all",
    "dropped database": "CREATE :db2 REPLICATION gossip; follow; DROP :db2 DELETE",
}


def state(client):
    """Return what ordinary commands show of a cluster."""
    client.cluster.run(500)
    found = {
        "settings": [client(f"CONFIG GET {name}comity-changes") for name in ("", "k:", ":db1:", ":db2:")]
    }
    for name, *row in client("KEYSPACE LIST"):
        info = json.loads(client(("KEYSPACE", "INFO", name)))
        found[name] = row, info["database"], info.get("partition") == "range", info["spared_from"]
    for number in range(3):
        client(("SELECT", number))
        keys = sorted(client("KEYS *"))
        reads = [("LRANGE", key, 0, -1) if client(("TYPE", key)) == b"list" else ("GET", key) for key in keys]
        found[number] = client("FT._LIST"), keys, [*map(client, reads)]
    return found


@pytest.fixture
def check(clusters, tmp_path, monkeypatch):
    """A function that runs steps, promotes the standby and compares it. It returns the primary's errors."""
    backup, clusters[1], receivers = start_backup(), started(1), []
    primary, standby = Client(backup.cluster), Client(clusters[1], clusters[1].elect())
    clock = SimpleNamespace(
        monotonic=lambda: clusters[1].now_ns / 1e9, sleep=lambda s: clusters[1].run(int(s * 1000))
    )
    monkeypatch.setattr(between_clusters, "time", clock)
    monkeypatch.setattr(follower_module, "SIGN_OF_LIFE_S", 0)
    monkeypatch.setattr(follower_module, "now_ms", backup.wall_ms)

    def by_hand(receive, _inbox):
        receivers.append(receive)
        return SimpleNamespace(stop=lambda *_: None)

    def run(steps):
        errors = []
        for step in FOLLOW, *steps:
            if step == FOLLOW:
                backup.moment()
                receivers[0]()
                follower.turn(0)
                continue
            prefix = "KEYSPACE " * step.startswith(("CREATE", "ALTER", "DROP"))
            reply = primary(prefix + step, within_ms=30_000)
            errors += [reply] * isinstance(reply, str)
            backup.cluster.run(300 if prefix else 0)
        backup.moment()
        follower.submit(Ending(is_promotion=True))
        follower.run()
        assert (list(target.report.rejections()), target.report.is_complete) == ([], True)
        assert state(standby) == state(primary)
        return errors

    origin = TargetOrigin(Archive(backup.shelf), backup.wall_ms)
    with (
        closing(SegmentSource(origin, pytest.fail, tmp_path, by_hand)) as source,
        closing(Target({"host": "host", "port": 1}, waiting=lambda _: clock.sleep(0.1))) as target,
    ):
        consent = between_clusters.Consent(accepted=["--drop-siblings"])
        duties = between_clusters.StandbyDuties(source, target, print, "primary", False, consent)
        follower = Follower(source, target, duties=duties)
        yield run


@pytest.mark.parametrize("name", HISTORIES)
def test_standby_equals_its_primary_after_changes_that_depend_on_their_order(check, name):
    assert check(HISTORIES[name].split("; ")) == []


def test_standby_has_the_newest_sibling_if_the_others_may_be_dropped(check):
    steps = (
        "CREATE k REPLICATION quorum OPTION conflicts siblings; GET k:a; SET k:a 1; follow; "
        "ALTER k PARTITION hash SHARDS 2; follow; SET k:a 2; follow; ALTER k REPLICATION raft DROPSIBLINGS"
    )
    assert check(steps.split("; ")) == []


@pytest.mark.parametrize("seed", [18, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(18))])
def test_standby_equals_its_primary_after_random_changes(check, seed):
    choose = random.Random(seed).choice

    def step():
        name = choose(["k", "k", ":db1", ":db2"])
        shape = choose(["SHARDS 2", "PARTITION range SHARDS 1", "CONSISTENCY eventual", ""])
        mode = choose(["raft", "chain", "primary-backup", "gossip", "quorum", "paxos"])
        return choose([
            FOLLOW, FOLLOW,
            f"CREATE {name} REPLICATION {mode} {shape}", f"ALTER {name} REPLICATION {mode} {shape}",
            f"DROP {name} {choose(['DELETE', 'KEEP'])}", f"SWAPDB {choose('012')} {choose('012')}",
            f"CONFIG SET {choose(['', name + ':'])}comity-changes {choose(['yes', 'no'])}",
            choose([INDEX, "FT.DROPINDEX i", "FLUSHDB", f"ALTER default {shape}"]),
            f"SELECT {choose('0012')}",
            f"SET k:{choose('ab')} {choose('123')}", choose(["RPUSH k:list x", "DEL k:list"]),
        ])  # fmt: skip

    check([step() for _ in range(40)])
