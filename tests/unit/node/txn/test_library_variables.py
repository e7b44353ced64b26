"""A library's variables keep nothing from a discarded run, and if possible all that committed runs left."""

from itertools import count
from unittest.mock import Mock

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.scripts import send_together
from tests.support.slow_disk import SlowDiskCluster

LIBRARY = """#!lua name=l
local is_loaded, cached, calls, large = false, nil, {}, {}
local function note() calls[#calls + 1] = true end
redis.register_function('note', function() note() return #calls end)
redis.register_function('grow', function() for at = 1, 5000 do large[at] = at end end)
redis.register_function('f', function(keys)
  note()
  if not is_loaded then
    is_loaded = true
    cached = %s
  end
  return {cached, #calls}
end)
redis.register_function('remember', function()
  large[#large + 1] = 'half set'
  large[#large] = %s
  return {#large, large[#large]}
end)"""
SUM = """(function()
  local sum = 0
  for at = 1, 300 do sum = sum + (redis.call('GET', 'far:' .. at) or 1000) end
  return sum
end)()"""
_versions = count()


def load(client, expression):
    text = f"{LIBRARY % (expression, expression)} -- {next(_versions)}"
    assert client(("FUNCTION", "LOAD", "REPLACE", text)) == b"l"
    return client


@pytest.fixture(scope="module")
def cluster():
    cluster = started(2)
    assert Client(cluster).pipeline("KEYSPACE CREATE far REPLICAS 1", "KEYSPACE CREATE near") == [OK] * 2
    cluster.run(500)
    ones = " ".join(f"far:{at} 1" for at in range(1, 301))
    assert Client(cluster).pipeline(f"MSET far:k v {ones}", "SELECT 1", "SET k v") == [OK] * 3
    return cluster


@pytest.mark.slow_after_first
@pytest.mark.parametrize("keys", ["1 a", "2 a far:b"])
@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("redis.pcall('GET', 'far:k')", b"v"),
        ("redis.call('KEYS', 'far:k*')[1]", b"far:k"),
        ("redis.pcall('SELECT', 1) and redis.call('GET', 'k')", b"v"),
        pytest.param(SUM, 300, id="many"),
    ],
)
def test_function_remembers_only_real_values_of_other_groups(cluster, keys, expression, value):
    for node in (1, 2):
        client = load(Client(cluster, node), expression)
        assert client(f"FCALL note {keys}") == 1
        assert [client(f"FCALL f {keys}") for _ in range(3)] == [[value, calls] for calls in (2, 3, 4)]


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "expression",
    [
        "redis.pcall('GET', 'far:k')",
        "select(2, pcall(redis.call, 'GET', 'far:k'))",
        "select(2, xpcall(function() return redis.call('GET', 'far:k') end, function() large = {} end))",
        "select(2, coroutine.resume(coroutine.create(redis.call), 'GET', 'far:k'))",
        "select(2, pcall(coroutine.wrap(redis.call), 'GET', 'far:k'))",
    ],
)
def test_library_with_too_many_variables_to_save_is_reloaded_only_after_a_discarded_run(cluster, expression):
    for node in (1, 2):
        client = load(Client(cluster, node), expression)
        assert client.pipeline("FCALL grow 1 a", "FCALL remember 1 a") == [None, [1, b"v"]]
        assert client("FCALL grow 1 a") is None
        assert [client("FCALL remember 2 a far:k") for _ in range(2)] == [[5001, b"v"], [5002, b"v"]]


@pytest.mark.slow
def test_function_runs_again_after_its_kept_coroutine_was_stopped(cluster):
    text = """#!lua name=c
    local read
    redis.register_function('read', function(_, args)
      read = read or coroutine.wrap(function(key)
        while true do key = coroutine.yield(redis.call('GET', key)) end
      end)
      return read(args[1])
    end)"""
    client = Client(cluster)
    assert client(("FUNCTION", "LOAD", text)) == b"c"
    assert [client(f"FCALL read 1 a {key}") for key in ("a", "far:k")] == [None, b"v"]


@pytest.mark.slow
def test_function_counts_once_in_a_transaction_that_lacks_a_key(cluster):
    reading = ("EVAL", "redis.call('SET', 'copy', redis.call('GET', 'far:k') or 'made up')", 0)
    for node in (1, 2):
        client = load(Client(cluster, node), "redis.call('GET', 'copy')")
        replies = client.pipeline("MULTI", "FCALL note 2 copy far:b", reading, "FCALL f 0", "EXEC")
        assert replies[-1] == [1, None, [b"v", 2]]


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["1 n", "2 n far:b"])
def test_function_forgets_a_run_that_has_conflicted(cluster, keys):
    clients = [load(Client(cluster, 1), "redis.call('INCR', keys[1])"), Client(cluster, 2)]
    assert clients[0]("SET n 0") == OK
    cluster.run(100)
    send_together(*[(client, [("FCALL", "f", *keys.split())]) for client in clients])
    assert sorted([client.receive()[0] for client in clients]) == [[1, 1], [2, 1]]


@pytest.mark.slow
@pytest.mark.parametrize("known_ids", [0, 5000])
def test_conflicted_run_is_forgotten_although_a_later_call_has_changed_the_variables(cluster, known_ids):
    text = f"""#!lua name=once
    local seen = {{}}
    for id = 1, {known_ids} do seen[id] = true end
    redis.register_function('once', function(keys, args)
      if seen[args[1]] then return 0 end
      seen[args[1]] = true
      return redis.call('INCR', keys[1])
    end)"""
    assert Client(cluster).pipeline(("FUNCTION", "LOAD", "REPLACE", text), "SET n 0") == [b"once", OK]
    cluster.run(100)
    calls = [(Client(cluster, node), key) for node, key in ((1, "n"), (2, "n"), (1, "near:1"), (2, "near:2"))]
    send_together(*[(client, [("FCALL", "once", 1, key, key)]) for client, key in calls])
    assert sorted([client.receive()[0] for client, _ in calls][:2]) == [1, 2]


@pytest.mark.slow
def test_denial_that_follows_from_a_placeholder_is_not_logged(cluster):
    admin = Client(cluster)
    assert admin("ACL SETUSER app on nopass ~a ~v ~far:* +@all") == OK
    for node in (1, 2):
        client, text = Client(cluster, node), "return redis.call('EXISTS', redis.call('GET', 'far:k') or 'b')"
        cluster.run(200)
        assert client.pipeline("AUTH app x", ("EVAL", text, 2, "a", "far:b"), "ACL LOG") == [OK, 0, []]


@pytest.mark.slow
def test_script_logs_and_shows_nothing_that_follows_from_a_placeholder(cluster, monkeypatch):
    text = "local v = tostring(redis.pcall('GET', 'far:k')) redis.log(3, v) return redis.call('EXISTS', v)"
    for node in (1, 2):
        log, monitor = Mock(), Client(cluster, node)
        monkeypatch.setattr(cluster.hosts[node].speculator.runner.lua, "_log", log)
        assert monitor("MONITOR") == OK
        assert Client(cluster, node)(("EVAL", text, 1, "a")) == 0
        log.assert_called_once_with(3, "v")
        assert [line.split()[-1] for line in monitor.receive() if b'"EXISTS"' in line] == [b'"v"']
        cluster.hosts[node].client_input.on_disconnect(monitor.connection)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("expression", "value"), [("redis.call('GET', 'far:1')", b"$1\r\n1"), (SUM, b":300")], ids=["one", "many"]
)
def test_function_remembers_only_real_values_of_a_slow_disk(expression, value):
    cluster = SlowDiskCluster(1)
    ones = [word for at in range(1, 301) for word in (f"far:{at}", 1)]
    text = LIBRARY % (expression, 0)
    cluster.complete(("MSET", *ones), ("FUNCTION", "LOAD", text), ("FCALL", "note", 0))
    cluster.make_cold()
    cluster.pause_loop_reads()
    assert cluster.complete(("FCALL", "f", 0)) == b"*2\r\n%b\r\n:2\r\n" % value
