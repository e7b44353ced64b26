"""A transaction beyond a limit gets a clear error and has no effect."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.scripts import send_together
from tests.unit.node.txn.forms import multi, prepare, script, single_node

from comity.node.runtime.config import NodeLimits
from comity.node.txn.execute import fetched, on_view
from comity.node.txn.route import watch

ONCE = "CLIENT ONCE id 1"
WRITES = ["INCR k", "INCR a:k"]


def assert_rejected(client, commands, error):
    reply = client.pipeline(*commands)[-1]
    assert isinstance(reply, str), (commands, reply)
    assert error in reply, commands
    assert client.pipeline("GET k", "GET a:k") == [None, None]


@pytest.mark.slow
def test_invalid_or_unsupported_transaction_is_rejected(monkeypatch):
    monkeypatch.setattr(fetched, "MAX_FETCH_ROUNDS", 5)
    keyspaces = "KEYSPACE CREATE a SHARDS 2", "KEYSPACE CREATE g REPLICATION gossip"
    client = single_node(*keyspaces)
    random_key = script(*WRITES, then="redis.call('GET', 'a:' .. table.concat(redis.call('TIME')))")
    for commands, error in [
        (["MSET k 1 a:k 1 a:j"], "wrong number of arguments"),
        ([f"{ONCE} MSET k 1 g:k 1"], "CROSSSLOT"),
        ([f"{ONCE} KEYS a:*"], "ERR"),
        (["MULTI", "INCR g:k", f"{ONCE} EXEC"], "leaderless"),
        (["WATCH k g:k"], "leaderless"),
        (multi("HELLO 2 AUTH default secret", "INCR k"), "EXECABORT"),
        (multi("INCR k", "COPY k j DB 99", "GET"), "EXECABORT"),
        (["WATCH w", *multi(random_key)], "too many undeclared keys"),
    ]:
        assert_rejected(client, commands, error)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("keys_at_once", [1, 100])
def test_watch_beyond_a_limit_watches_nothing(monkeypatch, keys_at_once):
    monkeypatch.setattr(watch, "MAX_KEYS_AT_ONCE", keys_at_once)
    client = single_node("WATCH first", bounds=NodeLimits(watched_keys=3, transaction_bytes=1000))
    assert client("WATCH k l m").startswith("ERR too many watched keys")
    assert client(f"WATCH k {'x' * 1000}").startswith("ERR watched keys are too large")
    assert client.pipeline("INCR k", *multi("INCR k"))[-1] == [2]


@pytest.mark.slow
@pytest.mark.parametrize("keys_at_once", [1, 100])
def test_exec_never_commits_after_a_watch_has_timed_out(monkeypatch, keys_at_once):
    monkeypatch.setattr(watch, "MAX_KEYS_AT_ONCE", keys_at_once)
    monkeypatch.setattr(watch, "KEYS_PER_PART", 1)
    cluster = started(bounds=NodeLimits(request_deadline_ns=10**9))
    leader = cluster.elect()
    lost = leader % 3 + 1
    client = prepare(Client(cluster, leader), f"KEYSPACE CREATE a REPLICAS 1 NODES {lost}")
    cluster.kill(lost)
    assert client("WATCH a:k k").startswith("CLUSTERDOWN")
    assert client.pipeline("UNWATCH", "WATCH w", "WATCH k a:k j", *multi("INCR k"))[-1] is None
    assert "an earlier WATCH failed" in client.pipeline("WATCH a:k a:j", *multi("INCR k"))[-1]
    assert client("GET k") is None


@pytest.mark.slow_after_first
@pytest.mark.parametrize("body", [WRITES[:1], WRITES, ["MSET k 1 a:k 1"]])
@pytest.mark.parametrize(
    ("change", "error"), [("CONFIG SET maxmemory 1", "OOM"), ("ACL SETUSER app -@write", "NOPERM")]
)
def test_queued_commands_are_checked_again_at_exec(body, change, error):
    admin = single_node("KEYSPACE CREATE a", "SET filler 1", "ACL SETUSER app on nopass ~* +@all")
    client = prepare(Client(admin.cluster), "AUTH app any", "MULTI", *body)
    assert admin(change) == OK
    assert_rejected(client, ["EXEC"], error)


@pytest.mark.slow_after_first
@pytest.mark.parametrize("form", [lambda *sets: [script(sets[0])], multi])
def test_transactions_beyond_the_backlog_are_rejected_whole(form):
    admin = single_node("KEYSPACE CREATE a", bounds=NodeLimits(waiting_bytes=20_000))
    clients, lasts = [Client(admin.cluster) for _ in range(8)], []
    for number, client in enumerate(clients):
        *queued, last = form(f"SET {number} {'x' * 3000}", f"SET a:{number} {'x' * 3000}")
        lasts.append((prepare(client, *queued), [[last] if queued else last]))
    send_together(*lasts)
    replies = [client.receive()[0] for client in clients]
    assert {reply.split()[0] for reply in replies if isinstance(reply, str)} == {"TRYAGAIN"}
    assert [admin(f"EXISTS {number}") for number in range(8)] == [reply[0] == OK for reply in replies]


def test_no_shortcut_takes_a_missing_database_for_another(monkeypatch):
    monkeypatch.setattr(on_view, "MIN_COMMANDS", 2)
    client = single_node("SET k 0")
    assert client.pipeline("SELECT 1", *multi("GET k", "GET k"))[-1] == [None, None]
    assert prepare(client, "SELECT 2").pipeline(*multi("INCR k"))[-1] == [1]
    assert prepare(client, "SELECT 3").pipeline(*multi("INCR k") * 3)[-1] == [3]
    assert client.pipeline("SELECT 0", "GET k") == [OK, b"0"]
