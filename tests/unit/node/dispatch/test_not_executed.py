"""An error that says "nothing was done" is true of every attempt and every part of its command."""

import pytest
from msgspec.structs import replace
from tests.support.memory_client import OK, Client, started

from comity.node.control.reconciler import CATALOGUE_WAIT_NS
from comity.node.groups.log.writes import WritePipeline
from comity.node.groups.proxy import GroupProxy
from comity.node.runtime.errors import HELD, MOVED, OVERLOADED
from comity.units import MILLISECOND_NS

DEADLINE_MS = 7000


def reject_from_now_on(host, monkeypatch, error):
    def refresh(group, ignores_scripts=False):
        group.cached_rejections, group.admission_epoch = (error,) * 5, -1

    monkeypatch.setattr(host.admission, "refresh_rejections", refresh)
    host.context.admission_epoch += 1


@pytest.mark.parametrize("command", ["LPOP far:l", "BLPOP far:l 0", "COMITY.AT linearizable LPOP far:l"])
def test_proxied_write_whose_reply_is_lost_is_executed_once(command):
    cluster = started()
    client = Client(cluster)
    assert client.pipeline("KEYSPACE CREATE far REPLICAS 2 NODES 2,3", "RPUSH far:l a b c") == [OK, 3]
    proxy = cluster.hosts[1].router.tables[0].route_key(b"far:l")
    assert isinstance(proxy, GroupProxy)
    blocked = cluster.hosts[1].blocked_clients
    blocked._peek = blocked._execute  # The fault has to strike the pop, and not the read before it.
    cluster.cut = {(2, 1), (3, 1)}
    client.send(command)
    cluster.run(5)
    cluster.cut = set()
    proxy.on_peer_lost(next(iter(proxy.requests.values())).target, gone=False)
    cluster.turn(1)
    assert client.receive(1, DEADLINE_MS) == [[b"far:l", b"a"] if command.startswith("BLPOP") else b"a"]
    assert client("LLEN far:l") == 2


@pytest.mark.slow
@pytest.mark.parametrize("error", [HELD, OVERLOADED])
@pytest.mark.parametrize("command", ["FLUSHALL", "FLUSHDB"])
def test_flush_that_is_rejected_after_emptying_one_shard_is_indeterminate(command, error, monkeypatch):
    cluster = started()
    client, host = Client(cluster), cluster.hosts[1]
    assert client("KEYSPACE CREATE lossy REPLICATION primary-backup OPTION mode async") == OK
    cluster.run(500)
    assert client.pipeline("SET k v", "SET lossy:k v") == [OK, OK]
    cluster.run(10)
    moved = host.router.tables[0].owners[b"lossy"]
    submit = type(moved).submit

    def submit_or_reject(self, request):
        if self is moved and request.commands[0][0].startswith(b"FLUSH"):  # Not its record's marker.
            reject_from_now_on(host, monkeypatch, error)
            host.clients.answer(request.connection, MOVED)
        else:
            submit(self, request)

    monkeypatch.setattr(type(moved), "submit", submit_or_reject)
    assert client(command, DEADLINE_MS).startswith("INDETERMINATE")
    monkeypatch.undo()
    assert 0 < client("DBSIZE") < 20


@pytest.mark.slow_after_first
@pytest.mark.soak_combinations
@pytest.mark.parametrize(
    "first", ["INCR a:count", "EVAL return(1) 1 a:count", "BLPOP a:list 1", "WATCH a:count"]
)
@pytest.mark.parametrize(
    "rest",
    [
        ["INCR count"],
        ["PING", "INCR count"],
        ["MULTI", "INCR count", "EXEC"],
        ["SELECT 0", "EVAL return(redis.call('INCR',KEYS[1])) 1 count"],
        ["CLIENT ONCE me 1 INCR count"],
        ["COMITY.AT linearizable INCR count"],
    ],
)
def test_starting_node_executes_no_write_behind_one_that_got_loading(first, rest):
    cluster = started()
    cluster.kill(3)
    cluster.elect()
    cluster.cut = {(1, 3), (2, 3)}
    cluster.start(3)
    cluster.run(CATALOGUE_WAIT_NS // MILLISECOND_NS + 10)
    client = Client(cluster, 3)
    client.send(first, *rest, "PING")
    cluster.cut = set()
    error, *others, last = client.receive(len(rest) + 2)
    assert error.startswith("LOADING")
    assert error in others
    assert last == b"PONG"
    assert Client(cluster)("GET count") is None


def test_requeued_end_of_a_proxied_pipeline_does_not_overtake_its_start(monkeypatch):
    cluster = started()
    client = Client(cluster)
    assert client.pipeline("KEYSPACE CREATE far REPLICAS 2 NODES 2,3", "SET far:a 10") == [OK, OK]
    send_batches, requeued = WritePipeline.send_batches, []

    def send_one_batch_and_requeue_the_rest(self, now_ns, leader):
        send_batches(self, now_ns, leader)
        if self.inflight_batches and self.queue.waiting_commands and not requeued:
            requeued.append(self.queue.waiting_commands)
            self.requeue_unsent()

    monkeypatch.setattr(WritePipeline, "send_batches", send_one_batch_and_requeue_the_rest)
    for node in (2, 3):  # The proxying node still sends the whole pipeline at once.
        bounds = replace(cluster.hosts[node].context.bounds, batch_commands=1, batches_in_flight=1)
        cluster.hosts[node].context.bounds = bounds
        for replica in cluster.hosts[node].router.replicas.values():
            replica.writes.bounds = replica.writes.queue.bounds = bounds
    assert client.pipeline("INCR far:a", "INCR far:b", "INCR far:a") == [11, 1, 12]
    assert requeued
