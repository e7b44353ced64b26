"""Graceful shutdown takes bounded time, drains clients, and does not busy-loop."""

import pytest
from tests.support.memory_client import Client, TextClient, started
from tests.support.memory_cluster import MILLISECOND_NS, Cluster, encode

from comity.node.clients.drain import DRAIN_TIMEOUT_NS, MAX_CONVERSATION_NS, QUIET_NS
from comity.node.host import STOP_GRACE_NS
from comity.replica import Done, TransferLeadership

QUIET_MS, CONVERSATION_MS = QUIET_NS // MILLISECOND_NS, MAX_CONVERSATION_NS // MILLISECOND_NS


def test_shutdown_does_not_busy_loop_during_final_sync() -> None:
    cluster = Cluster(1)
    cluster.elect()
    cluster.call(1, ("SET", "key", "value"))
    host = cluster.hosts[1]
    host.stop(worker_grace_ns=0)
    jobs = host.turn().jobs
    assert jobs, "the final sync has started"
    host.set_time(cluster.now_ns + STOP_GRACE_NS + 1, cluster.wall_ms)
    host.on_timer()
    host.turn()
    assert host.deadline_ns > host.context.now_ns
    for _ in range(3):
        for job in jobs:
            job.run()
            host.on_job_done(job.number)
        jobs = host.turn().jobs
    assert host.stopped


def test_shutdown_answers_pending_commands_and_closes_connections_without_errors() -> None:
    cluster = Cluster(3)
    follower = cluster.elect() % 3 + 1
    host = cluster.hosts[follower]
    idle, busy = cluster.connect(follower), cluster.connect(follower)
    host.client_input.on_data(busy, encode(("INCR", "n")) + encode(("PING",)) + encode(("INCR", "n")))
    host.stop()
    late = cluster.connect(follower)
    cluster.send(follower, late, ("INCR", "m"))
    cluster.run(QUIET_MS + 100)
    replies = [cluster.received(follower, each) for each in (idle, busy, late)]
    assert replies == [b"", b":1\r\n+PONG\r\n:2\r\n", b":1\r\n"]
    assert all(each.closing for each in host.clients.connections.values())
    assert host.stopped


@pytest.mark.slow
def test_incomplete_request_delays_shutdown_only_until_the_drain_timeout() -> None:
    cluster = Cluster(1)
    cluster.elect()
    host, connection, request = cluster.hosts[1], cluster.connect(1), encode(("SET", "key", "value"))
    host.client_input.on_data(connection, request[:-3])
    host.stop()
    cluster.turn(1)
    assert not host.context.drained
    cluster.run(CONVERSATION_MS + DRAIN_TIMEOUT_NS // MILLISECOND_NS + 1)
    assert host.stopped
    host.client_input.on_data(connection, request[-3:])
    cluster.turn(1)
    assert cluster.received(1, connection) == b""


@pytest.mark.slow
@pytest.mark.parametrize("stops_leader", [False, True])
def test_client_that_is_never_idle_gets_a_reply_to_all_that_ran_and_no_error(stops_leader: bool) -> None:
    cluster = started()
    node = cluster.elect() if stops_leader else cluster.elect() % 3 + 1
    host, busy, blocked = cluster.hosts[node], cluster.connect(node), cluster.connect(node)
    cluster.send(node, blocked, ("BLPOP", "jobs", 0))
    request = encode(("INCR", "n"))
    host.client_input.on_data(busy, request[:5])
    host.stop()
    for _ in range(40):
        host.client_input.on_data(busy, request[5:] + request[:5])
        cluster.turn(node)
        cluster.run(45)
    assert host.stopped
    ran = int(Client(cluster, node % 3 + 1)("GET n"))
    assert cluster.received(node, busy) == b"".join(b":%d\r\n" % (at + 1) for at in range(ran))
    assert cluster.received(node, blocked) == b""


def test_conversation_goes_on_while_idle_clients_are_closed() -> None:
    cluster = started(1)
    idle, talking = TextClient(cluster, 1), TextClient(cluster, 1)
    cluster.run(QUIET_MS)
    assert talking("INCR n") == 1
    cluster.hosts[1].stop()
    assert idle.state.closing
    for count in range(2, 6):
        cluster.run(QUIET_MS - 50)
        assert talking("INCR n") == count
    cluster.run(QUIET_MS)
    assert cluster.hosts[1].stopped


def test_quiet_time_begins_at_a_slow_reply() -> None:
    cluster = started(1)
    client = Client(cluster)
    client.send("XREAD BLOCK 400 STREAMS s $")
    cluster.hosts[1].stop()
    cluster.turn(1)
    assert client.receive() == [None]
    assert client("INCR n") == 1


@pytest.mark.parametrize("sent", [1, 2, 3])
def test_open_transaction_may_finish_after_the_time_for_conversations(sent: int) -> None:
    cluster, commands = started(1), ["WATCH n", "MULTI", "INCR n", "EXEC"]
    client = Client(cluster)
    client.pipeline(*commands[:sent])
    cluster.hosts[1].stop()
    cluster.turn(1)
    cluster.run(CONVERSATION_MS + 100)
    assert client.pipeline(*commands[sent:])[-1:] == [[1]]
    assert cluster.hosts[1].context.drained


def test_drain_waits_for_a_connection_that_is_being_opened() -> None:
    cluster = started(1)
    cluster.hosts[1].client_drain.expect_connections()
    cluster.hosts[1].stop()
    cluster.turn(1)
    cluster.run(2 * QUIET_MS)
    client = Client(cluster)
    cluster.hosts[1].client_drain.on_last_connection()
    assert client("INCR n") == 1
    cluster.run(QUIET_MS)
    assert cluster.hosts[1].stopped


def test_proxied_command_waits_while_its_only_replica_restarts() -> None:
    cluster = Cluster(3)
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", "REPLICAS", 1), within_ms=2000) == b"+OK\r\n"
    cluster.run(1000)
    (replica,) = cluster.hosts[1].metadata_group.catalogue.keyspaces["k"].nodes
    other = replica % 3 + 1
    cluster.hosts[replica].stop()
    assert cluster.call(other, ("INCR", "k:n")) == b""
    cluster.kill(replica)
    cluster.start(replica)
    cluster.run(3000)
    assert cluster.received(other, cluster.connections) == b":1\r\n"


@pytest.mark.slow
@pytest.mark.ci_cases("50")
@pytest.mark.parametrize("delay_ms", [0, 50, 150])
def test_node_that_becomes_leader_while_it_stops_hands_over_again(delay_ms) -> None:
    cluster = Cluster(3)
    leader = cluster.elect()
    follower = leader % 3 + 1
    host = cluster.hosts[follower]
    host.client_input.on_data(cluster.connect(follower), b"*1\r\n")  # This keeps the node from exiting.
    host.stop()
    cluster.run(delay_ms)
    outcomes = []
    cluster.hosts[leader].administer("default", TransferLeadership(follower), outcomes.append)
    cluster.run(CONVERSATION_MS + DRAIN_TIMEOUT_NS // MILLISECOND_NS + 100)
    assert outcomes == [Done(follower)]
    assert host.stopped
    assert not host.router.default.is_leader
