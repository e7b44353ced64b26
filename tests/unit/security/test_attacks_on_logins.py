"""Attacks on authentication."""

import argon2
import msgspec
import pytest
from tests.support.acl_cluster import APP, AclCluster
from tests.support.memory_cluster import encode
from tests.support.replies import parse_replies

from comity.security.passwords import argon2_hash
from comity.security.tokens import Token, issue

CHEAP_HASH = argon2.PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash("right", salt=bytes(16))


@pytest.fixture(scope="module")
def cluster() -> AclCluster:
    found = AclCluster()
    found.run_ok(1, "ACL", "SETUSER", "root", "on", ">rootpw", "~*", "&*", "+@all")
    return found


@pytest.fixture(scope="module")
def closed() -> AclCluster:
    """Return a cluster whose default user is disabled, so that clients must log in."""
    found = AclCluster()
    found.run_ok(1, "ACL", "SETUSER", "root", "on", ">rootpw", "~*", "&*", "+@all")
    root = found.login(1, "root", "rootpw")
    assert found.ask(1, root, "ACL", "SETUSER", "default", "off", "resetpass", "-@all") == b"+OK\r\n"
    return found


def test_commands_before_login_are_rejected(closed: AclCluster) -> None:
    """An unauthenticated client sends commands, alone or pipelined after a failed login."""
    for words in (("GET", "a"), ("PING",), ("INFO",), ("COMMAND",), ("SUBSCRIBE", "a"), ("MULTI",)):
        assert closed.ask(1, closed.connect(1), *words).startswith(b"-NOAUTH"), words
    connection = closed.connect(1)
    closed.send(1, connection, ("AUTH", "root", "no"), ("SET", "a", 1), ("HELLO", 3))
    output = closed.received(1, connection)
    assert [line[:6] for line in output.split(b"\r\n")[:3]] == [b"-WRONG", b"-NOAUT", b"-NOAUT"]


@pytest.mark.parametrize("sent", [b"*100\r\n", b"*1\r\n$100000000\r\n", b"*2\r\n$3\r\nSET\r\n$999999\r\n"])
def test_large_request_before_login_closes_connection(closed: AclCluster, sent: bytes) -> None:
    """An unauthenticated client announces or sends a large request to consume memory."""
    connection = closed.connect(1)
    closed.hosts[1].client_input.on_data(connection, sent)
    closed.turn(1)
    assert b"unauthenticated" in closed.received(1, connection)
    assert closed.is_closed(1, connection)


@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("is_slow", [False, True])
@pytest.mark.parametrize("password", ["right", "wrong"])
@pytest.mark.parametrize(
    "large",
    [
        encode(("EXISTS", *"abcdefghijk")),
        b"EXISTS a b c d e f g h i j k\r\n",
        encode(("SREM", "a", "x" * 99_999)),
    ],
    ids=["arguments", "inline", "size"],
)
def test_large_request_behind_a_login_is_served_only_if_that_succeeds(
    closed: AclCluster,
    monkeypatch: pytest.MonkeyPatch,
    large: bytes,
    password: str,
    is_slow: bool,
    is_split: bool,
) -> None:
    """A client sends a large request without waiting for the reply to its login."""
    host, root, connection, checks = closed.hosts[1], closed.login(1, "root", "rootpw"), closed.connect(1), []
    name, stored = f"user{connection}", CHEAP_HASH if is_slow else ">right"
    assert closed.ask(1, root, "ACL", "SETUSER", name, "on", stored, "~*", "+@all") == b"+OK\r\n"
    login = encode(("HELLO", 2, "AUTH", name, password) if is_split else ("AUTH", name, password))
    data, cut = login + large + encode(("ECHO", "end")), len(login) + 2
    with monkeypatch.context() as patch:
        patch.setattr(host.context, "offload", lambda *steps: checks.extend(steps))
        for part in (data[:cut], data[cut:]) if is_split else (data,):
            is_paused = host.client_input.on_data(connection, part)
            closed.turn(1)
    if is_slow:
        assert is_paused
        assert not host.has_work(), "the node polls for the end of the login"
        assert len(host.clients.connections[connection].queue) == 0
    for step in checks:
        step()
    closed.turn(1)
    closed.run(10)
    first, *rest = parse_replies(closed.received(1, connection), error=str)
    if password == "right":
        assert rest == [0, b"end"]
        assert not host.clients.connections[connection].input.paused
    else:
        assert first.startswith("WRONGPASS")
        assert [reply[:18] for reply in rest] == ["ERR Protocol error"]
    assert closed.is_closed(1, connection) == (password == "wrong")


@pytest.mark.slow
def test_connection_that_never_logs_in_is_closed(closed: AclCluster) -> None:
    """Clients open connections and never log in."""
    connections = [closed.connect(2) for _ in range(50)]
    closed.run(32_000)
    assert all(closed.is_closed(2, connection) for connection in connections)


def test_a_failed_login_changes_nothing(cluster: AclCluster) -> None:
    """A client tries to set its name or protocol through a HELLO with a wrong password."""
    connection = cluster.login(1)
    assert cluster.ask(1, connection, "HELLO", 3, "AUTH", "root", "no", "SETNAME", "x").startswith(
        b"-WRONGPASS"
    )
    held = cluster.hosts[1].clients.connections[connection]
    assert (held.protocol, held.options.name) == (2, b"")
    assert cluster.ask(1, connection, "ACL", "WHOAMI") == b"$3\r\napp\r\n"


@pytest.mark.slow
def test_password_guessing_is_throttled(cluster: AclCluster) -> None:
    """A client guesses passwords repeatedly. After a threshold, the delay doubles with each guess."""
    connection, right = cluster.connect(2), 0
    for number in range(60):
        assert cluster.ask(2, connection, "AUTH", "app", f"guess{number}").startswith(b"-WRONGPASS")
    assert b"too many" in cluster.ask(2, connection, "AUTH", "app", "apppw")
    cluster.run(61_000)
    right = cluster.login(2)
    assert right


def test_unknown_user_and_wrong_password_get_same_reply(cluster: AclCluster) -> None:
    """A client tries to enumerate user names from the replies to wrong passwords."""
    connection = cluster.connect(1)
    answers = {cluster.ask(1, connection, "AUTH", name, "no") for name in ("root", "nobody")}
    assert len(answers) == 1


@pytest.mark.slow
def test_concurrent_password_checks_are_limited(cluster: AclCluster) -> None:
    """Clients start many expensive password checks at once. The node runs a few and rejects the rest."""
    cluster.run_ok(1, "ACL", "SETUSER", "ann", "on", CHEAP_HASH, "+@all", "~*")
    host, begun = cluster.hosts[1], []
    host.context.offload = lambda work, then: begun.append((work, then))  # type: ignore[method-assign]
    for number in range(60):
        cluster.send(1, cluster.connect(1), ("AUTH", "ann", "right" if number < 2 else f"guess{number}"))
    del host.context.offload
    assert len(begun) == 32
    for work, then in begun:
        work()
        then()
    cluster.turn(1)
    cluster.run(61_000)
    assert cluster.ask(1, cluster.connect(1), "AUTH", "ann", "right") == b"+OK\r\n"
    assert cluster.ask(1, cluster.connect(1), "AUTH", "ann", "wrong").startswith(b"-WRONGPASS")


def _token(cluster: AclCluster, user: str = "app", seconds: int = 60) -> tuple[str, str]:
    answer = cluster.ask(1, cluster.connect(1), "COMITY.TOKEN", "ISSUE", user, seconds).split(b"\r\n")
    return answer[2].decode(), answer[4].decode()


def test_forged_token_is_rejected(cluster: AclCluster) -> None:
    """A client presents a token that was modified, signed by another cluster, or issued to another user."""
    token, _ = _token(cluster)
    assert cluster.ask(2, cluster.connect(2), "AUTH", "app", token) == b"+OK\r\n"
    ends = cluster.wall_ms + 60_000
    foreign = issue("f" * 64, Token(b"root", "0" * 16, ends)).decode()
    changed = token[:-5] + ("B" if token[-5] == "A" else "A") + token[-4:]
    for user, given in (("app", changed), ("root", foreign), ("root", token), ("app", "comity_")):
        assert cluster.ask(2, cluster.connect(2), "AUTH", user, given).startswith(b"-WRONGPASS"), given


def test_expired_token_is_rejected_and_closes_connection(cluster: AclCluster) -> None:
    """A client uses an expired token, on a new connection or on one that the token authenticated."""
    token, _ = _token(cluster, seconds=10)
    connection = cluster.login(3, "app", token)
    cluster.run(17_000)
    assert cluster.is_closed(3, connection)
    assert cluster.ask(3, cluster.connect(3), "AUTH", "app", token).startswith(b"-WRONGPASS")


def test_revoked_token_is_rejected_and_closes_connection(cluster: AclCluster) -> None:
    """A client uses a revoked token at any node, on a new connection or on one that the token
    authenticated."""
    token, number = _token(cluster, seconds=1000)
    connection = cluster.login(3, "app", token)
    cluster.run_ok(1, "COMITY.TOKEN", "REVOKE", number)
    assert cluster.ask(2, cluster.connect(2), "AUTH", "app", token).startswith(b"-WRONGPASS")
    cluster.run(1500)
    assert cluster.is_closed(3, connection)


def test_token_of_deleted_user_is_rejected_after_name_reuse(cluster: AclCluster) -> None:
    """A client presents a deleted user's token after the name is reused. The new user's tokens stay valid."""
    token, _ = _token(cluster, seconds=1000)
    cluster.run_ok(2, "ACL", "DELUSER", "app")
    cluster.run_ok(1, "ACL", "SETUSER", "app", *APP)
    assert cluster.ask(2, cluster.connect(2), "AUTH", "app", token).startswith(b"-WRONGPASS")
    fresh, _ = _token(cluster)
    assert cluster.ask(3, cluster.connect(3), "AUTH", "app", fresh) == b"+OK\r\n"


@pytest.mark.slow
def test_other_user_names_do_not_reset_throttling(
    cluster: AclCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A throttled client tries thousands of other user names to evict its record of failed logins."""
    monkeypatch.setattr("comity.node.commands.authentication.MAX_CACHE_ENTRIES", 50)
    connection = cluster.connect(1)
    for _ in range(25):
        cluster.ask(1, connection, "AUTH", "app", "guess")
    for number in range(100):
        cluster.ask(1, connection, "AUTH", f"invented{number}", "guess")
    assert b"too many wrong passwords" in cluster.ask(1, connection, "AUTH", "app", "apppw")
    cluster.run(61_000)


def test_login_fails_if_user_is_disabled_during_password_check(cluster: AclCluster) -> None:
    """A client starts a login before the user is disabled, and completes it afterwards."""
    cluster.run_ok(1, "ACL", "SETUSER", "slow", "on", argon2_hash("right"), "+@all", "~*")
    host, begun = cluster.hosts[1], []
    host.context.offload = lambda work, then: begun.append((work, then))  # type: ignore[method-assign]
    connection = cluster.connect(1)
    cluster.send(1, connection, ("AUTH", "slow", "right"))
    del host.context.offload
    cluster.run_ok(1, "ACL", "SETUSER", "slow", "off")
    begun[0][0]()
    begun[0][1]()
    cluster.turn(1)
    assert cluster.received(1, connection).startswith(b"-WRONGPASS")


def test_new_connection_evicts_oldest_unauthenticated_one(closed: AclCluster) -> None:
    """Idle unauthenticated connections fill every slot. A new connection replaces the oldest one."""
    host = closed.hosts[3]
    host.clients.bounds = msgspec.structs.replace(
        host.clients.bounds, connections=len(host.clients.connections) + 20
    )
    user = closed.login(3)
    silent = [closed.connect(3) for _ in range(19)]
    assert closed.login(3)
    assert [closed.is_closed(3, each) for each in (user, *silent[:2])] == [False, True, False]


def test_passwords_appear_in_no_diagnostic_output(cluster: AclCluster) -> None:
    """A user looks for passwords in MONITOR, SLOWLOG, CLIENT LIST, CONFIG GET, INFO, ACL LIST or the log."""
    watcher = cluster.connect(1)
    cluster.ask(1, watcher, "MONITOR")
    cluster.run_ok(1, "CONFIG", "SET", "slowlog-log-slower-than", 0)
    cluster.run_ok(1, "ACL", "SETUSER", "sees", "on", ">PLANTED", "+@all")
    cluster.run_ok(1, "AUTH", "sees", "PLANTED")
    cluster.run_ok(1, "HELLO", 2, "AUTH", "sees", "PLANTED")
    cluster.run_ok(1, "CONFIG", "SET", "slowlog-log-slower-than", 100_000)
    seen = cluster.received(1, watcher)
    for words in (
        ("SLOWLOG", "GET", -1),
        ("CLIENT", "LIST"),
        ("CONFIG", "GET", "*"),
        ("INFO", "all"),
        ("ACL", "LIST"),
    ):
        seen += cluster.ask(1, cluster.connect(1), *words)
    assert b"AUTH" in seen
    assert b"PLANTED" not in seen
    assert "PLANTED" not in repr(cluster.notes)
