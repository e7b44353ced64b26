"""The in-memory cluster applies its faults and reports each outcome truthfully."""

import pytest

from comity.blocks.cluster import CommandError, IndeterminateError, SimulatedCluster


def test_minority_rejects_a_read():
    cluster = SimulatedCluster()
    cluster.partition(1)
    with pytest.raises(CommandError, match="CLUSTERDOWN"):
        cluster.execute(1, "GET", "key")
    with pytest.raises(RuntimeError, match="heal"):
        cluster.create_keyspace("late")


def test_crash_keeps_acknowledged_write_and_leaves_pending_one_unknown():
    cluster, value = SimulatedCluster(1), b"\xff" * 100_000
    cluster.execute(1, "SET", "key", value)
    pending = cluster.submit(1, "INCR", "count")
    cluster.crash(1)
    with pytest.raises(ConnectionRefusedError):
        cluster.execute(1, "PING")
    cluster.restart(1)
    assert cluster.execute(1, "GET", "key") == value
    with pytest.raises(IndeterminateError):
        pending()


def test_late_reply_is_not_taken_for_that_of_the_next_command():
    cluster = SimulatedCluster(1)
    with pytest.raises(IndeterminateError):
        cluster.execute(1, "BLPOP", "empty", 31)
    assert cluster.execute(1, "PING") == b"PONG"


def test_push_is_not_taken_for_a_reply():
    cluster = SimulatedCluster(1)
    for command in ("HELLO 3", "CLIENT TRACKING ON", "GET key"):
        cluster.execute(1, *command.split())
    cluster.submit(1, "SET", "key", 1)
    assert cluster.execute(1, "BLPOP", "empty", 0.1) is None
    assert cluster.execute(1, "SUBSCRIBE", "news") == [b"subscribe", b"news", 1]


def test_seed_determines_the_run_of_a_transaction():
    def end_s(seed):
        cluster = SimulatedCluster(seed=seed)
        cluster.execute(2, "MULTI")
        cluster.execute(2, "INCR", "count")
        assert cluster.execute(2, "EXEC") == [1]
        return cluster.now_s

    assert end_s(1) == end_s(1) != end_s(2)


def test_client_has_its_own_connection_and_outlives_a_restart():
    cluster = SimulatedCluster(1)
    one, other = cluster.client(1), cluster.client(1)
    one.execute("MULTI")
    assert other.execute("INCR", "count") == 1
    cluster.restart(1)
    assert other.execute("INCR", "count") == 2
