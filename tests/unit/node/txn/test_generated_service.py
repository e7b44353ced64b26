"""Generated transactions and scripts get the service that is promised, whichever path they take."""

import random

import pytest
from tests.support.byzantine_cluster import ByzantineCluster
from tests.support.memory_client import OK, Client, started
from tests.unit.node.txn.forms import multi, prepare, script, single_node

from comity.formats.versions import FIRST, FLOOR, SUPPORTED, Formats
from comity.node.txn.execute import on_view
from comity.node.txn.lua import long_scripts
from comity.store.limits import MAX_ELEMENTS, ReplicatedLimits, StoreLimits
from comity.store.scripts.lua import LONG_SCRIPT_LIMITS

pytestmark = pytest.mark.slow

LAYOUTS = ("byzantine", "REPLICATION raft", "REPLICATION chain", "SHARDS 2")
SLOW_SUM = """
local sum = redis.call('GET', KEYS[1])
for at = 2, #KEYS do redis.call('GET', KEYS[at]) end
for _ = 1, 3e6 do end
return redis.call('SET', KEYS[1], sum + 1000)
"""


@pytest.fixture(autouse=True)
def _small_slices(monkeypatch):
    """End slices by work alone, so that each millisecond of virtual time runs the same small part."""
    limits = LONG_SCRIPT_LIMITS._replace(slice_work=50_000, slice_seconds=60)
    monkeypatch.setattr(long_scripts, "LONG_SCRIPT_LIMITS", limits)


def cluster_with_vault(layout):
    if layout == "byzantine":
        cluster = ByzantineCluster(open_=True)
        cluster.run(1000)
        return cluster
    return prepare(Client(started()), f"KEYSPACE CREATE vault {layout}").cluster


@pytest.mark.parametrize("seed", range(4))
def test_long_script_among_expiring_keys_commits_once_and_no_node_spins(seed):
    rng, layout = random.Random(seed), LAYOUTS[seed % len(LAYOUTS)]
    cluster = cluster_with_vault(layout)
    client, rival = (Client(cluster, node) for node in rng.sample(sorted(cluster.hosts), 2))
    keys, total = [f"vault:{number}" for number in range(30)], 0
    prepare(client, "SET vault:sum 0")
    for _ in range(2):
        # Keys keep expiring for longer than the script may take.
        client.pipeline(*[f"SET {key} 1 PX {25 * at + rng.randint(20, 45)}" for at, key in enumerate(keys)])
        # Nothing stops the time of a Byzantine keyspace, so there each expiry of a read key costs a run.
        read = [] if layout == "byzantine" else keys
        client.send(("EVAL", SLOW_SUM, 1 + len(read), "vault:sum", *read))
        cluster.run(rng.randint(5, 30))
        rival.send("INCR vault:sum")
        replies, overdue_ms = b"", dict.fromkeys(cluster.hosts, 0)
        for _ in range(400):
            cluster.run(1)
            for node, host in cluster.hosts.items():
                is_overdue = any(
                    each.deadline_ns() <= cluster.now_ns for each in host.router.replicas.values()
                )
                overdue_ms[node] = overdue_ms[node] + 1 if is_overdue else 0
            assert max(overdue_ms.values()) < 3, "a timer stays due after it has fired"
            if replies := cluster.received(client.node, client.connection):
                break
        assert replies == b"+OK\r\n"
        assert rival.receive()[0] in (total + 1, total + 1001)
        total += 1001
        assert client("GET vault:sum") == b"%d" % total


@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(3))
def test_long_read_only_transaction_ends_like_a_short_one_beside_a_script(seed, monkeypatch):
    monkeypatch.setattr(on_view, "MIN_COMMANDS", 6)
    monkeypatch.setattr(on_view, "COMMANDS_PER_PART", 4)
    rng, cluster = random.Random(seed), started()
    admin = prepare(Client(cluster), "SET k 1", "CONFIG SET busy-reply-threshold 30")
    for wait_ms in rng.sample([0, rng.randint(3, 15), rng.randint(50, 70)], 3):
        lengths = rng.randint(1, 5), rng.randint(6, 12)
        readers = {
            (node, length): prepare(Client(cluster, node), "MULTI", *["GET k"] * length)
            for node in cluster.hosts
            for length in lengths
        }
        runner = Client(cluster, rng.choice(sorted(cluster.hosts)))
        runner.send(script("INCR k", then="while true do end"))
        cluster.run(wait_ms)
        for reader in readers.values():
            reader.send("EXEC")
        cluster.run(50)
        assert admin("SCRIPT KILL") == OK
        assert "killed" in runner.receive()[0]
        for node in cluster.hosts:
            short, long = (readers[node, length].receive()[0] for length in lengths)
            if node == runner.node and wait_ms > 30:
                assert short.startswith("EXECABORT Transaction discarded because of: BUSY")
                assert long == short
            else:
                assert [short, long] == [[b"1"] * length for length in lengths]


@pytest.mark.soak_after_first
@pytest.mark.parametrize("seed", range(3))
def test_scan_limit_of_a_request_rises_with_the_element_setting_and_never_falls(seed):
    rng, base, size = random.Random(seed), 1000, 100
    client = single_node(
        limits=StoreLimits(replicated=ReplicatedLimits(visited_per_entry=3, visited_per_request=base))
    )
    prepare(client, ["SADD", "set", *range(size)])
    settings = [MAX_ELEMENTS, rng.randrange(2 * size, MAX_ELEMENTS // 2), rng.randint(2, 4) * MAX_ELEMENTS]
    commits = 0
    for setting in rng.sample(settings, len(settings)):
        prepare(client, f"CONFIG SET comity-command-elements {setting}")
        limit = max(base, base * setting // MAX_ELEMENTS)
        for form in (multi, lambda *commands: [script(*commands, keys=["n", "set"])]):
            for scans in [limit * rng.randint(*percent) // 100 // size for percent in ((70, 90), (120, 150))]:
                reply = client.pipeline(*form("INCR n", *["SINTERCARD 1 set"] * scans))[-1]
                if scans * size < limit:
                    commits += 1
                    assert reply == [commits, *[size] * scans]
                else:
                    assert f"can scan at most {limit} keys" in reply
    assert client("GET n") == b"%d" % commits


@pytest.mark.parametrize("seed", range(4))
def test_retry_of_a_transaction_after_a_reshard_is_replayed_in_each_format(seed):
    rng, keys = random.Random(seed), [f"k:{number}" for number in range(6)]
    newest = (FLOOR, SUPPORTED.newest)
    shards, cluster_format = rng.sample(range(1, 5), 2), newest[seed % len(newest)]
    client = single_node(f"KEYSPACE CREATE k SHARDS {shards[0]}", formats=Formats(FIRST, cluster_format))
    committed = []
    for number, extra in enumerate(rng.sample(["PING", "FLUSHDB", "FLUSHALL", "DBSIZE", "MGET k:0 n"], 5)):
        writes = [f"INCR {key}" for key in ("n", *rng.sample(keys, rng.randint(1, 3)))]
        commands = ["MULTI", *writes, extra, f"CLIENT ONCE c{number} 1 EXEC"]
        reply = client.pipeline(*commands)[-1]
        assert isinstance(reply, list), reply
        committed.append((commands, reply))
    prepare(client, *[f"SET {key} 100" for key in ("n", *keys)], f"KEYSPACE ALTER k SHARDS {shards[1]}")
    for commands, reply in committed:
        assert client.pipeline(*commands)[-1] == reply, commands
    assert client(["MGET", "n", *keys]) == [b"100"] * 7
