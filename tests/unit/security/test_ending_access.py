"""Tokens, certificates, streams and waiting commands end when their user loses the right to them."""

import pytest
from tests.support.acl_cluster import APP, AclCluster

from comity.node.clients import held_pushes
from comity.security import revocations
from comity.security.users import sha256_hash

pytestmark = pytest.mark.slow
ALL = ("on", ">apppw", "~*", "&*", "+@all")


@pytest.fixture
def cluster():
    return AclCluster()


def issue(cluster, user="app"):
    return cluster.call(1, ("COMITY.TOKEN", "ISSUE", user, 1000), within_ms=8000).split()[2].decode()


def accepts(cluster, token, user="app"):
    return cluster.ask(2, cluster.connect(2), "AUTH", user, token) == b"+OK\r\n"


def cut_off(cluster, node):
    cluster.cut |= {pair for other in {1, 2, 3} - {node} for pair in ((node, other), (other, node))}
    cluster.run(4000)


def test_every_way_to_remove_a_password_ends_the_tokens_and_their_connections(cluster):
    for rules in (
        ("resetpass", ">new"),
        ("RESETPASS", ">apppw"),
        ("reset", *APP),
        (">new", "<apppw"),
        (">new", f"!{sha256_hash(b'apppw')}"),
        ("nopass", ">new"),
    ):
        cluster.run_ok(1, "ACL", "SETUSER", "app", ">apppw")
        token = issue(cluster)
        connection = cluster.login(3, "app", token)
        cluster.run_ok(2, "ACL", "SETUSER", "app", *rules)
        assert cluster.is_closed(3, connection), rules
        assert not accepts(cluster, token), rules


def test_requirepass_ends_the_tokens_of_the_default_user(cluster):
    token = issue(cluster, "default")
    cluster.run_ok(1, "CONFIG", "SET", "requirepass", "new")
    assert not accepts(cluster, token, "default")


def test_token_survives_a_further_password_and_the_reset_of_another_user(cluster):
    token = issue(cluster)
    connection = cluster.login(3, "app", token)
    cluster.run_ok(1, "ACL", "SETUSER", "app", ">second", "-get")
    cluster.run_ok(1, "ACL", "SETUSER", "default", "reset", "on", "nopass", "~*", "+@all")
    assert accepts(cluster, token)
    assert not cluster.is_closed(3, connection)


def test_blocked_pop_of_a_revoked_token_takes_nothing(cluster):
    connection = cluster.login(3, "app", issue(cluster))
    assert not cluster.ask(3, connection, "BLPOP", "app:jobs", 0, within_ms=100)
    cluster.run_ok(1, "ACL", "SETUSER", "app", "resetpass")
    cluster.run_ok(1, "RPUSH", "app:jobs", "secret")
    cluster.run(200)
    assert b"secret" not in cluster.received(3, connection)
    assert cluster.call(1, ("LLEN", "app:jobs")) == b":1\r\n"


def test_waiting_commands_end_with_their_permission(cluster):
    cluster.run_ok(1, "CONFIG", "SET", "comity-changes", "yes")
    cluster.run_ok(1, "ACL", "SETUSER", "app", *ALL[:2], "allkeys")
    cursor = cluster.call(2, ("COMITY.CHANGES", "default", "$"), within_ms=2000).split()[2]
    waiting = {
        command: cluster.login(2)
        for command in (
            ("BLPOP", "jobs", 0),
            ("XREAD", "BLOCK", 0, "STREAMS", "log", "$"),
            ("COMITY.CHANGES", "default", cursor, "BLOCK", 0),
        )
    }
    for command, connection in waiting.items():
        assert not cluster.ask(2, connection, *command, within_ms=100)
    cluster.run_ok(1, "ACL", "SETUSER", "app", "resetkeys")
    cluster.run(10)
    for command, connection in waiting.items():
        assert cluster.received(2, connection).startswith(b"-NOPERM"), command


def test_stream_ends_with_its_permission_and_with_a_login_that_lacks_it(cluster):
    for commands, rule in (
        ([("SUBSCRIBE", "pay")], "-subscribe"),
        ([("PSUBSCRIBE", "p*")], "resetchannels"),
        ([("SSUBSCRIBE", "pay")], "-@pubsub"),
        ([("MONITOR",)], "-monitor"),
        ([("CLIENT", "TRACKING", "ON", "BCAST")], "-client|tracking"),
        ([("CLIENT", "TRACKING", "ON"), ("GET", "k")], "resetkeys"),
    ):
        cluster.run_ok(1, "ACL", "SETUSER", "app", "reset", *ALL)
        cluster.run_ok(1, "ACL", "SETUSER", "guest", "reset", *ALL, rule)
        stays, switches = cluster.login(2), cluster.login(2)
        for connection in (stays, switches):
            for command in (("HELLO", 3), *commands):
                assert cluster.ask(2, connection, *command)[:1] != b"-"
        cluster.run_ok(1, "ACL", "SETUSER", "app", "-lpush")
        assert not cluster.is_closed(2, stays)
        cluster.ask(2, switches, "AUTH", "guest", "apppw")
        assert cluster.is_closed(2, switches), rule
        cluster.run_ok(1, "ACL", "SETUSER", "app", rule)
        assert cluster.is_closed(2, stays), rule


@pytest.mark.parametrize("command", [("MONITOR",), ("CLIENT", "TRACKING", "ON", "BCAST")])
def test_node_that_is_cut_off_sends_a_deleted_user_nothing(cluster, command):
    cluster.run_ok(1, "KEYSPACE", "CREATE", "g", "REPLICATION", "gossip")
    connections = {}
    for name in ("leaver", "reused", "stayer"):
        cluster.run_ok(1, "ACL", "SETUSER", name, *ALL)
        connections[name] = cluster.login(3, name)
        cluster.ask(3, connections[name], "HELLO", 3)
        assert cluster.ask(3, connections[name], *command)[:1] != b"-"
    cut_off(cluster, 3)
    cluster.run_ok(1, "ACL", "DELUSER", "leaver", "reused")
    cluster.run_ok(1, "ACL", "SETUSER", "reused", *ALL)
    cluster.run_ok(3, "SET", "g:secret", 1)
    cluster.cut.clear()
    cluster.run(4000)
    for name in ("leaver", "reused"):
        assert b"secret" not in cluster.received(3, connections[name])
        assert cluster.is_closed(3, connections[name])
    expected = b"invalidate" if "TRACKING" in command else b"secret"
    assert expected in cluster.received(3, connections["stayer"])


def test_messages_wait_for_the_lease_and_reach_only_those_who_may_have_them(cluster):
    leader = cluster.elect()
    node, other = sorted({1, 2, 3} - {leader})
    connections = {}
    for name in ("leaver", "stayer", "quitter"):
        cluster.run_ok(leader, "ACL", "SETUSER", name, *ALL)
        connections[name] = cluster.login(node, name)
        cluster.ask(node, connections[name], "SUBSCRIBE", "pay")
    cluster.cut |= {(leader, node), (node, leader)}
    cluster.run_ok(leader, "ACL", "DELUSER", "leaver")
    for message in ("first", "second"):
        cluster.run_ok(other, "PUBLISH", "pay", message)
    cluster.run(100)
    assert [cluster.received(node, each) for each in connections.values()] == [b""] * 3
    cluster.ask(node, connections["quitter"], "UNSUBSCRIBE")
    cluster.cut.clear()
    cluster.run(3000)
    received = {name: cluster.received(node, each).split()[6::7] for name, each in connections.items()}
    assert received == {"leaver": [], "stayer": [b"first", b"second"], "quitter": []}


def test_client_is_closed_if_too_much_is_held(cluster, monkeypatch):
    monkeypatch.setattr(held_pushes, "MAX_HELD_BYTES", 10)
    cluster.ask(3, monitor := cluster.connect(3), "MONITOR")
    cut_off(cluster, 3)
    assert not cluster.is_closed(3, monitor)
    cluster.run_ok(3, "SELECT", 0)
    assert cluster.is_closed(3, monitor)


def test_certificate_of_a_deleted_user_does_not_fit_a_later_one(cluster):
    def user_of(issued_ms):
        cluster.connections += 1
        cluster.hosts[2].client_input.on_connect(cluster.connections, "test", b"app", issued_ms=issued_ms)
        cluster.ask(2, cluster.connections, "RESET")
        return cluster.ask(2, cluster.connections, "ACL", "WHOAMI").split()[1]

    earlier_ms = cluster.hosts[1].context.wall_ms
    cluster.run_ok(1, "ACL", "SETUSER", "app", "resetpass")
    assert user_of(earlier_ms) == b"app"
    cluster.run_ok(1, "ACL", "DELUSER", "app")
    cluster.run_ok(1, "ACL", "SETUSER", "app", *APP)
    assert user_of(earlier_ms) == b"default"
    assert user_of(cluster.hosts[1].context.wall_ms + 1) == b"app"


def test_deletion_counts_after_its_name_was_dropped(monkeypatch):
    monkeypatch.setattr(revocations, "MAX_DELETED_NAMES", 2)
    revoked = {}
    for now_ms, name in enumerate((b"a", b"b", b"c", b"d"), 100):
        revoked = revocations.with_certificates_ended(revoked, [b"old", name], [b"old"], now_ms)
    assert len(revoked) == 3
    revoked = revocations.with_certificates_ended(revoked, [b"old"], [b"old", b"a"], 200)
    assert revocations.deleted_at_ms(revoked, b"a") >= 100
    assert revocations.deleted_at_ms(revoked, b"old") == 0
