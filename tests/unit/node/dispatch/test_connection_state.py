"""A transient failure never leaves a client in a state other than the one that it asked for."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import encode

from comity.node.commands import authentication

DEADLINE_MS = 8000


def cluster_with_follower(users=False):
    """Return a cluster, a client of its leader, and a client of a follower."""
    cluster = started()
    leader = cluster.elect()
    admin = Client(cluster, leader)
    if users:
        assert admin("ACL SETUSER app on >pw ~* +@all") == OK
    return cluster, admin, Client(cluster, leader % 3 + 1)


def isolate(client, milliseconds=0):
    cluster, node = client.cluster, client.node
    cluster.cut = {link for other in cluster.hosts for link in ((node, other), (other, node))}
    cluster.run(milliseconds)


def heal(cluster):
    cluster.cut = set()
    cluster.run(2000)


def is_closing(client):
    return client.cluster.hosts[client.node].clients.connections[client.connection].closing


def test_commands_that_set_state_need_no_acl_lease():
    cluster, admin, client = cluster_with_follower(users=True)
    assert admin("SET order paid") == OK
    isolate(client, 3000)
    assert client("GET order").startswith("CLUSTERDOWN")
    for command in [
        "AUTH app pw",
        "SELECT 1",
        "CLIENT SETNAME worker",
        "CLIENT SETINFO LIB-NAME x",
        "CLIENT REPLY ON",
        "UNWATCH",
        "MULTI",
        "DISCARD",
        "COMITY.CONSISTENCY linearizable",
        "COMITY.QUORUM 2 2",
        "COMITY.SCOPE NODE",
    ]:
        assert client(command) == OK, command
    heal(cluster)
    assert client("FLUSHDB") == OK
    assert admin("GET order") == b"paid"


def test_command_refused_in_a_transaction_aborts_it():
    cluster, admin, client = cluster_with_follower(users=True)
    isolate(client, 3000)
    assert client("MULTI") == OK
    assert client("SET a 1").startswith("CLUSTERDOWN")
    heal(cluster)
    assert client("SET b 1") == b"QUEUED"
    assert client("EXEC").startswith("EXECABORT")
    assert admin("DBSIZE") == 0


def test_refused_tracking_closes_the_connection():
    _, _, client = cluster_with_follower(users=True)
    isolate(client, 3000)
    assert client("CLIENT TRACKING ON").startswith("CLUSTERDOWN")
    assert is_closing(client)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("text", ["SELECT 20;SET k v", "MULTI;SELECT 20;SET k v;EXEC"])
def test_select_on_a_lagging_node_catches_up_before_it_rejects_a_database(text):
    cluster, admin, client = cluster_with_follower()
    isolate(client)
    assert admin("CONFIG SET databases 32", DEADLINE_MS) == OK
    client.send(*text.split(";"))
    heal(cluster)
    assert client.receive(text.count(";") + 1)[-1] in (OK, [OK, OK])
    assert admin.pipeline("GET k", "SELECT 20", "GET k") == [None, OK, b"v"]
    assert client("SELECT 32") == "ERR DB index is out of range"
    assert not is_closing(client)


def test_select_that_cannot_be_decided_closes_the_connection():
    _, _, client = cluster_with_follower()
    isolate(client)
    client.send("SELECT 20", "PING")
    (reply,) = client.receive(1, DEADLINE_MS)
    assert reply.startswith("CLUSTERDOWN")
    assert is_closing(client)


@pytest.mark.parametrize("login", ["AUTH app pw", "HELLO 3 AUTH app pw"])
def test_login_that_is_refused_for_load_closes_the_connection(login, monkeypatch):
    cluster, admin, client = cluster_with_follower()
    authenticator = cluster.hosts[client.node].authenticator
    slow = authentication.AuthResult(None, argon2_hashes=("hash",))
    monkeypatch.setattr(authenticator, "check_credentials", lambda *_: slow)
    monkeypatch.setattr(authentication, "MAX_PENDING_VERIFICATIONS", 0)
    client.send(login, "SET k v")
    (reply,) = client.receive()
    assert reply.startswith("TRYAGAIN")
    assert is_closing(client)
    assert admin("GET k") is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("users", "database", "keys"), [(False, 0, "k"), (True, 0, "k"), (False, 1, "k"), (False, 0, "k wide:k")]
)
def test_exec_after_a_failed_watch_does_not_commit(users, database, keys):
    cluster, admin, client = cluster_with_follower(users)
    assert admin.pipeline("KEYSPACE CREATE wide", "SET wide:k 1") == [OK, OK]
    assert client(f"SELECT {database}") == OK
    isolate(client, 3000 * users)
    assert client(f"WATCH {keys}", DEADLINE_MS).startswith(("CLUSTERDOWN", "TRYAGAIN"))
    heal(cluster)
    assert client.pipeline("MULTI", "SET k lost", "EXEC")[-1].startswith("EXECABORT")
    assert client.pipeline("MULTI", "GET k", "EXEC")[-1] == [None]


def test_exec_after_a_watch_that_was_skipped_for_lack_of_memory_does_not_commit(monkeypatch):
    client = Client(started(1))
    host, watch = client.cluster.hosts[1], encode(("watch", "k", bytes(200_000)))
    monkeypatch.setattr(host.clients, "exceeds_input_limit", lambda _: True)
    for chunk in (watch[:100_000], watch[100_000:]):
        host.client_input.on_data(client.connection, chunk)
        client.cluster.turn(1)
    assert client.receive()[0].startswith("TRYAGAIN")
    assert client.pipeline("MULTI", "SET k lost", "EXEC")[-1].startswith("EXECABORT")
    assert client("GET k") is None


@pytest.mark.slow_after_first
@pytest.mark.parametrize(("remedy", "reply"), [("WATCH k", [OK]), ("UNWATCH", [OK]), ("WATCH other", None)])
def test_failed_watch_must_be_repeated_or_withdrawn(remedy, reply):
    cluster, _, client = cluster_with_follower()
    isolate(client)
    assert client("WATCH k", DEADLINE_MS).startswith("CLUSTERDOWN")
    heal(cluster)
    assert client.pipeline(remedy, "MULTI", "SET k v", "EXEC")[-1] == reply
