"""At `maxmemory`, a script is rejected before its first write or not at all, whichever path runs it."""

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.scripts import call

SET = "return redis.call('SET', KEYS[1], 1)"
SPIN = "for _ = 1, 3100000 do end "
PATHS = {
    "one group": lambda text: [("EVAL", text, 1, "k")],
    "across groups": lambda text: [("EVAL", text, 2, "k", "far:k")],
    "long": lambda text: [("EVAL", text.replace("return", SPIN + "return"), 1, "k")],
    "pipelined": lambda text: [("EVAL", "return 1", 1, "k"), ("EVAL", text, 1, "k")],
    "transaction": lambda text: [("MULTI",), ("DEL", "none"), ("EVAL", text, 1, "k"), ("EXEC",)],
}


@pytest.fixture(scope="module")
def client():
    client = Client(started(keyspaces=("default", "far")), 2)
    assert client("RPUSH queue " + "job " * 100) == 100
    assert client("CONFIG SET maxmemory 1") == OK
    client.cluster.run(300)
    assert client("SET k 1").startswith("OOM")
    return client


@pytest.mark.slow_after_first
@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    ("text", "runs"),
    [
        (SET, False),
        ("redis.pcall('SET', 'other', 1) " + SET, False),
        ("redis.call('PUBLISH', 'channel', 1) " + SET, False),
        ("#!lua\nredis.call('LPOP', 'queue') " + SET, False),
        ("redis.call('LPOP', 'queue') " + SET, True),
        ("redis.call('DEL', 'none') " + SET, True),
        ("#!lua flags=allow-oom\n" + SET, True),
    ],
)
def test_script_at_maxmemory_runs_whole_or_writes_nothing(client, path, text, runs):
    client("DEL k")
    jobs = client("LLEN queue")
    reply = call(client, *PATHS[path](text))
    reply = reply[-1] if isinstance(reply, list) else reply
    if runs:
        assert (reply, client("GET k"), client("LLEN queue")) == (OK, b"1", jobs - ("LPOP" in text))
    else:
        assert str(reply).startswith(("OOM", "EXECABORT"))
        assert (client("GET k"), client("LLEN queue")) == (None, jobs)


def test_script_that_has_written_is_not_stopped_by_a_group_on_another_node():
    admin = Client(started())
    assert admin("KEYSPACE CREATE far REPLICAS 1 NODES 3") == OK
    assert [admin("RPUSH far:queue a b"), admin("CONFIG SET maxmemory 1 far:maxmemory 1")] == [2, OK]
    admin.cluster.run(300)
    keys = 2, "far:k", "near"
    assert call(admin, ("EVAL", SET, *keys)).startswith("OOM")
    assert call(admin, ("EVAL", "redis.call('LPOP', 'far:queue') " + SET, *keys)) == OK
