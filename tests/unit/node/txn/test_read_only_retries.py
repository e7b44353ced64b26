"""A script that writes nothing needs no log entry, and after a conflict no second validation."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.node.groups.log import batching
from comity.node.txn.validate import read_only
from comity.units import MILLISECOND_NS

READ = ("EVAL", "return redis.call('GET', KEYS[1])", 1, "k")
NEW = b"$3\r\nnew\r\n"


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(3))


@pytest.fixture(params=["read", "log entry"])
def validation(request, monkeypatch):
    if request.param == "log entry":
        monkeypatch.setattr(read_only, "can_validate", lambda *_: False)
        monkeypatch.setattr(batching, "MAX_OVERTAKEN_AGE_NS", 0)  # The commit stays behind the write.


def run_behind_a_write(cluster, node, *scripts):
    """Run scripts before a SET that precedes their validation, each on a connection of its own. Return their
    replies, and the number of times that scripts were proposed.
    """
    host = cluster.hosts[node]
    host.router.tables[0].route_key(b"k").reads.next_round_ns = cluster.now_ns + 10 * MILLISECOND_NS
    speculator, proposals = host.speculator, []
    propose = speculator._propose
    speculator._propose = lambda *args: proposals.append(1) or propose(*args)
    writer, *clients = [cluster.connect(node) for _ in range(1 + len(scripts))]
    host.client_input.on_data(writer, encode(("SET", "k", "new")))
    for client, script in zip(clients, scripts, strict=True):
        host.client_input.on_data(client, encode(script))
    host.speculator.tick()
    cluster.turn(node)
    cluster.run(50)
    return [cluster.received(node, client) for client in clients], len(proposals)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
def test_conflicting_reader_sees_the_write_without_a_second_proposal(cluster, validation, node):
    assert run_behind_a_write(cluster, node, READ) == ([NEW], 1)


@pytest.mark.slow
def test_reader_that_writes_in_its_second_run_is_logged_and_unseen_until_then(cluster, validation):
    take = ("EVAL", "if redis.call('GET', 'k') then return redis.call('DEL', 'k') end", 1, "k")
    assert run_behind_a_write(cluster, 2, take, READ) == ([b":1\r\n", NEW], 2)
    assert cluster.call(3, ("EXISTS", "k")) == b":0\r\n"


DOUBTS = {
    "locked": lambda group: (type(group), "has_locks", True),
    "closed": lambda group: (group, "closed_reason", b"-CLUSTERDOWN\r\n"),
    "installing": lambda group: (group, "installing_snapshot", True),
    "frozen": lambda group: (group.machine.context, "frozen_version", group.context.catalogue_version + 1),
}


@pytest.mark.slow_after_first
@pytest.mark.parametrize("doubt", DOUBTS.values(), ids=DOUBTS)
def test_reader_is_validated_again_while_the_replica_may_be_stale(cluster, validation, monkeypatch, doubt):
    speculator = cluster.hosts[2].speculator
    answer_readers = speculator._answer_readers

    def in_doubt(group, *args):
        with monkeypatch.context() as patch:
            patch.setattr(*doubt(group))
            answer_readers(group, *args)

    speculator._answer_readers = in_doubt
    assert run_behind_a_write(cluster, 2, READ) == ([NEW], 2)


def entries_for(cluster, node, command):
    """Return a command's reply, and the number of log entries that it has added."""
    machine = cluster.hosts[node].router.tables[0].route_key(b"k").machine
    cluster.run(50)
    before = machine.applied
    reply = cluster.call(node, command)
    cluster.run(50)
    return reply, machine.applied - before


@pytest.mark.parametrize("node", [1, 2, 3])
def test_reader_needs_no_log_entry(cluster, node):
    assert entries_for(cluster, node, READ) == (b"$-1\r\n", 0)
    cluster.call(node % 3 + 1, ("SET", "k", "new"))
    assert entries_for(cluster, node, READ) == (NEW, 0)
    assert entries_for(cluster, node, ("EVAL", "return 7", 0)) == (b":7\r\n", 0)


@pytest.mark.parametrize(
    ("writes", "call"),
    [
        ([("SET", "k", "v", "EX", 1000)], "'EXISTS', 'k'"),
        ([("HSET", "k", "f", "v"), ("HEXPIRE", "k", 1000, "FIELDS", 1, "f")], "'HLEN', 'k'"),
        ([("XADD", "k", "*", "f", "v")], "'XLEN', 'k'"),
        ([("SET", "k", "v")], "'DBSIZE'"),
    ],
)
def test_reader_is_logged_if_it_depends_on_the_time_or_lists_keys(cluster, writes, call):
    cluster.call(1, *writes)
    assert entries_for(cluster, 2, ("EVAL", f"return redis.call({call})", 1, "k")) == (b":1\r\n", 1)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("writes", "call"),
    [
        ([("SET", "k", "v", "PX", 10_000)], "redis.call('PTTL', 'k')"),
        (
            [("HSETEX", "k", "PX", 10_000, "FIELDS", 1, "f", "v")],
            "redis.call('HPTTL', 'k', 'FIELDS', 1, 'f')[1]",
        ),
        (
            [("XGROUP", "CREATE", "k", "g", "$", "MKSTREAM"), ("XGROUP", "CREATECONSUMER", "k", "g", "c")],
            "redis.call('EXISTS', 'k') > 0 and 10000 - redis.call('XINFO', 'CONSUMERS', 'k', 'g')[1][6]",
        ),
    ],
)
def test_reader_at_a_lagging_follower_does_not_run_at_the_time_of_the_missed_write(cluster, writes, call):
    leader = cluster.elect()
    follower = leader % 3 + 1
    cluster.cut = {(leader, follower)}
    cluster.call(leader, *writes)
    cluster.run(200)
    cluster.cut = set()
    reply = cluster.call(follower, ("EVAL", f"return {call}", 1, "k"), within_ms=1000)
    assert 9000 < int(reply[1:]) <= 9800


def test_reader_is_logged_if_it_watches_a_key(cluster):
    cluster.call(1, ("SET", "k", "new"))
    machine, connection = cluster.hosts[1].default.machine, cluster.connect(1)
    cluster.send(1, connection, ("WATCH", "k"))
    before = machine.applied
    cluster.send(1, connection, ("MULTI",), READ, ("EXEC",))
    cluster.run(50)
    assert cluster.received(1, connection).endswith(b"*1\r\n" + NEW)
    assert machine.applied == before + 1
