"""No client stays blocked beside data that it could take."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node.runtime.errors import HELD, OVERLOADED

TYPES = {
    "list": ("BLPOP jobs {seconds}", "RPUSH jobs a b c"),
    "sorted set": ("BZPOPMIN jobs {seconds}", "ZADD jobs 1 a 2 b 3 c"),
    "stream": ("XREADGROUP GROUP g c COUNT 1 BLOCK {ms} STREAMS jobs >", "XADD jobs * a 1;XADD jobs * b 1"),
}
"""A blocking command, and the writes that give it more than enough data."""


def blocked(cluster, node, command, database=0):
    client = Client(cluster, node, database)
    client.send(command)
    assert client.receive(within_ms=200 if database else 20) == []
    return client


def has_data(replies):
    return len(replies) == 1 and isinstance(replies[0], list | bytes)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("kind", TYPES)
@pytest.mark.parametrize("postponed", [False, True])
@pytest.mark.parametrize("fate", ["disconnect", "timeout", "UNBLOCK {}", "UNBLOCK {} ERROR", "KILL ID {}"])
def test_next_client_is_woken_whatever_happens_to_the_first(kind, postponed, fate, monkeypatch):
    cluster = started()
    node, (command, writes) = cluster.elect(), TYPES[kind]
    host, admin = cluster.hosts[node], Client(cluster, node)
    if kind == "stream":
        assert admin("XGROUP CREATE jobs g $ MKSTREAM") == OK
    first = blocked(cluster, node, command.format(seconds=0.07, ms=70))
    second = blocked(cluster, node, command.format(seconds=0, ms=0))
    group, held = host.router.default, []
    submit = type(group).submit

    def hold_first(self, request):
        if request.connection.number != first.connection:
            submit(self, request)
            return
        request.connection.add_outstanding(request.mode, self.number)
        held.append(request)

    monkeypatch.setattr(type(group), "submit", hold_first)
    admin.pipeline("MULTI", *writes.split(";"), "EXEC")
    (attempt,) = held
    if postponed:
        host.clients.deliver([attempt], [HELD])
    if fate == "disconnect":
        host.client_input.on_disconnect(first.connection)
    elif fate == "timeout":
        cluster.run(40)
    else:
        assert admin("CLIENT " + fate.format(attempt.connection.client_id)) == 1
    if not postponed:
        host.clients.deliver([attempt], [HELD])
    cluster.turn(node)
    assert has_data(second.receive(within_ms=20))


def test_many_clients_whose_attempts_fail_at_once_get_one_error_each(monkeypatch):
    cluster = started(1)
    host, admin = cluster.hosts[1], Client(cluster)
    monkeypatch.setattr(host, "check", lambda: None)
    clients = [Client(cluster) for _ in range(300)]
    for at, client in enumerate(clients):
        client.send("BLPOP jobs 0" if at % 10 else "XREAD BLOCK 0 STREAMS news 0")
    cluster.run(20)
    assert len(host.blocked_clients.waiters) == len(clients)
    monkeypatch.setattr(host.admission, "rejection", lambda *_: OVERLOADED)
    admin.pipeline("RPUSH jobs a", "XADD news * a 1")
    for client in clients:
        assert cluster.received(1, client.connection) == OVERLOADED


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize("has_replica", [True, False])
@pytest.mark.parametrize(
    ("command", "single", "write"),
    [
        ("BLPOP q:other q:jobs 0", "BLPOP q:jobs 0", "RPUSH q:jobs a"),
        ("BLMOVE q:jobs q:other LEFT LEFT 0", "BLPOP q:jobs 0", "RPUSH q:jobs a"),
        ("BZMPOP 0 2 q:other q:jobs MIN", "BZPOPMIN q:jobs 0", "ZADD q:jobs 1 a"),
        ("XREAD BLOCK 0 STREAMS q:other q:jobs $ $", "XREAD BLOCK 0 STREAMS q:jobs $", "XADD q:jobs * a 1"),
    ],
)
def test_wrong_type_of_another_key_is_reported_once_there_is_data(has_replica, command, single, write):
    cluster = started()
    admin = Client(cluster)
    assert admin.pipeline("KEYSPACE CREATE q REPLICAS 1", "DEL q:jobs") == [OK, 0]
    node = next(
        node
        for node, host in cluster.hosts.items()
        if any(group.name == "q" for group in host.router.replicas.values()) == has_replica
    )
    first, second = blocked(cluster, node, command), blocked(cluster, node, single)
    assert admin("SET q:other text") == OK
    assert first.receive(within_ms=200) == []
    admin(write)
    assert first.receive()[0].startswith("WRONGTYPE")
    assert has_data(second.receive())


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "change",
    [
        "KEYSPACE CREATE q",
        "KEYSPACE CREATE q SHARDS 2",
        "KEYSPACE ALTER default SHARDS 2",
        "FLUSHALL",
        "SELECT 1;SET k v;SWAPDB 0 1;SELECT 0",
    ],
)
def test_blocked_clients_follow_keys_that_do_not_exist_yet(change):
    cluster = started()
    admin = Client(cluster)
    clients = [
        blocked(cluster, 2, command)
        for command in ("BLPOP q:l 0", "BZPOPMIN q:z 0", "XREAD BLOCK 0 STREAMS q:s $")
    ]
    assert set(admin.pipeline(*change.split(";"))) == {OK}
    cluster.run(2000)
    admin.pipeline("RPUSH q:l a", "ZADD q:z 1 a", "XADD q:s * a 1")
    assert all(has_data(client.receive()) for client in clients)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "fill"),
    [
        ("BLPOP jobs 0", "RPUSH {} " + " ".join(map(str, range(600)))),
        ("BZPOPMIN jobs 0", "ZADD {} 1 a 2 b"),
        ("XREAD BLOCK 0 STREAMS jobs $", "XADD {} * a 1"),
    ],
    ids=["list", "sorted set", "stream"],
)
@pytest.mark.parametrize(
    "text",
    [
        "SELECT 1;{jobs};MOVE jobs 0",
        "SELECT 1;{jobs};COPY jobs jobs DB 0",
        "SELECT 1;{jobs};SWAPDB 0 1",
        "{other};RENAME other jobs",
        "MULTI;FLUSHALL;{jobs};SELECT 1;SET k v;EXEC",
        "MULTI;{other};RENAME other jobs;COPY jobs jobs DB 1;EXEC",
        "{other};EVAL redis.call('RENAME','other','jobs') 0",
        "{other};EVAL redis.call('COPY','other','jobs')redis.call('MOVE','other',1) 0",
    ],
)
def test_every_way_to_create_a_key_wakes_all_its_clients(command, fill, text):
    cluster = started(1)
    clients = [blocked(cluster, 1, command) for _ in range(2)]
    commands = text.format(jobs=fill.format("jobs"), other=fill.format("other")).split(";")
    assert not any(isinstance(reply, str) for reply in Client(cluster).pipeline(*commands))
    assert all(has_data(client.receive(within_ms=200)) for client in clients)


@pytest.mark.parametrize(
    ("command", "write"), [("BLPOP q:k 0", "RPUSH q:k a"), ("XREAD BLOCK 0 STREAMS q:k 0", "XADD q:k * a 1")]
)
def test_client_without_a_replica_can_block_in_an_asynchronous_keyspace(command, write):
    cluster = started()
    admin = Client(cluster)
    assert admin("KEYSPACE CREATE q REPLICATION primary-backup OPTION mode async REPLICAS 2 NODES 2,3") == OK
    client = blocked(cluster, 1, command)
    admin(write)
    assert has_data(client.receive())


@pytest.mark.parametrize("kind", ["list", "sorted set"])
def test_write_wakes_one_client_for_each_element_in_one_entry(kind):
    cluster = started(1)
    (command, write), metrics = TYPES[kind], cluster.hosts[1].metrics
    workers = [blocked(cluster, 1, command.format(seconds=0)) for _ in range(6)]
    batches, commands = metrics.batches, metrics.batched_commands
    assert Client(cluster)(write) == 3
    assert [has_data(worker.receive(within_ms=5)) for worker in workers] == [True] * 3 + [False] * 3
    assert (metrics.batches - batches, metrics.batched_commands - commands) == (2, 4)
