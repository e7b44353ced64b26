"""DBSIZE counts a transaction across shards whole or not at all, and locks no key."""

import pytest
from tests.support.backend_cluster import BackendCluster
from tests.support.loops import Loop, run
from tests.support.memory_client import OK, Client, started

from comity.node.txn.lua.statuses import ScriptStatuses
from comity.units import MILLISECOND_NS

pytestmark = pytest.mark.slow
NODES = 1, 2, 3
SIZE = 4


class UnevenCluster(BackendCluster):
    """Frames take as many milliseconds as their sender's number, once `is_slow` is set."""

    is_slow, in_flight = False, ()

    def turned(self, node, turn):
        if self.is_slow:
            due_ns = self.now_ns + node * MILLISECOND_NS
            self.in_flight = [*self.in_flight, *[(due_ns, node, *frame) for frame in turn.frames]]
            turn.frames.clear()

    def run(self, milliseconds):
        for _ in range(milliseconds):
            super().run(1)
            due = [each for each in self.in_flight if each[0] <= self.now_ns]
            self.in_flight = [each for each in self.in_flight if each[0] > self.now_ns]
            for _, sender, receiver, envelopes in due:
                self.deliver_frame(sender, receiver, envelopes)


def filled(layout="SHARDS 3"):
    cluster = started(3, UnevenCluster)
    cluster.migrate(f"CREATE o {layout}")
    client = Client(cluster)
    assert client("MSET fixed v key1 v key2 v key3 v") == OK
    cluster.is_slow = True
    return cluster, client


def renamers(cluster):
    """Return loops that move one key each between the shards of two keyspaces."""

    def rename(node):
        names = f"key{node}", f"o:a{node}", f"o:b{node}", f"o:c{node}"
        return lambda turn: [f"RENAME {names[turn % 4]} {names[(turn + 1) % 4]}"]

    return [Loop(cluster, node, rename(node)) for node in NODES]


def counters(cluster, commands=("DBSIZE",)):
    return [Loop(cluster, node, lambda _: commands) for node in NODES]


def replies_of(loops):
    return {reply for loop in loops for reply in loop.replies}


@pytest.fixture
def holds(monkeypatch):
    """The sets of groups whose writes a node has held back."""
    found, hold = [], ScriptStatuses.hold_for_reads

    def record(statuses, numbers):
        found.extend([numbers] if numbers else [])
        hold(statuses, numbers)

    monkeypatch.setattr(ScriptStatuses, "hold_for_reads", record)
    return found


@pytest.mark.ci_cases("SHARDS 2 REPLICAS 2")
@pytest.mark.parametrize("layout", ["SHARDS 3", "SHARDS 3 REPLICAS 1", "SHARDS 2 REPLICAS 2"])
def test_counts_are_exact_under_steady_renames_which_keep_most_of_their_pace(layout):
    def renames_in_a_second(is_counting):
        cluster, _ = filled(layout)
        writers, readers = renamers(cluster), counters(cluster) if is_counting else []
        for _ in range(1000):
            run(cluster, [*writers, *readers], 0)
        assert replies_of(writers) == {OK}
        assert replies_of(readers) <= {SIZE}
        assert all(len(each.replies) >= 2 for each in readers)
        return sum(len(each.replies) for each in writers)

    assert renames_in_a_second(True) > 0.7 * renames_in_a_second(False)


def test_counts_are_exact_while_keys_are_renamed_and_the_source_of_a_migration_still_has_others():
    cluster, client = filled()
    assert client.pipeline(*[f"SET users:{number} v" for number in range(50)]) == [OK] * 50
    Client(cluster).send("KEYSPACE CREATE users")
    router, writers, readers = cluster.hosts[1].router, renamers(cluster), []
    for _ in range(800):
        if router.has_leftover_keys(router.groups()) and len(readers) < 30:
            readers.append(Client(cluster, NODES[len(readers) % 3]))
            readers[-1].send("DBSIZE")
        run(cluster, writers, 0)
    assert {each.receive()[0] for each in readers} == {SIZE + 50}


def test_count_includes_acknowledged_transactions_and_keyspaces_without_a_log(holds):
    cluster, client = filled()
    cluster.migrate("CREATE locks REPLICATION paxos")
    assert client("SET locks:1 v") == OK
    for number in range(1, 4):
        assert client(f"MSET new{number} v o:new{number} v") == OK
        assert Client(cluster, number)("DBSIZE") == SIZE + 1 + 2 * number
    assert client.pipeline("RENAME fixed o:fixed", "DBSIZE", "DEL new1 o:new1", "DBSIZE") == [OK, 11, 2, 9]
    assert not holds


@pytest.mark.parametrize("write", ["SET o:{node}:{turn} v", "MSET key{node} {turn} o:{node} {turn}"])
def test_writes_that_change_no_count_across_shards_are_never_held_back(write, holds):
    cluster, client = filled()
    assert client("MSET o:1 v o:2 v o:3 v") == OK
    writers = [Loop(cluster, n, lambda turn, n=n: [write.format(node=n, turn=turn)]) for n in NODES]
    run(cluster, [*writers, *(readers := counters(cluster))], 8)
    assert all(each.replies == sorted(each.replies) and each.replies[0] >= SIZE + 3 for each in readers)
    assert not holds


def test_count_fails_without_a_shard_and_holds_back_no_other(holds):
    cluster, client = filled("NODES 3")
    cluster.kill(3)
    assert client("DBSIZE", within_ms=30_000).startswith(("CLUSTERDOWN", "TRYAGAIN"))
    assert not holds


def test_count_stops_holding_writes_when_its_client_leaves():
    cluster, _ = filled()
    writers, readers = renamers(cluster), counters(cluster)
    for _ in range(1000):
        run(cluster, [*writers, *readers], 0)
        if cluster.hosts[1].context.script_rejections:
            break
    else:
        pytest.fail("no write was held back")
    for each in readers:
        cluster.hosts[each.client.node].client_input.on_disconnect(each.client.connection)
    cluster.run(50)
    assert not any(host.context.script_rejections for host in cluster.hosts.values())
