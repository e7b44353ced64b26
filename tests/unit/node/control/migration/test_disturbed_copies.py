"""Values are replaced, requests are refused and backends fail in the middle of a migration."""

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import started

from comity.node.control.migration import differences, worker
from comity.protocols.engine.contract import ERASED, EngineError, Fenced, Full, Rejected, Unavailable
from comity.replica import NEVER
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.store.commands.migration import EXPORT_KEY
from comity.store.commands.patches import PATCH

pytestmark = pytest.mark.slow
RAFT = "REPLICATION raft"


def pairs(count, letter):
    return " ".join(f"{letter}{number} {letter * 200}" for number in range(count))


LAST_CHANGES = {
    "none": [],
    "deleted": ["DEL @"],
    "expired": ["PEXPIRE @ 1"],
    "string": ["SET @ text"],
    "list": ["DEL @", f"RPUSH @ {pairs(200, 'b')}"],
    "recreated": ["DEL @", f"HSET @ {pairs(200, 'b')}"],
    "small": ["DEL @", "HSET @ f v"],
    "grown": [f"HSET @ {pairs(30, 'b')}"],
}


def refuse_once(monkeypatch):
    """Return a set. For each command name in it, the worker's next request is refused."""
    names = set()

    def refusing(submit):
        def send(group, commands, done, session):
            if refused := names & {args[0] for args in commands}:
                names.difference_update(refused)
                return done([b"-TRYAGAIN nothing was done\r\n"] * len(commands))
            return submit(group, commands, done, session)

        return send

    for name in ("submit", "submit_and_gather"):
        monkeypatch.setattr(worker, name, refusing(getattr(worker, name)))
    return names


@pytest.mark.parametrize(
    ("source", "target"), [(RAFT, "SHARDS 2"), (RAFT, "SHARDS 2 NODES 2"), (RAFT, ENGINE), (ENGINE, RAFT)]
)
def test_large_hash_that_was_copied_and_patched_ends_with_its_last_value(source, target, monkeypatch):
    monkeypatch.setattr(differences, "MAX_PATCH_EDITS", 20)
    cluster, refusals = started(2, BackendCluster), refuse_once(monkeypatch)
    cluster.migrate(f"CREATE far {source} REPLICAS 1 NODES 1")

    def compare(*commands, names=LAST_CHANGES):
        for name in names:
            far, near = ([each.replace("@", key) for each in commands] for key in (f"far:{name}", name))
            assert cluster.pipe(*far) == cluster.pipe(*near), name
        cluster.run(100)

    compare(f"HSET @ {pairs(200, 'a')}")
    with monkeypatch.context() as patch:
        patch.setattr(worker, "FREEZE_THRESHOLD_KEYS", -1)
        patch.setattr(worker, "MAX_CATCH_UP_ROUNDS", NEVER)
        refusals.add(EXPORT_KEY)
        cluster.send(1, cluster.connect(1), ("KEYSPACE", "ALTER", "far", *target.split()))
        cluster.run(600)
        compare("HSET @ first v")
        refusals.add(PATCH)
        compare("HSET @ second v", names=["none"])
        assert PATCH not in refusals
        for name, commands in LAST_CHANGES.items():
            compare(*commands, names=[name])
    cluster.settle()
    events = [event for _, event, _ in cluster.notes]
    assert (events.count("move switched"), events.count("move begins anew")) == (2, 0)
    compare("GET @", "HGETALL @", "LRANGE @ 0 -1")


@pytest.mark.parametrize(
    ("source", "target", "error"),
    [
        *[(ENGINE, RAFT, error) for error in (EngineError, Unavailable, Full, Fenced, Rejected)],
        *[(RAFT, ENGINE, error) for error in (Unavailable, Rejected)],
    ],
)
def test_only_a_lasting_error_of_the_backend_cancels_the_migration(source, target, error, monkeypatch):
    cluster, failed = started(1, BackendCluster), []
    cluster.migrate(f"CREATE far {source}")
    cluster.pipe("SET far:a 1")

    def fence(space):
        if not failed or (error is Fenced and space in failed):
            failed.append(space)
            raise error("broken")
        SimulatedEngine.fence(cluster.foreign, space)

    monkeypatch.setattr(cluster.foreign, "fence", fence)
    info = cluster.change(f"ALTER far {target}")
    assert failed
    assert f"REPLICATION {info['replication']}" in (source if error is Rejected else target)
    assert ("broken" in str(info)) == (error is Rejected)
    assert cluster.pipe("INCR far:a") == b":2\r\n"


def test_backend_whose_driver_cannot_attach_is_erased_after_a_migration(monkeypatch):
    monkeypatch.delattr(SimulatedEngine, "retire")
    cluster = started(1, BackendCluster)
    cluster.migrate(f"CREATE far {ENGINE}")
    cluster.pipe("SET far:a 1")
    cluster.change(f"ALTER far {RAFT}")
    assert (cluster.foreign.rows, set(cluster.foreign.fences.values())) == ({}, {ERASED})


def test_field_that_expires_cancels_a_migration_to_gossip():
    cluster = started(1, BackendCluster)
    cluster.migrate("CREATE far")
    cluster.pipe("HSET far:h f v", "HEXPIRE far:h 100 FIELDS 1 f")
    assert "has fields that expire" in cluster.change("ALTER far REPLICATION gossip")["trouble"]
    assert cluster.pipe("HPERSIST far:h FIELDS 1 f") == b"*1\r\n:1\r\n"
