"""Settings and functions are replicated and durable, and `maxmemory` is enforced."""

import pytest
from tests.support.memory_cluster import Cluster, encode
from tests.support.settled_cluster import settled_cluster

from comity.store.scripts.libraries import encode_dump

OK = b"+OK\r\n"


@pytest.fixture
def cluster() -> Cluster:
    return settled_cluster(Cluster(3))


def test_setting_applies_on_every_node_and_survives_a_restart(cluster: Cluster) -> None:
    assert cluster.call(2, ("CONFIG", "SET", "maxmemory", "100mb", "maxmemory-policy", "allkeys-lru")) == OK
    cluster.run(500)
    cluster.kill(3)
    cluster.start(3)
    cluster.run(1000)
    for node in (1, 2, 3):
        assert cluster.call(node, ("CONFIG", "GET", "maxmemory", "maxmemory-policy")) == encode(
            ("maxmemory", 100 << 20, "maxmemory-policy", "allkeys-lru")
        )


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("args", "reason"),
    [
        (("maxmemory", "much"), b"argument must be a memory value"),
        (("maxmemory-policy", "all"), b"must be one of the following"),
        (("maxmemory", 1, "maxmemory", 2), b"duplicate parameter"),
        (("maxclients", 1), b"can't set immutable config"),
        (("nothing", 1), b"Unknown option"),
        (("no-such-keyspace:maxmemory", 1), b"there is no keyspace 'no-such-keyspace'"),
        (("notify-keyspace-events", "Kq"), b"Invalid event class character"),
    ],
)
def test_config_set_with_one_invalid_setting_changes_nothing(
    cluster: Cluster, args: tuple[str | int, ...], reason: bytes
) -> None:
    reply = cluster.call(1, ("CONFIG", "SET", "slowlog-max-len", 7, *args))
    assert reply.startswith(b"-ERR")
    assert reason in reply
    assert cluster.call(1, ("CONFIG", "GET", "slowlog-max-len")) == encode(("slowlog-max-len", 128))


def test_functions_are_replicated_and_survive_restart_dump_and_restore(cluster: Cluster) -> None:
    add = "function(by) return function(KEYS) return redis.call('INCRBY', KEYS[1], by) end end"
    code = f"#!lua name=counts\nlocal add = {add}\nserver.register_function('one', add(1))\n"
    code += "server.register_function{function_name='ten', callback=add(10)}"
    assert cluster.call(1, ("FUNCTION", "LOAD", code)) == b"$6\r\ncounts\r\n"
    assert b"already exists" in cluster.call(2, ("FUNCTION", "LOAD", code))
    cluster.run(500)
    cluster.kill(2)
    cluster.start(2)
    cluster.run(1000)
    totals = [cluster.call(node, ("FCALL", name, 1, "n")) for node in (1, 2, 3) for name in ("one", "TEN")]
    assert totals == [b":%d\r\n" % total for total in (1, 11, 12, 22, 23, 33)]
    dump = cluster.call(3, ("FUNCTION", "DUMP"))
    assert cluster.call(3, ("FUNCTION", "FLUSH")) == OK
    assert cluster.call(1, ("FCALL", "one", 1, "n")) == b"-ERR Function not found\r\n"
    data = dump[dump.index(b"\n") + 1 : -2]
    assert cluster.call(1, ("FUNCTION", "RESTORE", data)) == OK
    assert cluster.call(1, ("FCALL", "one", 1, "n")) == b":34\r\n"


@pytest.mark.slow
@pytest.mark.ci_cases("allkeys-lru", "allkeys-lfu")
@pytest.mark.parametrize(
    "policy", ["allkeys-lru", "allkeys-lfu", "allkeys-random", "volatile-ttl", "volatile-lru"]
)
def test_eviction_removes_the_same_keys_on_all_replicas(cluster: Cluster, policy: str) -> None:
    assert cluster.call(1, ("CONFIG", "SET", "maxmemory", "200kb", "maxmemory-policy", policy)) == OK
    for start in range(0, 2000, 50):
        args = [("SET", f"k{number}", "x" * 300, "EX", 1000 + number) for number in range(start, start + 50)]
        assert cluster.call(2, *args) == OK * 50
        cluster.call(2, ("GET", "k0"))
    cluster.run(1000)
    keys = {cluster.call(node, ("DBSIZE",)) for node in (1, 2, 3)}
    assert len(keys) == 1
    assert 200 < int(keys.pop()[1:]) < 500, "about 400 keys fit"
    assert len({host.router.default.digest() for host in cluster.hosts.values()}) == 1


def test_noeviction_rejects_writes_with_oom_until_keys_are_deleted(cluster: Cluster) -> None:
    assert cluster.call(1, ("MSET", *[word for number in range(100) for word in (number, "x" * 1000)])) == OK
    assert cluster.call(1, ("CONFIG", "SET", "maxmemory", "50kb")) == OK
    cluster.run(500)
    for node in (1, 2, 3):
        assert cluster.call(node, ("SET", "more", 1)).startswith(b"-OOM")
        assert cluster.call(node, ("GET", "0"))[:5] == b"$1000"
    assert cluster.call(1, ("EVAL", "return redis.call('SET', 'more', 1)", 0)).startswith(b"-OOM")
    assert cluster.call(1, ("DEL", *range(80))) == b":80\r\n"
    cluster.run(500)
    assert cluster.call(2, ("SET", "more", 1)) == OK


@pytest.mark.slow
def test_volatile_policy_evicts_nothing_under_the_limit_and_replies_oom_without_ttl_keys(
    cluster: Cluster,
) -> None:
    assert cluster.call(1, ("CONFIG", "SET", "maxmemory", "3mb", "maxmemory-policy", "volatile-lru")) == OK
    assert cluster.call(1, ("MSET", *[word for number in range(4000) for word in (number, "x")])) == OK
    assert cluster.call(1, ("SET", "large", "x" * (1 << 20), "EX", 100)) == OK
    cluster.run(1000)
    assert cluster.call(3, ("DBSIZE",)) == b":4001\r\n"
    assert cluster.call(1, ("PERSIST", "large")) == b":1\r\n"
    for node in (1, 2, 3):
        cluster.call(node, ("SET", f"more{node}", "x" * (1 << 20)))
        cluster.run(100)
    for node in (1, 2, 3):
        assert cluster.call(node, ("SET", "even more", 1)).startswith(b"-OOM"), "no key is evictable"
    weights = {host.router.default.size_bytes() for host in cluster.hosts.values()}
    assert len(weights) == 1
    assert cluster.call(1, ("FLUSHALL",)) == OK
    assert {host.router.default.size_bytes() for host in cluster.hosts.values()} == {8 << 10}


@pytest.mark.slow
def test_rejected_libraries_use_no_memory_and_the_library_count_is_limited(cluster: Cluster) -> None:
    def library(name: str, text: str = "") -> str:
        code = f"#!lua name={name}\nlocal held = string.rep('x', 3000000) .. '{text}'\n"
        return f"{code}redis.register_function('{name}', function() return #held end)"

    assert cluster.call(1, ("FUNCTION", "LOAD", library("kept"))) == b"$4\r\nkept\r\n"
    for number in range(20):
        again = cluster.call(1, ("FUNCTION", "LOAD", library("kept", str(number))))
        assert again == b"-ERR Library 'kept' already exists\r\n"
    assert cluster.call(1, ("FUNCTION", "LOAD", library("other"))) == b"$5\r\nother\r\n"
    many = {str(number): b"#!lua name=many" for number in range(101)}
    rejected = cluster.call(1, ("FUNCTION", "RESTORE", encode_dump(many)))
    assert rejected == b"-ERR the limit is 100 libraries and 1,048,576 bytes of code in total\r\n"


def test_info_shows_the_memory_limit_and_policy_of_the_selected_database(cluster: Cluster) -> None:
    own = (":db1:maxmemory", "100kb", ":db1:maxmemory-policy", "allkeys-lru")
    assert cluster.call(1, ("CONFIG", "SET", "maxmemory", "1mb", *own)) == OK
    cluster.run(200)
    inherited = (1 << 20, "noeviction")
    for database, (limit, policy) in enumerate([inherited, (100 << 10, "allkeys-lru"), inherited]):
        connection = cluster.connect(2)
        cluster.send(2, connection, ("SELECT", database), ("INFO", "memory"))
        cluster.run(100)
        lines = cluster.received(2, connection).decode().splitlines()
        assert {f"maxmemory:{limit}", f"maxmemory_policy:{policy}"} <= set(lines)
