"""Client IDs, and CLIENT LIST, KILL and UNBLOCK across nodes."""

import pytest
from tests.support.memory_client import TextClient
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.node.clients.ids import client_id, is_issued_by
from comity.node.runtime.messages import core as messages


@pytest.fixture
def cluster():
    return settled_cluster(Cluster(3))


def named_clients(cluster):
    clients = {}
    for node, name in enumerate("abc", start=1):
        clients[name] = TextClient(cluster, node, address=f"10.0.0.{node}:5000")
        clients[name].call(f"CLIENT SETNAME {name}")
    return clients


def listed(client, filters=""):
    lines = client.call(f"CLIENT LIST {filters}").splitlines()
    return [dict(field.split("=", 1) for field in line.split()) for line in lines]


def names(client, filters=""):
    return "".join(fields["name"] for fields in listed(client, filters))


def test_flags_show_no_evict_and_no_touch_until_reset(cluster):
    client = TextClient(cluster, 1, address="10.0.0.1:5000")
    for command, flags in [
        ("CLIENT no-touch on", "T"),
        ("CLIENT NO-EVICT ON", "eT"),
        ("CLIENT NO-TOUCH OFF", "e"),
        ("RESET", "N"),
    ]:
        client.call(command)
        assert f" flags={flags} " in client.call("CLIENT INFO")


def test_client_ids_differ_between_nodes_and_starts_and_are_exact_as_doubles():
    cases = [
        (n, start, number) for n in (1, 2, 1 << 20) for start in (1, 2, 1 << 41) for number in (1, 10**7)
    ]
    ids = [client_id(*case) for case in cases]
    assert len(set(ids)) == len(cases)
    assert all(0 < each < 1 << 53 for each in ids)
    assert all(is_issued_by(node, each) for (node, _, _), each in zip(cases, ids, strict=True))


def test_every_node_lists_all_clients_with_the_ids_that_they_see(cluster):
    clients = named_clients(cluster)
    expected = [(name, str(each.call("CLIENT ID")), str(each.node)) for name, each in clients.items()]
    for client in clients.values():
        assert [(each["name"], each["id"], each["node"]) for each in listed(client)] == expected
        hello = client.call("HELLO 2")
        assert hello[hello.index("id") + 1] == client.call("CLIENT ID")
    clients["b"].call("COMITY.SCOPE NODE")
    assert names(clients["b"]) == "b"
    assert clients["b"].call("CLIENT KILL TYPE normal") == 0


FILTERS = {
    "ID {b} {c}": "bc",
    "NOT-ID {b} TYPE normal": "a",
    "TYPE pubsub": "c",
    "TYPE replica": "",
    "NOT-TYPE pubsub NOT-NAME a": "b",
    "USER worker": "b",
    "NOT-USER worker": "ac",
    "ADDR 10.0.0.3:5000": "c",
    "IP 10.0.0.2": "b",
    "LADDR nowhere:1": "",
    "LIB-NAME lib": "b",
    "FLAGS P": "c",
    "DB 0": "ac",
    "DB 1": "b",
    "NODE 3": "c",
    "MAXAGE 1": "abc",
    "MAXAGE 100": "",
    "IDLE 1": "ac",
    "CAPA r": "",
}


def test_list_and_kill_apply_each_filter_on_all_nodes(cluster):
    assert cluster.call(1, ("ACL", "SETUSER", "worker", "on", "nopass", "+@all"), within_ms=500) == b"+OK\r\n"
    clients = named_clients(cluster)
    ids = {name: each.call("CLIENT ID") for name, each in clients.items()}
    clients["c"].call("SUBSCRIBE news")
    cluster.run(1000)
    clients["b"].send("AUTH worker any", "CLIENT SETINFO LIB-NAME lib", "SELECT 1")
    for number in list(cluster.hosts[1].clients.connections.keys() - {clients["a"].connection}):
        cluster.hosts[1].client_input.on_disconnect(number)
    operator = TextClient(cluster, 1)
    for template, expected in FILTERS.items():
        filters = template.format(**ids)
        assert names(operator, filters) == expected, filters
        assert operator.call(f"CLIENT KILL {filters}") == len(expected), filters
        assert "".join(name for name, each in clients.items() if each.state.closing) == expected
        for each in clients.values():
            each.state.closing = False


def test_invalid_filter_is_rejected_before_any_client_is_closed(cluster):
    clients = named_clients(cluster)
    for filters in ("ID 0", "ID x", "TYPE x", "USER x", "MAXAGE 0", "FLAGS ?", "NOT-IDLE 1", "DB -1", "NAME"):
        assert str(clients["a"].call(f"CLIENT KILL TYPE normal {filters}")).startswith("ERR "), filters
    assert not any(each.state.closing for each in clients.values())


def test_kill_by_address_and_of_the_caller_reply_before_closing(cluster):
    clients = named_clients(cluster)
    assert clients["a"].call("CLIENT KILL 10.0.0.2:5000") == "OK"
    assert clients["b"].state.closing
    clients["b"].close()
    assert str(clients["a"].call("CLIENT KILL 10.0.0.2:5000")) == "ERR No such client"
    assert clients["a"].call("CLIENT KILL TYPE normal SKIPME no") == 2
    assert clients["a"].state.closing


def test_unblock_reaches_a_client_of_another_node_once(cluster):
    blocked, operator = TextClient(cluster, 2), TextClient(cluster, 3)
    identifier = blocked.call("CLIENT ID")
    assert operator.call(f"CLIENT UNBLOCK {identifier}") == 0
    blocked.send("BLPOP list 0", "BLPOP list 0")
    cluster.run(20)
    assert operator.call(f"CLIENT UNBLOCK {identifier} ERROR") == 1
    cluster.run(20)
    assert str(*blocked.replies()).startswith("UNBLOCKED")
    duplicate = messages.ClientQuery(1, 1, [b"CLIENT", b"UNBLOCK", b"%d" % identifier])
    cluster.hosts[2].peer_input.on_frame(3, [(0, messages.KIND_CLIENT_QUERY, messages.encode(duplicate))])
    cluster.turn(2)
    assert blocked.replies() == []
    assert operator.call(f"CLIENT UNBLOCK {identifier}") == 1
    assert blocked.replies() == [None]


def test_commands_answer_at_once_without_a_quorum(cluster):
    clients = named_clients(cluster)
    gone = clients["c"].call("CLIENT ID")
    cluster.kill(2)
    cluster.kill(3)
    assert names(clients["a"]) == "a"
    assert clients["a"].call(f"CLIENT KILL ID {gone}") == 0


def test_hung_node_delays_one_list_and_makes_a_kill_indeterminate(cluster):
    clients = named_clients(cluster)
    operator = clients["a"]
    cluster.cut.add((1, 3))
    operator.send("CLIENT LIST", "PING")
    cluster.run(999)
    assert operator.replies() == []
    cluster.run(2)
    lines, pong = operator.replies()
    assert (len(lines.splitlines()), pong) == (2, "PONG")
    assert names(operator) == "ab"
    assert operator.call("CLIENT KILL NODE 2 NAME nobody") == 0
    operator.send("CLIENT KILL TYPE normal")
    cluster.run(1001)
    assert str(*operator.replies()).startswith("INDETERMINATE no answer from node 3")
    assert clients["b"].state.closing


def test_transaction_lists_and_kills_the_clients_of_other_nodes(cluster):
    clients = named_clients(cluster)
    kill = f"CLIENT KILL ID {clients['b'].call('CLIENT ID')}"
    clients["a"].send("MULTI", "CLIENT LIST", "INCR n", kill, "EXEC", "PING")
    cluster.run(20)
    *_, (lines, incremented, killed), pong = clients["a"].replies()
    assert (len(lines.splitlines()), incremented, killed, pong) == (3, 1, 1, "PONG")
    assert clients["b"].state.closing


def test_tracking_redirects_to_a_client_id_of_the_same_node_only(cluster):
    target, reader = TextClient(cluster, 2), TextClient(cluster, 2)
    identifier = target.call("CLIENT ID")
    target.call("SUBSCRIBE __redis__:invalidate")
    assert "same node" in str(TextClient(cluster, 1).call(f"CLIENT TRACKING ON REDIRECT {identifier}"))
    assert reader.call(f"CLIENT TRACKING ON REDIRECT {identifier}") == "OK"
    assert reader.call("CLIENT GETREDIR") == identifier
    reader.send("GET key")
    cluster.run(20)
    cluster.call(1, ("SET", "key", 1))
    cluster.run(20)
    assert target.replies() == [["message", "__redis__:invalidate", ["key"]]]
