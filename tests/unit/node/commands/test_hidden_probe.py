"""Clients see neither the keys nor the traffic of the consistency probe."""

import json

import pytest
from tests.support.info import info, replies
from tests.support.memory_client import started

from comity.store.commands.keys import dbsize
from comity.store.old_formats import WITH_HIDDEN_PROBE_KEYS
from comity.store.state.probe_keys import SUFFIX, is_probe_key, make_probe_key

GREETING = ("HELLO", "2", "SETNAME", "comity-probe")
PROBE_KEY = make_probe_key(b"1")
PROBE_KEY_IN_K = make_probe_key(b"k:1")


@pytest.fixture
def cluster():
    return started()


def create(cluster, *options):
    assert cluster.call(1, ("KEYSPACE", "CREATE", "k", *options), within_ms=5000) == b"+OK\r\n"
    cluster.run(300)


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    "options", [("SHARDS", 2), *[("REPLICATION", mode) for mode in ("paxos", "quorum", "gossip")]]
)
def test_listings_leave_out_probe_keys_but_not_similar_keys_of_clients(cluster, options):
    create(cluster, *options)
    replies(cluster, 2, *[("SET", key, "1", "EX", 600) for key in (PROBE_KEY, PROBE_KEY_IN_K)])
    empty = replies(cluster, 2, ("KEYS", "*"), ("SCAN", 0), ("DBSIZE",), ("RANDOMKEY",))
    assert empty == [[], [b"0", []], 0, None]
    assert "db0" not in info(cluster, 2)
    similar = [b"comity-watch-1", b"k:comity-watch-1", b"k:mine" + SUFFIX]
    assert not any(map(is_probe_key, similar))
    replies(cluster, 2, *[("SET", key, "1") for key in similar])
    keys, count, value = replies(cluster, 2, ("KEYS", "*"), ("DBSIZE",), ("GET", PROBE_KEY_IN_K))
    assert (sorted(keys), count, value) == (similar, 3, b"1")


def test_scripts_and_transactions_do_not_count_probe_keys(cluster):
    replies(cluster, 1, ("SET", PROBE_KEY, "1", "EX", 600))
    assert replies(cluster, 1, ("EVAL", "return redis.call('DBSIZE')", 0)) == [0]
    assert replies(cluster, 1, ("MULTI",), ("DBSIZE",), ("KEYS", "*"), ("EXEC",))[-1] == [0, []]


@pytest.mark.parametrize(
    ("version", "reply"), [(WITH_HIDDEN_PROBE_KEYS - 1, b":1\r\n"), (WITH_HIDDEN_PROBE_KEYS, b":0\r\n")]
)
def test_stored_reply_of_client_once_counts_probe_keys_only_in_older_formats(cluster, version, reply):
    replies(cluster, 1, ("SET", PROBE_KEY, "1", "EX", 600))
    context = cluster.hosts[1].default.machine.context
    context.format, context.inside_client_once = version, True
    assert dbsize(context, [b"DBSIZE"]) == reply


def test_probe_keys_cause_no_notification_and_no_expiry_count(cluster):
    replies(cluster, 1, ("CONFIG", "SET", "notify-keyspace-events", "EA"))
    subscriber = cluster.connect(1)
    replies(cluster, 1, ("PSUBSCRIBE", "*"), connection=subscriber)
    replies(cluster, 1, ("SET", PROBE_KEY, "1", "PX", 5), ("SET", "mine", "1", "PX", 5))
    cluster.run(300)
    events = cluster.received(1, subscriber)
    assert b"expired" in events
    assert SUFFIX not in events
    assert info(cluster, 1)["expired_keys"] == "1"


@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl"])
def test_eviction_spares_probe_keys(cluster, policy):
    replies(cluster, 1, ("SET", PROBE_KEY, "1", "EX", 10))
    replies(cluster, 1, ("CONFIG", "SET", "maxmemory", 20_000, "maxmemory-policy", policy))
    replies(cluster, 1, ("SET", "large", "x" * 30_000, "EX", 100))
    cluster.run(100)
    assert replies(cluster, 1, ("GET", PROBE_KEY), ("GET", "large")) == [b"1", None]
    assert info(cluster, 1)["evicted_keys"] == "1"


@pytest.mark.slow
def test_full_keyspace_rejects_writes_if_only_probe_keys_have_a_ttl(cluster):
    replies(cluster, 1, ("SET", PROBE_KEY, "1", "EX", 10), ("SET", "large", "x" * 30_000))
    replies(cluster, 1, ("CONFIG", "SET", "maxmemory", 20_000, "maxmemory-policy", "volatile-lru"))
    assert cluster.call(1, ("SET", "more", "1")).startswith(b"-OOM")


def test_probe_traffic_is_in_no_statistic_of_any_node_even_if_proxied(cluster):
    create(cluster, "REPLICAS", 1, "NODES", 3)
    replies(cluster, 1, ("CONFIG", "SET", "slowlog-log-slower-than", 0))
    monitors = {node: cluster.connect(node) for node in (1, 3)}
    for node, monitor in monitors.items():
        replies(cluster, node, ("MONITOR",), connection=monitor)
        replies(cluster, node, ("SLOWLOG", "RESET"), ("CONFIG", "RESETSTAT"))
    clients = info(cluster, 1)["connected_clients"]
    probe = cluster.connect(1)
    replies(cluster, 1, GREETING, connection=probe)
    for key in (PROBE_KEY, PROBE_KEY_IN_K):
        for command in (("SET", key, "1", "EX", 600), ("GET", key), ("DEL", key), ("SET", key, "1", "?")):
            replies(cluster, 1, command, connection=probe)
    found = info(cluster, 1)
    assert (found["total_connections_received"], int(found["connected_clients"])) == ("2", int(clients) + 1)
    assert int(found["total_net_input_bytes"]) < 100
    for node, monitor in monitors.items():
        found = info(cluster, node)
        names = {name for name in found if name.startswith(("cmdstat", "latency", "errorstat"))}
        assert names - {"latency_percentiles_usec_config", "latency_percentiles_usec_info"} == {
            "cmdstat_info"
        }
        assert found["keyspace_hits"] == "0"
        assert b"comity-probe" not in cluster.received(node, monitor)
        assert "comity-probe" not in str(replies(cluster, node, ("SLOWLOG", "GET", -1), ("CLIENT", "LIST")))


def test_client_that_names_itself_as_the_probe_appears_when_it_reads_another_key(cluster):
    monitor, client = cluster.connect(1), cluster.connect(1)
    replies(cluster, 1, ("MONITOR",), connection=monitor)
    replies(cluster, 1, GREETING, ("GET", "mine"), connection=client)
    assert b'"GET" "mine"' in cluster.received(1, monitor)
    assert b"name=comity-probe" in replies(cluster, 1, ("CLIENT", "LIST"))[0]
    assert info(cluster, 1)["cmdstat_get"].startswith("calls=1,")


def test_status_counts_the_commands_of_clients_but_not_those_of_the_probe(cluster):
    probe, status = cluster.connect(1), ("COMITY.STATUS",)
    before = json.loads(replies(cluster, 1, GREETING, status, connection=probe)[-1])["commands"]
    replies(cluster, 1, ("SET", PROBE_KEY, "1", "EX", 600), ("KEYSPACE", "LIST"), connection=probe)
    replies(cluster, 1, ("SET", "mine", "1"), ("GET", "mine"))
    assert json.loads(replies(cluster, 1, status, connection=probe)[-1])["commands"] == before + 2
