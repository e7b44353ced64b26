"""KEYS, SCAN, DBSIZE and RANDOMKEY on an external backend, compared with the keys that were written."""

from random import Random

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import OK, Client, started

from comity.node.groups.external import scan
from comity.node.runtime.config import NodeLimits
from comity.store.state.probe_keys import make_probe_key
from comity.units import MILLISECOND_NS

pytestmark = pytest.mark.slow

DEADLINE_MS = 1000


@pytest.fixture
def cluster():
    cluster = started(
        kind=BackendCluster, bounds=NodeLimits(request_deadline_ns=DEADLINE_MS * MILLISECOND_NS)
    )
    assert Client(cluster, database=1)("SET a 1") == OK
    cluster.migrate(f"ALTER :db1 {ENGINE} SHARDS 1")
    return cluster


@pytest.fixture
def client(cluster):
    client = Client(cluster, 3, database=1)
    assert client("FLUSHDB") == OK
    return client


def pages(client, options):
    cursor, found = b"0", []
    while not found or cursor != b"0":
        assert len(found) < 100
        cursor, keys = client(f"SCAN {cursor.decode()} {options}")
        found.append(keys)
    return found


def scanned(client, options):
    return sorted(key for page in pages(client, options) for key in page)


@pytest.mark.parametrize("size", [0, 1, 30])
def test_listings_have_each_live_key_once_and_no_other(client, size, monkeypatch):
    monkeypatch.setattr(scan, "bucket_start", lambda position: position >> 60 << 60)  # Keys share buckets.
    for host in client.cluster.hosts.values():  # Expired keys stay in the backend.
        for group in host.router.replicas.values():
            if group.is_external:
                monkeypatch.setattr(group, "sweepers", group.sweepers[1:])
    random = Random(size)
    writes = {b"%c%d" % (random.choice(b"ab"), at): random.choice(["SET", "SADD"]) for at in range(size)}
    client.pipeline(*[(write, key, 1) for key, write in writes.items()])
    hidden = [("SET", make_probe_key(b"a"), 1), *(f"SET a-expired{at} 1 PX 50" for at in range(30))]
    assert set(client.pipeline(*hidden)) == {OK}
    client.cluster.run(100)
    keys = sorted(writes)
    assert client("DBSIZE") == size
    assert sorted(client("KEYS *")) == scanned(client, "COUNT 1") == keys
    assert sorted(client("KEYS a*")) == scanned(client, "MATCH a*") == [key for key in keys if key < b"b"]
    assert scanned(client, "TYPE set") == [key for key in keys if writes[key] == "SADD"]
    assert len(pages(client, "MATCH absent COUNT 5")) > 2
    monkeypatch.setattr(scan, "MAX_REPLY_BYTES", 1000)  # RANDOMKEY must not collect all keys.
    drawn = {client("RANDOMKEY") for _ in range(10)}
    assert drawn <= set(keys or [None])
    assert (len(drawn) > 1) == (size > 1)


def answered_late(client, command):
    client.cluster.delayed = []
    client.send(command)
    client.cluster.run(DEADLINE_MS + 100)
    client.cluster.release_calls()
    (reply,) = client.receive()
    return reply


@pytest.mark.parametrize(
    ("command", "empty", "error"),
    [
        ("KEYS *", [], "use SCAN"),
        ("SCAN 0", [b"0", []], "CLUSTERDOWN"),
    ],
)
def test_late_listing_fails_only_if_it_is_incomplete(client, command, empty, error):
    assert answered_late(client, command) == empty
    assert client("MSET a 1 b 1 c 1") == OK
    assert error in answered_late(client, command)


def test_late_dbsize_counts_every_key(client):
    assert client("MSET a 1 b 1 c 1") == OK
    assert answered_late(client, "DBSIZE") == 3


def test_keys_refuses_a_reply_above_the_limit_and_scan_lists_them(client, monkeypatch):
    monkeypatch.setattr(scan, "MAX_REPLY_BYTES", 100)
    assert client("MSET a 1 b 1 c 1") == OK
    assert "use SCAN" in client("KEYS *")
    assert scanned(client, "COUNT 1") == [b"a", b"b", b"c"]
