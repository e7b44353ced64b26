"""Keys and values that the first release stored, and that exceed today's limits, stay usable."""

import pytest
from tests.support.backup_cluster import BackupHarness, image_contents
from tests.support.memory_cluster import Cluster
from tests.support.replies import parse_replies
from tests.support.settling import run_until_settled

from comity.store.leaderless import semantics
from comity.store.leaderless.keyed_store import CLIENT
from comity.store.leaderless.semantics import KEY_TOO_LONG, MAX_KEY_BYTES

KEY = b"k:" + b"x" * MAX_KEY_BYTES
MODES = ["paxos", "quorum", "gossip"]


def call(cluster: Cluster, node: int, *command):
    (reply,) = parse_replies(cluster.call(node, command, within_ms=3000))
    return reply


def with_long_key(mode: str, replicas: int = 3, cut: frozenset = frozenset()) -> Cluster:
    cluster = Cluster(3)
    cluster.elect()
    assert call(cluster, 1, "KEYSPACE", "CREATE", "k", "REPLICATION", mode, "REPLICAS", replicas) == b"OK"
    cluster.run(300)
    cluster.cut = set(cut)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(semantics, "MAX_KEY_BYTES", 1 << 30)
        assert call(cluster, 1, "SET", KEY, "v") == b"OK"
    cluster.run(200)
    return cluster


def migrate(cluster: Cluster, mode: str) -> None:
    assert call(cluster, 1, "KEYSPACE", "ALTER", "k", "REPLICATION", mode) == b"OK"
    run_until_settled(cluster, within_ms=10_000)
    assert call(cluster, 1, "KEYSPACE", "LIST")[1][:2] == [b"k", mode.encode()]


@pytest.mark.slow
@pytest.mark.ci_cases("quorum")
@pytest.mark.parametrize("mode", MODES)
def test_a_stored_long_key_is_usable_at_holders_and_proxies_but_cannot_be_created(mode: str) -> None:
    cluster = with_long_key(mode, replicas=2)
    (proxy,) = [node for node, host in cluster.hosts.items() if host.router.proxies]
    for node in cluster.hosts:
        assert call(cluster, node, "GET", KEY) == b"v"
        assert call(cluster, node, "TTL", KEY) == -1
        assert call(cluster, node, "KEYS", "k:*") == [KEY]
        assert cluster.call(node, ("SET", KEY + b"new", "v"), within_ms=500) == KEY_TOO_LONG
    assert call(cluster, proxy, "SET", KEY, "w") == b"OK"
    cluster.run(200)
    assert call(cluster, proxy, "DEL", KEY) == 1
    cluster.run(200)
    assert call(cluster, proxy, "GET", KEY) is None
    assert cluster.call(proxy, ("SET", KEY, "v"), within_ms=500) == KEY_TOO_LONG


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("mode", ["quorum", "gossip"])
def test_a_long_key_is_repaired_on_a_replica_that_missed_it(mode: str) -> None:
    cluster = with_long_key(mode, cut=frozenset({(1, 3), (2, 3)}))
    cells = cluster.hosts[3].router.by_name[b"k"].machine
    assert cells.get(CLIENT + KEY) is None
    cluster.cut = set()
    assert any(cluster.run(100) or cells.get(CLIENT + KEY) for _ in range(300))


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize(("source", "target"), list(zip(MODES, [*MODES[1:], MODES[0]], strict=True)))
def test_a_long_key_survives_a_migration(source: str, target: str) -> None:
    cluster = with_long_key(source)
    migrate(cluster, target)
    assert call(cluster, 2, "GET", KEY) == b"v"


@pytest.mark.slow
def test_a_string_over_the_gossip_limit_survives_a_migration_into_gossip() -> None:
    cluster = with_long_key("paxos")
    assert call(cluster, 1, "SETRANGE", "k:large", 5 << 20, "x") == (5 << 20) + 1
    migrate(cluster, "gossip")
    assert call(cluster, 2, "STRLEN", "k:large") == (5 << 20) + 1


@pytest.mark.slow
@pytest.mark.ci_cases("gossip")
@pytest.mark.parametrize("mode", MODES)
def test_a_long_key_is_in_a_backup(mode: str) -> None:
    backup = BackupHarness(with_long_key(mode))
    assert image_contents(backup.image(backup.moment())) == {KEY: b"v"}
