"""Attempts to bypass ACL permissions."""

import pytest
from tests.support.acl_cluster import AclCluster


@pytest.fixture(scope="module")
def cluster() -> AclCluster:
    return AclCluster()


def test_denied_command_is_rejected(cluster: AclCluster) -> None:
    """A user sends a command that the ACL denies."""
    assert cluster.denies("FLUSHALL")
    assert cluster.denies("CONFIG", "SET", "timeout", 1)
    assert cluster.denies("ACL", "LIST")


def test_key_outside_patterns_is_rejected(cluster: AclCluster) -> None:
    """A user accesses a key outside the allowed patterns, alone or together with allowed keys."""
    assert cluster.denies("GET", "other")
    assert cluster.denies("MSET", "app:1", 1, "other", 2)
    assert cluster.call(1, ("GET", "app:1")) == b"$-1\r\n"


def test_denied_command_aborts_transaction(cluster: AclCluster) -> None:
    """A user queues a denied command between MULTI and EXEC. The whole transaction is discarded."""
    connection = cluster.login(1)
    assert cluster.ask(1, connection, "MULTI") == b"+OK\r\n"
    assert cluster.ask(1, connection, "SET", "app:t", 1) == b"+QUEUED\r\n"
    assert cluster.ask(1, connection, "SET", "other", 1).startswith(b"-NOPERM")
    assert cluster.ask(1, connection, "EXEC").startswith(b"-EXECABORT")
    assert cluster.call(1, ("GET", "app:t")) == b"$-1\r\n"


def test_permission_revoked_before_exec_is_enforced(cluster: AclCluster) -> None:
    """A user queues a command while it is allowed, and sends EXEC after the permission is revoked."""
    cluster.run_ok(1, "ACL", "SETUSER", "late", "on", ">pw", "~*", "+@all")
    connection = cluster.login(2, "late", "pw")
    cluster.ask(2, connection, "MULTI")
    assert cluster.ask(2, connection, "INCR", "late") == b"+QUEUED\r\n"
    cluster.run_ok(1, "ACL", "SETUSER", "late", "-incr")
    assert b"-NOPERM" in cluster.ask(2, connection, "EXEC")
    assert cluster.call(1, ("GET", "late")) == b"$-1\r\n"


def test_script_cannot_use_denied_command_or_key(cluster: AclCluster) -> None:
    """A script uses a denied command or key, including a key that it does not declare."""
    for text in ("redis.call('SET','other',1)", "redis.call('CONFIG','GET','*')"):
        answer = cluster.ask(1, cluster.login(1), "EVAL", text, 0)
        assert answer.startswith(b"-"), answer
    assert cluster.call(1, ("GET", "other")) == b"$-1\r\n"
    assert cluster.denies("EVAL", "return 1", 1, "other")


def test_function_cannot_access_denied_key(cluster: AclCluster) -> None:
    """A user accesses a denied key through a function that another user loaded."""
    code = "#!lua name=l\nredis.register_function('f', function() return redis.call('SET','other',1) end)"
    cluster.run_ok(1, "FUNCTION", "LOAD", "REPLACE", code)
    assert b"-ERR ACL failure" in cluster.ask(2, cluster.login(2), "FCALL", "f", 0)
    assert cluster.call(1, ("GET", "other")) == b"$-1\r\n"


def test_proxied_command_cannot_access_denied_key() -> None:
    """A user accesses a denied key in a keyspace on other nodes, through a proxied command or a script."""
    cluster = AclCluster()
    cluster.run_ok(1, "KEYSPACE", "CREATE", "app", "REPLICATION", "chain", "REPLICAS", 1)
    cluster.run_ok(1, "ACL", "SETUSER", "app", "resetkeys", "~app:mine*")
    cluster.run(500)
    for node in cluster.hosts:
        assert cluster.denies("SET", "app:other", 1, node=node)
        connection = cluster.login(node)
        script = "return redis.call('SET','app:other',1)"
        assert b"-ERR ACL failure" in cluster.ask(node, connection, "EVAL", script, 1, "app:mine")
        assert (
            cluster.ask(node, connection, "EVAL", "return redis.call('SET',KEYS[1],1)", 1, "app:mine")
            == b"+OK\r\n"
        )
        assert cluster.call(node, ("GET", "app:other"), within_ms=2000) == b"$-1\r\n"


def test_wrapper_command_cannot_bypass_acl(cluster: AclCluster) -> None:
    """A user wraps a denied command in COMITY.AT or CLIENT ONCE."""
    assert cluster.denies("COMITY.AT", "eventual", "GET", "other")
    assert cluster.denies("CLIENT", "ONCE", "me", 1, "SET", "other", 1)
    assert cluster.call(1, ("GET", "other")) == b"$-1\r\n"


@pytest.mark.parametrize(
    "words",
    [
        ("RENAME", "app:1", "other"),
        ("COPY", "app:1", "other"),
        ("SMOVE", "app:s", "other", "x"),
        ("SORT", "app:l", "STORE", "other"),
        ("LMOVE", "app:l", "other", "LEFT", "LEFT"),
        ("BITOP", "AND", "app:x", "other"),
        ("GEORADIUS", "app:g", 1, 1, 1, "m", "STORE", "other"),
        ("SUNIONSTORE", "app:u", "app:s", "other"),
    ],
)
def test_data_cannot_be_moved_to_or_from_denied_key(cluster: AclCluster, words: tuple[str, ...]) -> None:
    """A user moves data into or out of denied keys with commands such as RENAME, COPY and SORT ... STORE."""
    assert cluster.denies(*words)


@pytest.mark.parametrize(
    "words",
    [
        ("SCAN", 0),
        ("SCAN", 0, "MATCH", "*"),
        ("SCAN", 0, "MATCH", "ap*"),
        ("SCAN", 0, "MATCH", "[a]pp:*"),
        ("RANDOMKEY",),
        ("COMITY.RANGE", "app:", "b"),
        ("COMITY.RANGE", "app:1", "app;1"),
        ("SORT", "app:l", "BY", "other*"),
        ("SORT", "app:l", "GET", "other*"),
    ],
)
def test_denied_keys_cannot_be_enumerated(cluster: AclCluster, words: tuple[str | int, ...]) -> None:
    """A user looks for denied key names or values with SCAN, KEYS, RANDOMKEY, or SORT with BY or GET."""
    assert cluster.denies(*words)
    assert not cluster.denies("SCAN", 0, "MATCH", "app:*")
    assert not cluster.denies("COMITY.RANGE", "app:", "app;")
    assert not cluster.denies("COMITY.RANGE", "app:3", "app:7", "REV")


def test_blocked_client_gets_noperm_after_revocation(cluster: AclCluster) -> None:
    """A client is blocked in BLPOP when its permission for the key is revoked."""
    cluster.run_ok(1, "ACL", "SETUSER", "waits", "on", ">pw", "~queue", "+@all")
    connection = cluster.login(1, "waits", "pw")
    cluster.send(1, connection, ("BLPOP", "queue", 0))
    cluster.run(20)
    cluster.run_ok(1, "ACL", "SETUSER", "waits", "resetkeys")
    cluster.run_ok(1, "RPUSH", "queue", "x")
    cluster.run(100)
    assert cluster.received(1, connection).startswith(b"-NOPERM")
    assert cluster.call(1, ("LLEN", "queue")) == b":1\r\n"


def test_denied_channel_is_rejected(cluster: AclCluster) -> None:
    """A user subscribes to a denied channel by name or by pattern, or publishes to one."""
    cluster.run_ok(1, "ACL", "SETUSER", "hears", "on", ">pw", "+@all", "&news:*")
    connection = cluster.login(1, "hears", "pw")
    for words in (
        ("SUBSCRIBE", "secret"),
        ("PSUBSCRIBE", "*"),
        ("PSUBSCRIBE", "news:a*"),
        ("PUBLISH", "secret", 1),
    ):
        assert cluster.ask(1, connection, *words).startswith(b"-NOPERM"), words
    assert b"news:a" in cluster.ask(1, connection, "SUBSCRIBE", "news:a")


def test_subscriber_is_disconnected_after_revocation(cluster: AclCluster) -> None:
    """A client stays subscribed after its permission for the channel is revoked."""
    cluster.run_ok(1, "ACL", "SETUSER", "listens", "on", ">pw", "+@all", "&news")
    connection = cluster.login(3, "listens", "pw")
    cluster.ask(3, connection, "SUBSCRIBE", "news")
    cluster.run_ok(1, "ACL", "SETUSER", "listens", "resetchannels")
    assert cluster.is_closed(3, connection)


def test_deleted_user_is_disconnected_on_every_node(cluster: AclCluster) -> None:
    """A deleted user is still connected to another node."""
    cluster.run_ok(1, "ACL", "SETUSER", "gone", "on", ">pw", "~*", "+@all")
    connections = {node: cluster.login(node, "gone", "pw") for node in cluster.hosts}
    cluster.run_ok(1, "ACL", "DELUSER", "gone")
    assert all(cluster.is_closed(node, connection) for node, connection in connections.items())


def test_acl_change_applies_on_every_node_once_acknowledged(cluster: AclCluster) -> None:
    """A user sends commands to all nodes while a permission is being revoked."""
    cluster.run_ok(1, "ACL", "SETUSER", "races", "on", ">pw", "~*", "+@all")
    connections = {node: cluster.login(node, "races", "pw") for node in cluster.hosts}
    for _ in range(5):
        cluster.run_ok(1, "ACL", "SETUSER", "races", "-set")
        for node, connection in connections.items():
            assert cluster.ask(node, connection, "SET", "races", 1).startswith(b"-NOPERM")
        cluster.run_ok(2, "ACL", "SETUSER", "races", "+set")
        for node, connection in connections.items():
            assert cluster.ask(node, connection, "SET", "races", 1) == b"+OK\r\n"


def test_deleted_user_is_rejected_on_partitioned_node() -> None:
    """A deleted user is connected to a partitioned node. ACL DELUSER waits until that node learns of the
    change or its ACL lease expires."""
    cluster = AclCluster()
    cluster.run(1000)
    connection = cluster.login(3)
    assert cluster.ask(3, connection, "SET", "app:1", 1) == b"+OK\r\n"
    cluster.cut |= {(a, b) for a in (1, 2, 3) for b in (1, 2, 3) if 3 in (a, b) and a != b}
    leader = 1 if cluster.hosts[1].default.is_leader else 2
    if not cluster.hosts[leader].default.is_leader:
        cluster.run(3000)  # Node 3 was the leader, so wait for an election.
        leader = 1 if cluster.hosts[1].default.is_leader else 2
    admin = cluster.connect(leader)
    began = cluster.now_ns
    assert cluster.ask(leader, admin, "ACL", "DELUSER", "app", within_ms=12_000) == b":1\r\n"
    assert cluster.now_ns - began < 5_000_000_000
    answer = cluster.ask(3, connection, "COMITY.AT", "eventual", "GET", "app:1", within_ms=100)
    assert answer.startswith((b"-CLUSTERDOWN", b"-NOAUTH")), answer


def test_node_distrusts_its_acl_after_process_pause(cluster: AclCluster) -> None:
    """A node is paused while a permission is revoked. It rejects the first command after it resumes."""
    connection = cluster.login(2)
    host = cluster.hosts[2]
    host.set_time(cluster.now_ns + 60_000_000_000, cluster.wall_ms + 60_000)
    assert (host.access.lease_expired, host.clients.connections[connection].login.needs_acl_check) == (
        True,
        True,
    )
    host.set_time(cluster.now_ns, cluster.wall_ms)
    cluster.run(3000)
    assert cluster.ask(2, connection, "GET", "app:1")[:1] == b"$"


def test_malformed_or_paused_wrapper_commands_get_a_reply(cluster: AclCluster) -> None:
    """A client sends wrapper commands that are incomplete, deeply nested, or sent while writes are paused.
    Each gets a reply, and the node keeps running."""
    connection = cluster.login(1)
    for words in (
        ("CLIENT", "ONCE", "c", 1, "GET"),
        ("CLIENT", "ONCE", "c", 1, "GET", "other"),
        (*["CLIENT", "ONCE", "c", "1"] * 1200, "GET", "app:1"),
        ("COMITY.AT", "eventual", "GET"),
        ("COMITY.AT", "eventual", "COMITY.AT", "eventual", "GET", "app:1"),
    ):
        assert cluster.ask(1, connection, *words).startswith(b"-"), words[:5]
    cluster.run_ok(1, "CLIENT", "PAUSE", 300, "WRITE")
    cluster.send(1, connection, ("COMITY.AT", "linearizable", "SET", "app:p", 1))
    cluster.send(1, connection, ("CLIENT", "ONCE", "p", 1, "SET", "app:p", 2))
    assert cluster.received(1, connection) == b""
    cluster.run(1000)
    assert cluster.received(1, connection) == b"+OK\r\n+OK\r\n"


def test_connection_state_commands_in_transaction_get_a_reply(cluster: AclCluster) -> None:
    """A client sends CLIENT REPLY OFF or a slow login inside MULTI, or malformed reads with tracking on."""
    connection = cluster.login(1)
    cluster.ask(1, connection, "MULTI")
    assert cluster.ask(1, connection, "AUTH", "app", "apppw") == b"+QUEUED\r\n"
    assert cluster.ask(1, connection, "GET", "app:t").startswith(b"-ERR 'get' cannot follow 'auth'")
    assert cluster.ask(1, connection, "EXEC").startswith(b"-EXECABORT")
    cluster.ask(1, connection, "MULTI")
    cluster.ask(1, connection, "CLIENT", "REPLY", "OFF")
    cluster.send(1, connection, ("EXEC",), ("CLIENT", "REPLY", "ON"))
    assert cluster.received(1, connection).endswith(b"+OK\r\n")
    other = cluster.connect(1)
    cluster.ask(1, other, "HELLO", 3)
    cluster.ask(1, other, "CLIENT", "TRACKING", "ON")
    cluster.ask(1, other, "MULTI")
    cluster.ask(1, other, "CLIENT", "ONCE", "c", 1, "SINTERCARD")
    assert b"wrong number" in cluster.ask(1, other, "EXEC")


def test_repeated_or_ambiguous_options_cannot_bypass_acl(cluster: AclCluster) -> None:
    """A user repeats an option, or uses an option name as a value. The ACL check matches what is executed."""
    cluster.run_ok(1, "SET", "other:secret", 1)
    cluster.run_ok(1, "RPUSH", "app:l", 1)
    cluster.run_ok(1, "ACL", "SETUSER", "ann", "on", ">pw", "~a*", "+@all")
    assert cluster.denies("SCAN", 0, "MATCH", "app:*", "MATCH", "*")
    assert cluster.denies("SORT", "app:l", "BY", "nosort", "BY", "other:*")
    assert cluster.denies("SORT_RO", "app:l", "BY", "nosort", "BY", "other:*")
    connection = cluster.login(1, "ann", "pw")
    assert (
        cluster.ask(1, connection, "SORT", "app:l", "STORE", "other", "BY", "STORE", "ALPHA")[:7]
        == b"-NOPERM"
    )


def test_tracking_pubsub_and_monitor_leak_no_denied_names(cluster: AclCluster) -> None:
    """A user looks for denied names with CLIENT TRACKING or PUBSUB CHANNELS, or keeps MONITOR running after
    its permission is revoked."""
    cluster.run_ok(1, "ACL", "SETUSER", "ears", "on", ">pw", "~app:*", "+@all", "resetchannels", "&app:*")
    connection, other = cluster.login(1, "ears", "pw"), cluster.connect(1)
    cluster.ask(1, connection, "HELLO", 3)
    cluster.ask(1, connection, "CLIENT", "TRACKING", "ON", "BCAST")
    cluster.run_ok(1, "MSET", "other:name", 1, "app:name", 1)
    pushed = cluster.received(1, connection)
    assert (b"app:name" in pushed, b"other:name" in pushed) == (True, False)
    cluster.ask(1, other, "SUBSCRIBE", "private")
    assert b"private" not in cluster.ask(1, connection, "PUBSUB", "CHANNELS")
    monitor = cluster.login(1, "ears", "pw")
    assert cluster.ask(1, monitor, "MONITOR") == b"+OK\r\n"
    cluster.run_ok(1, "ACL", "SETUSER", "ears", "-monitor")
    assert cluster.is_closed(1, monitor)


def test_replacing_function_library_needs_dangerous_permission(cluster: AclCluster) -> None:
    """A user replaces a function that other users call with their own permissions. This needs @dangerous."""
    assert cluster.denies("FUNCTION", "LOAD", "REPLACE", "#!lua name=lib")


def test_unparsable_or_costly_acl_rules_are_rejected(cluster: AclCluster) -> None:
    """A user sets ACL rules that cannot be parsed back, thousands of rules, or a very costly password
    hash."""
    costly = "$argon2id$v=19$m=4194304,t=2,p=1$c29tZXNhbHQ$c29tZWhhc2hzb21laGFzaA"
    for rule in ("+get|a b", "(~job:(x) +get)", f"({'~a ' * 2000})", costly):
        answer = cluster.call(1, ("ACL", "SETUSER", "app", rule), within_ms=8000)
        assert answer.startswith(b"-ERR"), (rule, answer)
    assert cluster.ask(1, cluster.login(1), "GET", "app:1")[:1] == b"$"
    cluster.run_ok(1, "ACL", "SETUSER", "first", "on", ">pw", "~*", "+get|pub", "-@read")
    assert cluster.ask(1, cluster.login(1, "first", "pw"), "GET", "pub").startswith(b"-NOPERM")


def test_dropping_keyspace_needs_access_to_all_its_keys() -> None:
    """A user who may write only some keys of a keyspace tries to drop the whole keyspace."""
    cluster = AclCluster()
    cluster.run_ok(1, "KEYSPACE", "CREATE", "app")
    cluster.run_ok(1, "ACL", "SETUSER", "app", "+@all", "resetkeys", "~app:mine*")
    cluster.run(500)
    assert cluster.denies("KEYSPACE", "DROP", "app", "DELETE")
    cluster.run_ok(1, "ACL", "SETUSER", "app", "~app:*")
    cluster.run(500)
    assert not cluster.denies("KEYSPACE", "DROP", "app", "DELETE")
