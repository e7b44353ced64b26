"""A script's result does not depend on the scripts that run before it or in the same batch."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.scripts import call, clients, evaluate, send_together

from comity.node.dispatch.flushes.destructive import DestructiveRecorder
from comity.node.groups.log import batching

NOTHING = ("EVAL", "return 1", 0)


@pytest.fixture(scope="module")
def cluster():
    return started()


@pytest.fixture
def client(cluster):
    client = Client(cluster, 2)
    assert client("FLUSHALL") == OK
    return client


@pytest.mark.parametrize("write", ["'SET', 'k', 1", "'INCR', 'k'", "'DEL', 'k'"])
def test_watch_sees_a_write_of_the_same_batch(cluster, client, write):
    watcher = Client(cluster, 2)
    assert [client("SET k 0"), *watcher.pipeline("WATCH k", "MULTI", "SET won 1")] == [OK] * 3 + [b"QUEUED"]
    send_together((client, [("EVAL", f"redis.call({write})", 0)]), (watcher, [NOTHING, ("EXEC",)]))
    assert watcher.receive(2) == [b"QUEUED", None]
    assert Client(cluster)("EXISTS won") == 0


def test_watch_sees_a_flush_of_the_same_batch(cluster, client, monkeypatch):
    watcher, recorded, record = Client(cluster, 2), [], DestructiveRecorder.record

    def record_and_pause(recorder, connection, targets, script_targets, done):
        record(recorder, connection, targets, script_targets, lambda error: recorded.append((done, error)))

    monkeypatch.setattr(DestructiveRecorder, "record", record_and_pause)
    assert [client("SET k 0"), *watcher.pipeline("WATCH k", "MULTI", "SET won 1")] == [OK] * 3 + [b"QUEUED"]
    send_together((client, [("EVAL", "redis.call('FLUSHDB')", 0)]))
    cluster.run(100)
    [(resume, error)] = recorded
    resume(error)
    cluster.hosts[2].clients.parked.retry_all()  # The record has changed the catalogue, so the script waits.
    cluster.hosts[2].client_input.resume()
    send_together((watcher, [NOTHING, ("EXEC",)]))
    assert watcher.receive(2) == [b"QUEUED", None]
    assert Client(cluster)("EXISTS won") == 0


def test_failed_watch_stays_failed_when_its_batch_runs_again(cluster, client, monkeypatch):
    monkeypatch.setattr(batching, "MAX_OVERTAKEN_AGE_NS", 0)  # The commit stays behind the write.
    watcher, writer = clients(cluster, 2, 2)
    watcher.pipeline("WATCH k", "MULTI", "SET won 1")
    assert client("SET k 1") == OK
    send_together(
        (writer, [("SET", "other", 1)]),
        (client, [("EVAL", "return redis.call('INCR', 'other')", 0)]),
        (watcher, [NOTHING, ("EXEC",)]),
    )
    assert (client.receive(), watcher.receive(2)) == ([2], [b"QUEUED", None])


def test_large_read_in_another_database_is_whole_and_reaches_no_other_script(cluster, client):
    elements = [b"%060d" % number for number in range(1000)]
    assert call(Client(cluster, 2, 1), ("RPUSH", "list", *elements)) == 1000
    assert client("RPUSH mine x") == 1
    assert evaluate(client, "redis.call('SELECT', 1) return redis.call('LRANGE', 'list', 0, -1)") == elements
    assert evaluate(client, "return redis.call('LRANGE', 'mine', 0, -1)") == [b"x"]


def test_seed_gives_the_numbers_of_redis_and_ends_with_its_script(client):
    seeded = "math.randomseed(1) return {math.random(1000000), math.random(1000000)}"
    following = set()
    for _ in range(3):
        assert evaluate(client, seeded) == [41631, 454493]
        following.add(evaluate(client, "return math.random(1000000)"))
    assert len(following) == 3


def test_set_reaches_a_resp3_script_as_a_set(client):
    assert client("SADD members a") == 1
    assert evaluate(client, "redis.setresp(3) return redis.call('SMEMBERS', 'members').set.a") == 1


def test_function_leaves_no_global_variable(client):
    body = "local old = rawget(_G, 'x') rawset(_G, 'x', 1) return old"
    code = f"#!lua name=l\nredis.register_function('f', function() {body} end)"
    assert call(client, ("FUNCTION", "LOAD", code)) == b"l"
    assert [client("FCALL f 0"), client("FCALL f 0")] == [None, None]


@pytest.mark.parametrize(
    "ending",
    [
        "return string.rep('x', 2 ^ 31)",
        "local rows = {} for _ = 1, 200 do rows = {rows} end return rows",
    ],
    ids=["long string", "deep result"],
)
def test_script_that_fails_at_a_limit_that_redis_lacks_has_no_effect(client, ending):
    assert evaluate(client, "redis.call('SET', 'k', 1) " + ending).startswith("ERR")
    assert client("EXISTS k") == 0


def test_script_that_writes_too_much_has_no_effect(cluster, client, monkeypatch):
    limits = cluster.hosts[2].context.request_limits
    monkeypatch.setattr(limits, "transaction_bytes", 1000)
    text = "redis.call('SET', 'a', 1) redis.pcall('SET', 'b', string.rep('x', 2000))"
    assert "nothing was done" in evaluate(client, text)
    assert client("EXISTS a b") == 0
