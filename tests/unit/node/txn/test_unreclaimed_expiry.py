"""Validation notices the expiry of a hash field or a listed key that its shard has not reclaimed yet."""

from contextlib import contextmanager
from functools import partial

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import OK, Client, started

from comity.node.txn.commit.one_group import GroupCommitter
from comity.node.txn.execute.fetched import FetchedKeysExecutor
from comity.node.txn.validate.lock_free import LockFreeReads
from comity.store.limits import ReplicatedLimits, StoreLimits
from comity.store.machine.state_machine import StateMachine

pytestmark = pytest.mark.slow

TTL_MS = 50
FIELDS, KEYS = "HLEN a:hash", "KEYS a:key*"


def script(*commands, key="a:hash"):
    calls = ", ".join(f"redis.call{tuple(command.split())}" for command in commands)
    return ["EVAL", f"return {{{calls}}}", 1, key]


@pytest.fixture(params=[("default",), ("default", "a", "b")], ids=["one shard", "across shards"])
def client(request, monkeypatch):
    """A client of shards that reclaim nothing, and whose time only writes advance."""
    monkeypatch.setattr(StateMachine, "next_expiry_ms", lambda *_, **__: None)
    limits = StoreLimits(replicated=ReplicatedLimits(reclaimed_per_entry=0))
    return Client(started(keyspaces=request.param, limits=limits))


def fill(client, count=2):
    """Write fields and keys, of which one of each expires every `TTL_MS`."""
    commands = ["DEL a:hash"]
    for number in range(1, count + 1):
        ttl = f"PX {number * TTL_MS}"
        commands += [f"HSETEX a:hash {ttl} FIELDS 1 {number} v", f"SET a:key{number} v {ttl}"]
    client.pipeline(*commands)


def expire_one(cluster):
    cluster.run(TTL_MS)
    assert Client(cluster)("SET a:time 1") == OK


@contextmanager
def validation_delayed(cluster):
    held = []
    stages = (GroupCommitter, "propose"), (FetchedKeysExecutor, "_commit"), (LockFreeReads, "_validate")
    with pytest.MonkeyPatch.context() as patch:
        for stage, name in stages:
            method = getattr(stage, name)
            patch.setattr(stage, name, lambda *args, run=method: held.append(partial(run, *args)))
        yield
    (resume,) = held
    resume()
    cluster.turn(1)


def count_in(reply):
    return len(reply[0]) if isinstance(reply[0], list) else reply[0]


@pytest.mark.parametrize("read", [FIELDS, KEYS])
def test_script_runs_again_after_each_expiry_and_then_commits(client, read):
    for other in ("SET b:data 1", "GET b:data"):
        fill(client)
        for left in (1, 0):
            with validation_delayed(client.cluster):
                client.send(script(read, other))
                expire_one(client.cluster)
            assert count_in(*client.receive(within_ms=20)) == left, other


@pytest.mark.parametrize("client", [("default", "a", "b")], indirect=True)
def test_lock_free_read_starts_over_after_a_field_expires(client):
    fill(client)
    client.pipeline("MULTI", FIELDS, "GET b:data")
    with validation_delayed(client.cluster):
        client.send("EXEC")
        expire_one(client.cluster)
    assert client.receive() == [[1, None]]


def test_watch_aborts_only_if_a_field_expires_after_it(client):
    for command in ("SET b:data 1", "GET b:data", script("SET b:data 1")):
        fill(client)
        for expires in (True, False, True, False):
            assert client("WATCH a:hash") == OK
            if expires:
                expire_one(client.cluster)
            reply = client.pipeline("MULTI", command, "EXEC")[-1]
            assert reply is None if expires else isinstance(reply, list), command


@pytest.mark.ci_cases("across shards")
def test_scripts_keep_committing_while_data_expires_steadily(client):
    fill(client, 8)
    for done in range(1, 9):
        client.cluster.run(TTL_MS - 6)  # Each call takes 2 ms.
        for read in (FIELDS, KEYS, "EXISTS a:hash"):
            assert client(script(read, f"INCR b:{read[0]}"), within_ms=20)[1] == done


def fill_large(client):
    fill(client)
    client(["HSET", "a:hash", *[word for number in range(500) for word in (f"f{number}", "v" * 100)]])


@pytest.mark.ci_cases("across shards")
def test_script_commits_on_a_large_hash_with_an_expired_field(client):
    fill_large(client)
    expire_one(client.cluster)
    assert client(script("HSET a:hash new v", KEYS, "INCR b:data")) == [1, [b"a:key2"], 1]


@pytest.mark.soak_after_first
def test_expired_field_of_a_large_hash_is_missing_for_scripts_and_commands(client):
    fill_large(client)
    expire_one(client.cluster)
    reads = "HEXISTS a:hash 1", "HEXISTS a:hash 2", FIELDS
    assert client(script(*reads, "INCR b:data")) == [0, 1, 501, 1]
    assert client.pipeline("MULTI", *reads, "GET b:data", "EXEC")[-1] == [0, 1, 501, b"1"]
    assert client(script("HINCRBY a:hash 1 7", "INCR b:data")) == [7, 2]
    assert client.pipeline("HGET a:hash 1", "HTTL a:hash FIELDS 1 1", FIELDS) == [b"7", [-1], 502]
    expire_one(client.cluster)
    assert client.pipeline("RENAME a:hash b:hash", "HEXISTS b:hash 2", "HLEN b:hash") == [OK, 0, 501]


@pytest.mark.ci_cases("across shards")
def test_renamed_hash_keeps_only_its_unexpired_fields(client):
    fill(client)
    expire_one(client.cluster)
    assert client.pipeline("RENAME a:hash b:hash", "HKEYS b:hash") == [OK, [b"2"]]


def test_script_in_a_backend_runs_again_after_a_listed_key_expires():
    cluster = BackendCluster()
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE}")
    client = Client(cluster)
    assert client(f"SET far:key v PX {TTL_MS}") == OK
    with validation_delayed(cluster):
        client.send(script("KEYS far:k*", "INCR far:count", key="far:count"))
        expire_one(cluster)
    assert client.receive() == [[[], 1]]
