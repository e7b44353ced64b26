"""What a transaction leaves behind when it waits, starts again or gives up."""

import re
from pathlib import Path

import pytest
from tests.support.memory_client import OK, Client, started

from comity.node import txn
from comity.node.groups import proxy


@pytest.fixture
def cluster():
    cluster = started()
    admin = Client(cluster)
    assert admin("KEYSPACE CREATE far REPLICAS 1 NODES 3") == OK
    assert admin("MSET k 1 far:k 2") == OK
    cluster.run(100)
    return cluster


def test_script_without_keys_releases_its_reservation_if_it_gives_up_before_a_retry(cluster, monkeypatch):
    client, host = Client(cluster), cluster.hosts[1]
    queue, attempts = host.coordinator._wait_queue, []
    add, begin = queue.add, host.coordinator.begin

    def conflict(plan):
        if len(attempts) == 1:
            host.client_input.on_data(Client(cluster).connection, b"SET k 5\r\n")
        begin(plan)

    def disconnect_at_the_retry(queued):
        attempts.append(queued)
        if len(attempts) == 2:
            host.client_input.on_disconnect(client.connection)
        add(queued)

    monkeypatch.setattr(host.coordinator, "begin", conflict)
    monkeypatch.setattr(queue, "add", disconnect_at_the_retry)
    client.send("EVAL redis.call('INCR','k')redis.call('INCR','far:k') 0")
    cluster.run(200)
    assert len(attempts) == 2
    assert Client(cluster)("MSET k 3 far:k 4", within_ms=10_000) == OK


def test_read_only_transaction_may_have_more_commands_than_one_proxied_request(cluster, monkeypatch):
    monkeypatch.setattr(proxy, "MAX_BATCH_COMMANDS", 4)
    replies = Client(cluster).pipeline("MULTI", "GET k", *["GET far:k"] * 9, "EXEC")
    assert replies[-1] == [b"1", *[b"2"] * 9]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", ["EVAL return(1) 1 k", "WATCH k", "MGET k far:k", "MSET k 1 far:k 2"])
def test_held_command_is_counted_and_monitored_once(cluster, monkeypatch, command):
    client, monitor, host = Client(cluster), Client(cluster), cluster.hosts[1]
    info = host.admission.command_index.by_name[command.split()[0].encode()]
    calls = info.calls
    assert monitor("MONITOR") == OK
    with monkeypatch.context() as patch:
        patch.setattr(
            type(host.router.default), "frozen", property(lambda group: group is host.router.default)
        )
        client.send(command)
        assert client.receive(within_ms=50) == []
    assert not isinstance(client.receive()[0], str)
    assert (info.calls - calls, len(monitor.receive())) == (1, 1)


@pytest.mark.parametrize(
    ("pattern", "owner"),
    [
        (r"clients\.(deliver|requeue_commands|hold)|outstanding [-+]=|add_outstanding", "reply/order.py"),
        (
            r"order\.(requeue|return_to_sender)|\.conflicts \+|CONTENTION_ERROR|\bINDETERMINATE\b",
            "retries.py",
        ),
    ],
)
def test_reply_order_and_retries_each_have_one_owner(pattern, owner):
    folder = Path(txn.__file__).parent
    assert [file for file in folder.rglob("*.py") if re.search(pattern, file.read_text())] == [folder / owner]
