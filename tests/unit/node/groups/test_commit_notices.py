"""Without `eager_commit`, followers learn of commits late, but never later than their clients need."""

import msgspec
import pytest
from tests.support.memory_cluster import Cluster, encode

COMMIT_NOTICE_MS = 2


class DelayedNoticeCluster(Cluster):
    """A cluster with the Raft options of `comity serve`."""

    def configured(self, config):
        keyspaces = [
            msgspec.structs.replace(each, options={"eager_commit": False}) for each in config.keyspaces
        ]
        return msgspec.structs.replace(config, keyspaces=tuple(keyspaces))


@pytest.fixture
def cluster():
    cluster = DelayedNoticeCluster(3)
    cluster.leader = cluster.elect()
    cluster.follower = 1 + cluster.leader % 3
    cluster.run(500)
    return cluster


def write(cluster, *last):
    """Write three entries and then `last` at the leader, and wait until the followers know the commit."""
    for command in (*[("INCR", "counter")] * 3, last):
        assert not cluster.call(cluster.leader, command).startswith(b"-")
    cluster.run(COMMIT_NOTICE_MS)


def test_eventual_read_at_follower_sees_a_write_after_the_commit_notice(cluster):
    connection = cluster.connect(cluster.follower)
    cluster.send(cluster.follower, connection, ("COMITY.CONSISTENCY", "eventual"))
    assert cluster.received(cluster.follower, connection) == b"+OK\r\n"
    write(cluster, "SET", "key", "new")
    cluster.send(cluster.follower, connection, ("GET", "key"))
    assert cluster.received(cluster.follower, connection) == b"$3\r\nnew\r\n"


@pytest.mark.parametrize(
    ("waiting", "written"),
    [
        ([("BLPOP", "key", 0)], ("RPUSH", "key", "new")),
        ([("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", "key")], ("SET", "key", "new")),
        (
            [("CONFIG", "SET", "notify-keyspace-events", "EA"), ("SUBSCRIBE", "__keyevent@0__:set")],
            ("SET", "key", "new"),
        ),
    ],
)
def test_client_waiting_at_follower_is_notified_with_the_commit(cluster, waiting, written):
    connection = cluster.connect(cluster.follower)
    for command in waiting:
        cluster.send(cluster.follower, connection, command)
        cluster.run(20)
    cluster.received(cluster.follower, connection)
    write(cluster, *written)
    assert b"$3\r\nkey\r\n" in cluster.received(cluster.follower, connection)


def test_write_at_follower_is_answered_at_once(cluster):
    write(cluster, "SET", "key", "new")
    before_ns = cluster.now_ns
    assert cluster.call(cluster.follower, ("INCR", "counter")) == b":4\r\n"
    assert cluster.now_ns == before_ns


def test_follower_without_clients_applies_with_the_commit_notice(cluster):
    write(cluster, "SET", "key", "new")
    assert len({host.default.digest() for host in cluster.hosts.values()}) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("count", "is_announced"), [(1, False), (20, True)])
def test_commit_of_a_large_script_batch_is_announced_without_delay(cluster, count, is_announced):
    leader, follower = (cluster.hosts[node] for node in (cluster.leader, cluster.follower))
    client = cluster.connect(cluster.leader)
    leader.client_input.on_data(
        client, encode(("EVAL", "return redis.call('INCR', KEYS[1])", 1, "n")) * count
    )
    cluster.turn(cluster.leader)
    cluster.run(1)
    assert cluster.received(cluster.leader, client).endswith(b":%d\r\n" % count)
    assert (follower.default.core.log.commit == leader.default.core.log.commit) is is_announced
