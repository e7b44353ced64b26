"""A node serves other clients during a long read, whose reply shows the state at its start."""

from itertools import pairwise

import pytest
from tests.support.settled_cluster import settled_cluster
from tests.support.slow_reads import SlowReads, send
from tests.support.waiting import run_until

from comity.formats import resp
from comity.node.clients.pacing import SLICE_NS
from comity.node.groups.log.read_slices import SLICES_PER_TURN
from comity.store.machine import trial_reads
from comity.store.types.lists import commands as list_commands
from comity.store.values import rows

OK = b"+OK\r\n"
READ = ("LRANGE", "big", 0, -1)
REPLY = resp.array([resp.bulk(b"%d" % n) for n in range(1000)])


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(rows, "STEPS_PER_REPORT", 4)
    cluster = settled_cluster(SlowReads(3))
    assert cluster.call(1, ("RPUSH", "big", *range(1000))) == b":1000\r\n"
    cluster.run(50)
    return cluster


@pytest.mark.parametrize("level", ["linearizable", "eventual"])
@pytest.mark.parametrize("read", [READ, ("SORT", "big")])
def test_other_clients_write_during_a_long_read(cluster, read, level):
    connection = send(cluster, read, setup=[("COMITY.CONSISTENCY", level)])
    assert cluster.call(1, ("LTRIM", "big", 5, 6)) == OK
    assert not cluster.received(1, connection)
    cluster.finish_read()
    assert cluster.received(1, connection) == REPLY


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_pipeline_keeps_its_order_around_a_long_read(cluster, level):
    length = ("LLEN", "big")
    connection = send(cluster, length, READ, length, ("DEL", "big"), setup=[("COMITY.CONSISTENCY", level)])
    assert cluster.call(1, ("RPUSH", "big", "x")) == b":1001\r\n"
    cluster.finish_read()
    assert cluster.received(1, connection) == b":1000\r\n" + REPLY + b":1001\r\n:1\r\n"


@pytest.mark.slow
def test_other_clients_write_during_a_full_description_of_a_stream(cluster):
    info = ("XINFO", "STREAM", "s", "FULL", "COUNT", 0)
    group = [("XGROUP", "CREATE", "s", "g", 0), ("XREADGROUP", "GROUP", "g", "c", "STREAMS", "s", ">")]
    send(cluster, *[("XADD", "s", n, "f", n) for n in range(1, 200)], *group)
    logged = cluster.received(1, send(cluster, ("SET", "k", 1), info, ("SET", "k", 2)))
    connection = send(cluster, info)
    assert cluster.call(1, ("XACK", "s", "g", 7)) == cluster.call(1, ("XDEL", "s", 8)) == b":1\r\n"
    assert not cluster.received(1, connection)
    cluster.finish_read()
    assert OK + cluster.received(1, connection) + OK == logged


@pytest.mark.slow_after_first
@pytest.mark.parametrize("copies", [1, 4])
@pytest.mark.parametrize(
    ("before", "read"),
    [
        ([("SET", "k", 1)], READ),
        ([("RPUSH", "big", 1000), ("LLEN", "big")], READ),
        ([], ("sort", "big")),
        ([("RPUSH", "big", 1000)], ("sort", "big")),
        ([], ("XINFO", "STREAM", "s", "FULL", "COUNT", 0)),
        ([("XDEL", "s", 7)], ("XINFO", "STREAM", "s", "FULL", "COUNT", 0)),
    ],
)
def test_long_read_leaves_the_batch_of_its_pipeline(cluster, monkeypatch, read, before, copies):
    send(cluster, *[("XADD", "s", n, "f", n) for n in range(1, 200)])
    after = [("RPUSH", "big", 5), ("XADD", "s", 200, "f", 1), ("LLEN", "big")] * (copies == 1)
    pipeline = [*before, *[read] * copies, *after]
    undo = [("LTRIM", "big", 0, 999), ("DEL", "s"), *[("XADD", "s", n, "f", n) for n in range(1, 200)]]
    counts = cluster.hosts[1].clients.command_index.total_calls
    first = counts()
    logged = cluster.received(1, send(cluster, *pipeline, ("SET", "k", 2)))
    assert (counts() - first, cluster.held) == (len(pipeline) + 1, ())
    send(cluster, *undo)
    monkeypatch.setattr(trial_reads, "LARGE_ELEMENTS", 100)
    first = counts()
    connection = send(cluster, *pipeline, ("SET", "k", 3))
    for _ in range(copies):
        assert cluster.call(2, ("GET", "k")) != b"$1\r\n3\r\n"
        cluster.finish_read()
    assert counts() - first == len(pipeline) + 1
    assert cluster.received(1, connection) == logged


def test_short_reads_of_a_large_key_stay_in_one_batch(cluster, monkeypatch):
    monkeypatch.setattr(trial_reads, "LARGE_ELEMENTS", 100)
    metrics = cluster.hosts[1].context.metrics
    batches = metrics.batches
    connection = send(cluster, *[("LPOP", "big"), ("LRANGE", "big", 0, 0)] * 10)
    assert cluster.received(1, connection).endswith(resp.array([resp.bulk(b"10")]))
    assert metrics.batches == batches + 1


def test_sort_sees_the_write_before_it_in_a_pipeline(cluster):
    connection = send(cluster, ("LPOP", "big"), ("SORT", "big", "LIMIT", 0, 1))
    assert cluster.received(1, connection) == b"$1\r\n0\r\n*1\r\n$1\r\n1\r\n"


@pytest.mark.parametrize("key", ["big", "other"])
def test_cached_reply_is_invalidated_if_its_key_has_changed_during_the_read(cluster, key):
    connection = send(cluster, READ, setup=[("HELLO", 3), ("CLIENT", "TRACKING", "ON")])
    cluster.call(1, ("RPUSH", key, "x"))
    cluster.finish_read()
    invalidation = resp.push([resp.bulk(b"invalidate"), resp.array([resp.bulk(b"big")])])
    assert cluster.received(1, connection) == REPLY + invalidation * (key == "big")


def test_read_of_a_closed_connection_is_dropped(cluster):
    connection = send(cluster, READ)
    cluster.hosts[1].client_input.on_disconnect(connection)
    cluster.finish_read()
    assert not cluster.hosts[1].default.machine.context.rows.view_count


def test_cancelled_read_starts_again(cluster):
    connection = send(cluster, READ)
    cluster.hosts[1].default.machine.close()
    cluster.finish_read()
    assert not cluster.received(1, connection)
    cluster.finish_read()
    assert cluster.received(1, connection) == REPLY


def distant_node(cluster):
    """Create the list `far:big`, and return a node without a replica of it."""
    assert cluster.call(1, ("KEYSPACE", "CREATE", "far", "REPLICAS", 1), within_ms=4000) == OK
    cluster.run(1500)
    node = next(node for node, host in cluster.hosts.items() if host.router.proxies)
    assert cluster.call(node, ("RPUSH", "far:big", *range(1000)), within_ms=2000) == b":1000\r\n"
    return node


@pytest.mark.slow
def test_long_read_leaves_the_batch_of_a_proxied_pipeline(cluster, monkeypatch):
    monkeypatch.setattr(trial_reads, "LARGE_ELEMENTS", 100)
    connection = cluster.connect(node := distant_node(cluster))
    cluster.send(node, connection, ("SET", "far:k", 1), ("LRANGE", "far:big", 0, -1), ("DEL", "far:big"))
    cluster.run(50)
    cluster.finish_read()
    assert cluster.received(node, connection) == OK + REPLY + b":1\r\n"


@pytest.mark.slow
def test_proxied_read_may_outlast_the_request_deadline(cluster):
    node = distant_node(cluster)
    connection = cluster.connect(node)
    cluster.send(node, connection, ("LRANGE", "far:big", 0, -1))
    cluster.run(2 * cluster.bounds.request_deadline_ns // 1_000_000)
    cluster.finish_read()
    assert cluster.received(node, connection) == REPLY


@pytest.mark.slow
@pytest.mark.parametrize("leaver", ["client", "node"])
def test_proxied_read_ends_when_nobody_waits_for_it(cluster, leaver):
    node = distant_node(cluster)
    connection = cluster.connect(node)
    cluster.send(node, connection, ("LRANGE", "far:big", 0, -1))
    cluster.run(1500)
    ((server, _, task),) = cluster.held
    assert not task.is_unwanted()
    if leaver == "client":
        cluster.hosts[node].client_input.on_disconnect(connection)
    else:
        cluster.kill(node)
    run_until(cluster.run, task.is_unwanted, within_ms=10_000)
    cluster.finish_read()
    assert not cluster.held
    cluster.run(10_000)
    assert not cluster.hosts[server].context.timeout_extension.ns


@pytest.mark.slow
def test_other_clients_write_during_a_long_part_of_a_weak_mget(cluster):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k"), within_ms=3000) == OK
    value = b"v" * (4 << 20)
    assert cluster.call(1, ("MSET", "k:small", "s", "large", value), within_ms=500) == OK
    cluster.run(50)
    connection = send(cluster, ("COMITY.AT", "eventual", "MGET", "large", "k:small"))
    assert cluster.call(1, ("DEL", "large")) == b":1\r\n"
    assert not cluster.received(1, connection)
    cluster.finish_read()
    assert cluster.received(1, connection) == resp.array([resp.bulk(value), resp.bulk(b"s")])


def test_parts_of_a_command_share_their_clients_time_and_end_when_it_leaves(cluster):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k"), within_ms=3000) == OK
    for prefix in "", "k:":
        assert cluster.call(1, ("MSET", *[f"{prefix}{n}" for n in range(80)]), within_ms=500) == OK
    connection = send(cluster, ("KEYS", "*"))
    host, tasks = cluster.hosts[1], cluster.held
    assert [task.client for *_, task in tasks] == [host.clients.connections[connection].client_id] * 2
    host.client_input.on_disconnect(connection)
    for held in tasks:
        assert held[2].is_unwanted()
        cluster.held = (held,)
        cluster.finish_read()
        assert not cluster.held


@pytest.mark.parametrize("read", [READ, ("SORT", "big")])
def test_long_read_estimates_its_memory(cluster, read):
    send(cluster, read)
    sizes = []
    cluster.held[0][2].run(lambda *given: sizes.append(given))
    assert sizes[0] == (0, 0)
    assert all(held <= wanted for held, wanted in sizes)
    assert len(REPLY) // 2 <= sizes[-1][1] <= 20 * len(REPLY)


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("level", ["linearizable", "eventual"])
def test_pipeline_of_reads_that_are_almost_long_yields_after_a_slice(cluster, monkeypatch, level):
    host, times_ns, list_tree = cluster.hosts[1], [], list_commands.list_tree

    def take_a_slice(*arguments):
        times_ns.append(0)
        return list_tree(*arguments)

    def turned(node, turn):
        counts.append(len(times_ns))

    counts = [0]
    monkeypatch.setattr(list_commands, "list_tree", take_a_slice)
    host.context.timeout_extension.read_clock_ns = lambda: cluster.now_ns + len(times_ns) * SLICE_NS
    cluster.turned = turned
    connection = send(cluster, *[("LRANGE", "big", 0, 0)] * 40, setup=[("COMITY.CONSISTENCY", level)])
    cluster.run(200)
    assert cluster.received(1, connection) == b"*1\r\n$1\r\n0\r\n" * 40
    assert counts[-1] == 40
    assert max(after - before for before, after in pairwise(counts)) <= 2 * SLICES_PER_TURN
