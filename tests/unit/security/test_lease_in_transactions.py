"""Transactions, scripts and logins during which the ACL lease expires, or a permission is revoked."""

import pytest
from tests.support.acl_cluster import AclCluster
from tests.support.memory_client import OK, Client
from tests.support.memory_cluster import encode

from comity.node.runtime.errors import HELD
from comity.node.txn.route.exec import ExecRouter
from comity.replica import NEVER


def test_select_of_a_committed_transaction_succeeds_without_a_lease() -> None:
    cluster = AclCluster()
    connection = cluster.login(2)
    for command in ("SELECT 1", "SET app:k 0", "SELECT 0", "MULTI", "SELECT 1", "INCR app:k"):
        assert cluster.ask(2, connection, *command.split())[:1] == b"+"
    cluster.hosts[2].client_input.on_data(connection, encode(("EXEC",)))  # Without the turn that commits it.
    cluster.hosts[2].access.expire_lease()
    cluster.run(2000)
    assert cluster.received(2, connection) == b"*2\r\n+OK\r\n:1\r\n"
    assert cluster.ask(2, connection, "GET", "app:k") == b"$1\r\n1\r\n"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("last", ["EXEC", "CLIENT ONCE c 1 EXEC", "DISCARD"])
def test_transaction_ends_without_a_lease(last: str) -> None:
    cluster = AclCluster()
    connection = cluster.login(2)
    for command in ("MULTI", "INCR app:k"):
        assert cluster.ask(2, connection, *command.split())[:1] == b"+"
    cluster.hosts[2].access.expire_lease()
    reply = cluster.ask(2, connection, *last.split())
    assert reply.startswith(b"+OK" if last == "DISCARD" else b"-CLUSTERDOWN")
    cluster.run(2000)
    assert cluster.ask(2, connection, "GET", "app:k") == b"$-1\r\n"


def test_transaction_that_begins_without_a_lease_stays_atomic() -> None:
    cluster = AclCluster()
    connection = cluster.login(2)
    cluster.hosts[2].access.expire_lease()
    cluster.send(2, connection, ("MULTI",), ("INCR", "app:a"))
    cluster.run(2000)
    assert cluster.received(2, connection).startswith(b"+OK\r\n-CLUSTERDOWN")
    assert cluster.ask(2, connection, "INCR", "app:b") == b"+QUEUED\r\n"
    assert cluster.ask(2, connection, "EXEC").startswith(b"-EXECABORT")


def fall_behind(cluster: AclCluster, monkeypatch, node: int) -> None:
    """Make a node's commands wait for the lease, as if it were slow to apply the log."""
    access = cluster.hosts[node].access
    access.expect_lease(NEVER)
    monkeypatch.setattr(access, "expect_lease", lambda until_ns: None)
    monkeypatch.setattr(access, "renew_lease", lambda until_ns: None)
    access.expire_lease()


def logged_in(cluster: AclCluster, node: int) -> Client:
    client = Client(cluster, node)
    assert client("AUTH app apppw") == OK
    return client


@pytest.mark.slow
@pytest.mark.parametrize("last", ["EXEC", "CLIENT ONCE c 1 EXEC"])
@pytest.mark.parametrize("late", [1, 2, 3])
def test_command_that_waits_too_long_for_the_lease_aborts_its_transaction(monkeypatch, late: int, last: str):
    cluster = AclCluster()
    client, commands = logged_in(cluster, 2), ["MULTI", "INCR app:a", "INCR app:b", last]
    client.pipeline(*commands[:late])
    fall_behind(cluster, monkeypatch, 2)
    client.send(commands[late])
    cluster.run(5100)
    assert client.receive()[0].startswith("TRYAGAIN")
    monkeypatch.undo()
    cluster.run(1000)
    if rest := commands[late + 1 :]:
        *queued, reply = client.pipeline(*rest)
        assert (set(queued) - {b"QUEUED"}, reply.split()[0]) == (set(), "EXECABORT")
    assert client("EXISTS app:a app:b") == 0


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("subscribe", "publish"),
    [
        ("SUBSCRIBE", "PUBLISH news done"),
        ("SSUBSCRIBE", "SPUBLISH news done"),
        ("SUBSCRIBE", ["EVAL", "return redis.call('PUBLISH', 'news', 'done')", 0]),
    ],
)
def test_committed_transaction_publishes_without_a_lease(subscribe: str, publish) -> None:
    cluster = AclCluster()
    client, subscriber = Client(cluster, 2), Client(cluster, 2)
    subscriber(f"{subscribe} news")
    client.pipeline("MULTI", "SET app:k 1", publish, "PUBSUB NUMPAT")
    cluster.hosts[2].client_input.on_data(client.connection, encode(("EXEC",)))
    cluster.hosts[2].access.expire_lease()
    assert client.receive() == [[OK, 1, 0]]
    assert subscriber.receive()[0][1:] == [b"news", b"done"]


@pytest.mark.slow
def test_revocation_during_the_commit_spares_only_messages_and_select() -> None:
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", "&*", "+acl")
    revoke, regain = "ACL SETUSER app resetchannels -select -acl", "ACL SETUSER app +acl"
    commands = ["MULTI", revoke, "PUBLISH news 1", "SELECT 0", "SUBSCRIBE news", regain, "EXEC"]
    replies = logged_in(cluster, 2).pipeline(*commands)[-1]
    assert replies[:3] == [OK, 0, OK]
    assert [str(reply).split()[0] for reply in replies[3:]] == ["NOPERM", "NOPERM"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("rule", ["-incr", "-publish", "resetchannels", "-select", "db=0"])
def test_revocation_before_exec_aborts_the_whole_transaction(rule: str) -> None:
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", "&*")
    client = logged_in(cluster, 2)
    client.pipeline("MULTI", "SET app:a 1", "INCR app:b", "PUBLISH news 1", "SELECT 1", "SET app:c 1")
    cluster.run_ok(1, "ACL", "SETUSER", "app", rule)
    assert client("EXEC")[:6] == "NOPERM"
    assert client("EXISTS app:a app:b app:c") == 0


@pytest.mark.slow
def test_transaction_that_times_out_on_a_retry_never_publishes(monkeypatch) -> None:
    cluster = AclCluster()
    client, subscriber = Client(cluster, 2), Client(cluster, 2)
    subscriber("SUBSCRIBE news")
    client.pipeline("MULTI", "SET app:k 1", "PUBLISH news aborted")
    monkeypatch.setattr(ExecRouter, "_route", lambda *_: HELD)
    client.send("EXEC")
    fall_behind(cluster, monkeypatch, 2)
    cluster.run(5100)
    assert client.receive()[0].startswith("TRYAGAIN")
    monkeypatch.undo()
    cluster.run(1000)
    replies = client.pipeline(*["MULTI", "INCR app:a", "INCR app:b", "EXEC"] * 3)
    assert replies[3::4] == [[1, 1], [2, 2], [3, 3]]
    assert subscriber.receive(0) == []


def send_while_behind(cluster: AclCluster, command, change: str) -> Client:
    """Send a command that waits for the catalogue at a follower, which then learns of a change of users."""
    leader = cluster.elect()
    node = leader % 3 + 1
    client = logged_in(cluster, node)
    cluster.run(50)
    cluster.cut = {(leader, node)}
    Client(cluster, leader).send(change)
    cluster.run(20)
    client.send(command)
    cluster.cut = set()
    cluster.run(1500)
    return client


@pytest.mark.slow
def test_waiting_function_of_a_deleted_user_gains_no_permissions() -> None:
    cluster = AclCluster()
    library = "#!lua name=l\nredis.register_function('f', function() return redis.call('SET', 'x', 1) end)"
    cluster.run_ok(1, "FUNCTION", "LOAD", library)
    send_while_behind(cluster, "FCALL f 0", "ACL DELUSER app")
    assert Client(cluster)("EXISTS x") == 0


@pytest.mark.slow
@pytest.mark.parametrize("change", ["ACL DELUSER app", "ACL SETUSER app -acl"])
def test_waiting_node_command_cannot_undo_a_revocation(change: str) -> None:
    cluster = AclCluster()
    cluster.run_ok(1, "ACL", "SETUSER", "app", "+acl")
    send_while_behind(cluster, "ACL SETUSER app on ~regained +acl", change)
    assert b"regained" not in b" ".join(Client(cluster)("ACL LIST"))


def cut_follower_from_leader(cluster: AclCluster) -> tuple[int, int]:
    """Return the follower that is cut off, and the node that still reaches both."""
    leader = cluster.elect()
    behind, other = sorted({1, 2, 3} - {leader})
    cluster.cut = {(leader, behind), (behind, leader)}
    return behind, other


@pytest.mark.slow
def test_replica_without_a_lease_runs_no_script_for_a_restricted_user() -> None:
    cluster = AclCluster()
    behind, other = cut_follower_from_leader(cluster)
    cut, cluster.cut = cluster.cut, set()
    cluster.run_ok(1, "KEYSPACE", "CREATE", "app", "REPLICAS", 1, "NODES", behind)
    cluster.run_ok(1, "SET", "app:secret", "value")
    cluster.cut = cut
    cluster.run_ok(other, "ACL", "SETUSER", "app", "resetkeys", "~app:own")
    script = ["EVAL", "return redis.call('GET', 'app:secret')", 1, "app:own"]
    assert Client(cluster, other)(script) == b"value"
    client = logged_in(cluster, other)
    client.send(script)
    assert client.receive(within_ms=200) == []
    cluster.cut = set()
    assert "ACL failure" in client.receive()[0]


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "is_closed"), [("<apppw", True), ("off", True), (">another", False)])
def test_login_without_a_lease_ends_if_its_password_had_been_revoked(rule: str, is_closed: bool) -> None:
    cluster = AclCluster()
    behind, other = cut_follower_from_leader(cluster)
    earlier = cluster.login(behind)
    cluster.run_ok(other, "ACL", "SETUSER", "app", rule)
    later = cluster.login(behind)
    cluster.cut = set()
    cluster.run(1500)
    assert (cluster.is_closed(behind, earlier), cluster.is_closed(behind, later)) == (False, is_closed)
    cluster.run_ok(other, "ACL", "SETUSER", "app", "resetpass")
    assert cluster.is_closed(behind, later) == is_closed
