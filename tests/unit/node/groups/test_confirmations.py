"""The reads of all shards share one confirmation for each pair of nodes."""

import pytest
from tests.support.memory_cluster import Cluster, encode

from comity.node.groups.log.reads import ROUND_TIMEOUT_NS
from comity.node.runtime.messages import core as messages
from comity.node.runtime.messages.confirmation import KIND_TERM_QUERY, KIND_TERM_REPORT, TermQuery, TermReport
from comity.node.runtime.messages.core import KIND_CORE
from comity.replica import TransferLeadership
from comity.version import ALLOW_ANY_ORDER

KEYS = [f"k:{number}" for number in range(24)]
READS = [("GET", key) for key in KEYS]
MISSING = b"$-1\r\n"


class ShardedCluster(Cluster):
    """Has four quiesced shards that node 1 leads, and records (sender, receiver, envelope)."""

    def __init__(self, count=3, **options):
        self.sent = []
        super().__init__(count, **options)
        self.elect()
        self.run(300)
        create = ("KEYSPACE", "CREATE", "k", "REPLICATION", "raft", "REPLICAS", count, "SHARDS", 4)
        assert self.call(1, create, within_ms=3000) == b"+OK\r\n"
        self.run(100)
        self.move_leaders(1)
        self.run(1300)
        self.sent.clear()

    def turned(self, node, turn):
        self.sent += [(node, peer, each) for peer, envelopes in turn.frames for each in envelopes]

    def shards(self, node):
        return [each for each in self.hosts[node].router.replicas.values() if each.number]

    def move_leaders(self, target):
        for node in self.hosts.keys() - {target}:
            for shard in self.shards(node):
                shard.administer(TransferLeadership(target), lambda _: None)
            self.turn(node)

    def asked(self):
        queries = [(peer, body) for _, peer, (_, kind, body) in self.sent if kind == KIND_TERM_QUERY]
        return [peer for peer, body in queries if messages.decode(TermQuery, body).terms]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("count", [1, 3, 5])
def test_reads_of_all_shards_ask_one_majority_once_a_round_and_wake_no_shard(count):
    cluster = ShardedCluster(count)
    for node in cluster.hosts:
        cluster.sent.clear()
        assert cluster.call(node, ALLOW_ANY_ORDER, *READS) == b"+OK\r\n" + MISSING * len(KEYS)
        assert len(cluster.asked()) == count // 2
        cluster.sent.clear()
        assert cluster.call(node, *READS) == MISSING * len(KEYS)
        assert len(cluster.asked()) == 2 * (count // 2)  # To keep their order, a second round validates them.
        assert all(shard.core.quiescence.quiesced for each in cluster.hosts for shard in cluster.shards(each))


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(2, 1), (1, 2)], ids=["query", "report"])
def test_confirmation_keeps_the_events_of_two_nodes_in_order(first, second):
    cluster = ShardedCluster()
    earlier, later = (cluster.hosts[node].context.events for node in (first, second))
    client = cluster.connect(2)
    for number in range(4):
        earlier.record(f"event {number}")
        time = earlier.newest_time
        cluster.send(2, client, READS[0])
        cluster.run(1)
        assert cluster.received(2, client) == MISSING
        assert later.newest_time >= time


def test_silent_follower_delays_one_read_briefly_and_no_later_one():
    cluster = ShardedCluster()
    cluster.cut.add((2, 1))
    assert cluster.call(1, READS[0], within_ms=11) == MISSING
    assert cluster.call(1, READS[1], within_ms=0) == MISSING
    assert cluster.asked() == [2, 3, 3]


def test_lost_query_falls_back_to_the_shard_and_a_report_from_before_a_restart_is_ignored():
    cluster = ShardedCluster()
    cluster.cut.add((1, 2))
    connection = cluster.connect(2)
    cluster.send(2, connection, READS[0])
    (body,) = [body for _, _, (_, kind, body) in cluster.sent if kind == KIND_TERM_REPORT]
    report = messages.decode(TermReport, body)
    earlier = TermReport((report.name[0] - 1, *report.name[1:]), report.answers)
    for sender, each in ((1, earlier), (3, report), (1, TermReport(report.name, []))):
        cluster.hosts[2].peer_input.on_frame(sender, [(0, KIND_TERM_REPORT, messages.encode(each))])
    cluster.turn(2)
    assert not cluster.received(2, connection)
    cluster.cut.clear()
    cluster.run(110)
    assert cluster.received(2, connection) == MISSING


def test_deposed_leader_gets_no_confirmation():
    cluster = ShardedCluster()
    cluster.cut |= {(2, 1), (3, 1)}
    cluster.move_leaders(2)
    assert cluster.call(2, ("SET", KEYS[0], "new")) == b"+OK\r\n"
    assert all(shard.is_leader for shard in cluster.shards(1))
    cluster.cut.clear()
    assert cluster.call(1, READS[0], within_ms=1000) == b"$3\r\nnew\r\n"


def test_refused_reads_make_no_other_shard_linger():
    cluster = ShardedCluster()
    table = cluster.hosts[2].router.tables[0]
    lost = table.route_key(KEYS[0].encode())
    other = next(key for key in KEYS if table.route_key(key.encode()) is not lost)
    lost.core.peer_lost(cluster.now_ns, 1)
    for _ in range(8):
        cluster.hosts[2].client_input.on_data(cluster.connect(2), encode(READS[0]))
    cluster.turn(2)
    assert cluster.call(2, ("GET", other), within_ms=0) == MISSING


@pytest.mark.slow
@pytest.mark.parametrize("is_link_down", [False, True])
def test_follower_that_reaches_only_its_leader_reads_through_it(is_link_down):
    cluster = ShardedCluster(5)
    for peer in (3, 4, 5):
        cluster.cut.add((2, peer))
        if is_link_down:
            cluster.hosts[2].peers.link_down(peer, refused=False)
    for _ in range(0 if is_link_down else 4):
        assert cluster.call(2, READS[0], within_ms=110) == MISSING
    assert cluster.call(2, READS[0], within_ms=0) == MISSING
    cluster.cut.clear()
    cluster.hosts[2].peers.link_up(3)
    for _ in range(3):
        cluster.run(200)
        cluster.sent.clear()
        assert cluster.call(2, READS[0], within_ms=0) == MISSING
    assert cluster.asked()


@pytest.mark.slow
def test_shard_has_time_for_its_own_round_after_a_long_wait_for_a_query():
    cluster = ShardedCluster()
    host, connection = cluster.hosts[2], cluster.connect(2)
    slow = TermReport((host.incarnation, 0, cluster.now_ns - ROUND_TIMEOUT_NS), [])
    host.peer_input.on_frame(1, [(0, KIND_TERM_REPORT, messages.encode(slow))])
    cluster.cut.add((1, 2))
    cluster.send(2, connection, READS[0])
    cluster.cut.clear()
    cluster.run(995)
    cluster.cut.add((1, 2))
    cluster.sent.clear()
    cluster.run(10)
    delayed = [each for node, peer, each in cluster.sent if (node, peer, each[1]) == (1, 2, KIND_CORE)]
    host.peer_input.on_frame(1, delayed)
    cluster.turn(2)
    assert cluster.received(2, connection) == MISSING
