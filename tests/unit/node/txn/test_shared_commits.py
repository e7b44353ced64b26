"""Requests that share a commit get the replies and messages that they would get one by one."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.scripts import send_together
from tests.support.slow_coordinator import delay
from tests.unit.node.txn.forms import multi, prepare, script, single_node

from comity.node.groups import proxy
from comity.node.runtime.config import NodeLimits
from comity.node.txn.commit import coordinator
from comity.protocols.two_phase import Step

NOTIFY = "CONFIG SET notify-keyspace-events KA"
ACROSS = script("INCR k", "INCR a:k")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("setup", "steps"),
    [
        (NOTIFY, [*multi("INCR k"), "PUBLISH news plain"]),
        (NOTIFY, [ACROSS]),
        (NOTIFY, multi("INCR k", "INCR a:j", "RENAME a:j j")),
        ("PING", [*multi("INCR k"), "PUBLISH news plain", script("PUBLISH news script", keys=["k"])]),
        ("PING", [*multi("INCR k"), script("INCR k", "INCR a:k", keys=["k"])]),
    ],
)
def test_pipeline_equals_its_commands_one_by_one(setup, steps):
    client = single_node("KEYSPACE CREATE a", setup)
    listener = prepare(Client(client.cluster), "PSUBSCRIBE news", "PSUBSCRIBE __keyspace@0__:k")
    together = client.pipeline(*steps * 6), listener.receive(99, 20)
    prepare(client, "DEL k j", "DEL a:k")
    listener.receive(99, 20)
    assert together == ([*map(client, steps * 6)], listener.receive(99, 20))


@pytest.mark.slow
def test_pipeline_with_an_unknown_outcome_reports_it_only_for_its_writes():
    cluster = started(bounds=NodeLimits(request_deadline_ns=10**9))
    client = Client(cluster, cluster.elect())
    cluster.cut = {(other, client.node) for other in cluster.hosts}
    replies = client.pipeline(*[*multi("INCR n"), "GET n", "PUBLISH news x"] * 3)
    codes = [reply.split()[0] for reply in replies]
    assert codes == [OK, b"QUEUED", "INDETERMINATE", "CLUSTERDOWN", "CLUSTERDOWN"] * 3
    cluster.cut = set()
    cluster.run(2000)
    assert client("GET n") == b"3"


@pytest.mark.slow
@pytest.mark.parametrize("keys", [["k"], ["k", "a:k"]])
def test_undeclared_key_in_a_lost_shard_holds_up_no_earlier_step(keys):
    cluster = started()
    leader = cluster.elect()
    lost = leader % 3 + 1
    keyspaces = f"KEYSPACE CREATE a REPLICAS 1 NODES {leader}", f"KEYSPACE CREATE b REPLICAS 1 NODES {lost}"
    client = prepare(Client(cluster, leader), *keyspaces)
    cluster.cut = {(lost, leader)}
    client.send(*multi(script("INCR k", keys=keys)) * 5, script("INCR b:k", keys=keys))
    cluster.run(200)
    assert Client(cluster, leader)("GET k", within_ms=50) == b"5"


@pytest.mark.parametrize("write", ["SET w 2", "DEL w", "PEXPIRE w 99999"])
def test_watch_notices_an_earlier_script_of_its_batch(write):
    writer = single_node("SET w 1")
    watcher = prepare(Client(writer.cluster), "WATCH w", "MULTI", script("INCR n"))
    send_together((writer, [script("INCR n", write)]), (watcher, [["EXEC"]]))
    assert (writer.receive()[0][0], watcher.receive()) == (1, [None])


@pytest.mark.slow
def test_more_prepares_than_fit_in_a_proxied_request_all_commit(monkeypatch):
    for module in (coordinator, proxy):
        monkeypatch.setattr(module, "MAX_BATCH_COMMANDS", 2)
    admin = prepare(Client(started(2)), "KEYSPACE CREATE a REPLICAS 1 NODES 2")
    clients = [
        prepare(Client(admin.cluster), f"WATCH {n}", "MULTI", f"INCRBY {n} {n}", f"DECRBY a:{n} {n}")
        for n in range(5)
    ]
    send_together(*[(client, [["EXEC"]]) for client in clients])
    assert [client.receive() for client in clients] == [[[n, -n]] for n in range(5)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("access", "commands", "reply"),
    [
        ("GET k", ["FLUSHDB"], OK),
        ("GET k", multi("FLUSHDB", "INCR a:n"), [OK, 1]),
        ("SET j 1", [script("DBSIZE", "GET a:n", keys=["x", "a:n"])], [3, None]),
        ("SET j 1", multi("DBSIZE", "GET a:n"), [3, None]),
        ("SET k 2", multi("SORT l BY nosort GET *", "GET k", "GET a:n"), [[], b"2", None]),
    ],
)
def test_command_on_all_keys_waits_for_a_prepared_transaction(access, commands, reply):
    holder = single_node("KEYSPACE CREATE a", "SET k 1")
    client, names = Client(holder.cluster), []

    def is_outcome_of_holder(request):
        names.append(request.name)
        return request.name == names[0] and request.step is not Step.PREPARE

    resume = delay(holder.cluster.hosts[1].coordinator, is_outcome_of_holder)
    holder.pipeline(*multi(access, "INCR a:k"))
    assert len(client.pipeline(*commands, within_ms=40)) == len(commands) - 1
    resume()
    assert client.receive() == [reply]
