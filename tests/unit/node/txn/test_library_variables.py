"""A library's variables keep nothing from a run that lacked data, and survive all other runs."""

from __future__ import annotations

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.slow_disk import SlowDiskCluster

LIBRARY = """#!lua name=l
local is_loaded, cached, calls = false, nil, 0
redis.register_function('f', function()
  if not is_loaded then
    is_loaded = true
    cached = %s
  end
  calls = calls + 1
  return {cached, calls}
end)"""


@pytest.fixture(scope="module")
def cluster():
    cluster = started(2)
    assert Client(cluster)("KEYSPACE CREATE far REPLICAS 1") == OK
    cluster.run(500)
    assert Client(cluster).pipeline("SET far:k v", "SELECT 1", "SET k v") == [OK] * 3
    return cluster


@pytest.mark.slow_after_first
@pytest.mark.parametrize("keys", ["1 a", "2 a far:b"])
@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("redis.pcall('GET', 'far:k')", b"v"),
        ("redis.call('KEYS', 'far:*')[1]", b"far:k"),
        ("redis.pcall('SELECT', 1) and redis.call('GET', 'k')", b"v"),
    ],
)
def test_function_remembers_only_real_values_of_other_groups(cluster, keys, expression, value):
    for node in (1, 2):
        client = Client(cluster, node)
        assert client(("FUNCTION", "LOAD", "REPLACE", f"{LIBRARY % expression} -- {node} {keys}")) == b"l"
        assert [client(f"FCALL f {keys}") for _ in range(3)] == [[value, calls] for calls in (1, 2, 3)]


def test_function_remembers_only_real_values_of_a_slow_disk():
    cluster = SlowDiskCluster(1)
    cluster.complete(("SET", "k", "v"), ("FUNCTION", "LOAD", LIBRARY % "redis.call('GET', 'k')"))
    cluster.make_cold()
    cluster.pause_loop_reads()
    assert cluster.complete(("FCALL", "f", 0)) == b"*2\r\n$1\r\nv\r\n:1\r\n"
