"""JSON documents with the features of a cluster: modes, shards, scripts, permissions and upgrades."""

import json

import pytest
from tests.support.memory_client import OK, Client, started
from tests.support.memory_cluster import Cluster
from tests.support.settled_cluster import settled_cluster

from comity.store.types.json import DATA_TYPE, documents, stored

WORKING = ("raft", "chain", "primary-backup", "paxos")
LARGE = '{"n":0,"text":"' + "x" * 20_000 + '"}'


@pytest.fixture(scope="module", autouse=True)
def small_pieces():
    """Store `LARGE` in several rows."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(stored, "PIECE_BYTES", 5000)
        yield


@pytest.fixture(scope="module")
def client():
    client = Client(settled_cluster(Cluster(3)), node=2)
    for mode in (*WORKING, "quorum", "gossip"):
        assert client(f"KEYSPACE CREATE {mode} REPLICATION {mode}") == OK
    assert client("KEYSPACE CREATE shards SHARDS 4") == OK
    assert client("KEYSPACE CREATE registers REPLICATION paxos SHARDS 2") == OK
    client.cluster.run(500)
    return client


@pytest.mark.slow_after_first
@pytest.mark.parametrize("keyspace", [*WORKING, "registers"])
def test_document_works_in_a_mode_with_an_order_of_writes(client, keyspace):
    key, other = f"{keyspace}:k", Client(client.cluster, node=3)
    assert client.pipeline(f"JSON.MSET {key} $ {LARGE}", f"JSON.NUMINCRBY {key} n 2") == [OK, b"2"]
    assert other.pipeline(f"JSON.MGET {key} $.n", f"TYPE {key}") == [[b"[2]"], b"ReJSON-RL"]
    assert other.pipeline(f"PEXPIRE {key} 200", f"JSON.DEL {key} text", f"JSON.GET {key}") == [
        1,
        1,
        b'{"n":2}',
    ]
    client.cluster.run(250)
    assert client.pipeline(f"JSON.GET {key}", f"JSON.SET {key} $ 1 NX", f"TTL {key}") == [None, OK, -1]


@pytest.mark.parametrize("mode", ["quorum", "gossip"])
def test_writes_are_rejected_in_a_mode_with_concurrent_writes(client, mode):
    for entry in DATA_TYPE.commands:
        if "write" in entry.flags:
            words = [entry.title, f"{mode}:k", "$", "1", "1"][: abs(entry.arity)]
            assert f"not supported in keyspace '{mode}' ({mode})" in client(words)
    assert client(f"EXISTS {mode}:k") == 0


def test_mset_of_several_registers_is_rejected(client):
    assert "several keys" in client("JSON.MSET paxos:a $ 1 paxos:b $ 2")
    assert isinstance(client("JSON.MSET raft:a $ 1 paxos:a $ 2"), str)
    assert client.pipeline("EXISTS raft:a", "EXISTS paxos:a") == [0, 0]


def test_mget_reads_keys_of_any_shards(client):
    keys = [f"{keyspace}:m{n}" for n in range(4) for keyspace in ("shards", "chain", "paxos", "registers")]
    for key in keys:
        assert client(f'JSON.SET {key} $ {{"key":"{key}"}}') == OK
    assert client("SET raft:string 1") == OK
    expected = [None, *[f'["{key}"]'.encode() for key in keys], None]
    assert client(["JSON.MGET", "raft:string", *keys, "shards:none", "$.key"]) == expected
    assert "position" in client(["JSON.MGET", *keys, "$["])


def test_mset_is_atomic_across_shards(client):
    keys = [*(f"shards:w{n}" for n in range(6)), "chain:w"]
    assert client(["JSON.MSET", *(word for key in keys for word in (key, "$", LARGE))]) == OK
    assert client("PEXPIREAT chain:w 99999999999999") == 1
    changes = [word for key in keys for word in (key, "$.n", "1")]
    assert "root" in client(["JSON.MSET", *changes, "shards:none", "$.n", "1"])
    assert client(["JSON.MGET", *keys, "n"]) == [b"0"] * 7
    assert client(["JSON.MSET", *changes]) == OK
    assert client(["JSON.MGET", *keys, "n"]) == [b"1"] * 7
    assert client("PEXPIRETIME chain:w") == 99999999999999


def test_transaction_and_script_use_a_large_document_across_keyspaces(client):
    assert client.pipeline(f"JSON.SET raft:t $ {LARGE}", "JSON.SET chain:t $ []") == [OK, OK]
    replies = client.pipeline("MULTI", "JSON.NUMINCRBY raft:t n 1", "JSON.TOGGLE chain:t .", "EXEC")
    assert (replies[-1][0], str(replies[-1][1])) == (b"1", "ERR Path does not exist or not a bool")
    script = "return(redis.call('JSON.ARRAPPEND',KEYS[2],'$',redis.call('JSON.NUMINCRBY',KEYS[1],'n',1.5)))"
    assert client(f"EVAL {script} 2 raft:t chain:t") == [1]
    assert client("JSON.MGET raft:t chain:t .") == [LARGE.replace(":0", ":2.5").encode(), b"[2.5]"]


@pytest.mark.slow
def test_script_reads_a_document_that_is_first_fetched_in_part(client):
    assert client('JSON.SET raft:part $ {"text":"' + "x" * 2_000_000 + '","n":1}') == OK
    script = "return(redis.call('JSON.SET',KEYS[2],'$',redis.call('JSON.NUMINCRBY',KEYS[1],'n',1)))"
    assert client(f"EVAL {script} 2 raft:part chain:part") == OK
    assert client.pipeline("JSON.GET raft:part n", "JSON.GET chain:part") == [b"2", b"2"]


def test_script_sees_resp3_types(client):
    assert client('JSON.SET typed $ {"a":[true,0.5]}') == OK
    script = "redis.setresp(3) local a = redis.call('JSON.GET', 'typed', 'FORMAT', 'EXPAND')[1][1].map.a"
    assert client(["EVAL", script + " return {type(a[1]), tostring(a[2].double)}", 0]) == [b"boolean", b"0.5"]


def test_transaction_has_no_effect_if_a_document_gets_too_large(client):
    assert client("JSON.SET grows $ [0" + ",0" * 1000 + "]") == OK
    replies = client.pipeline("MULTI", "SET untouched 1", f"JSON.SET grows $[*] {LARGE}", "EXEC")
    assert "at most 16777216 bytes" in replies[-1]
    assert client.pipeline("EXISTS untouched", "JSON.GET grows [0]") == [0, b"0"]


def test_only_a_change_aborts_a_watch(client):
    other = Client(client.cluster)
    assert client('JSON.SET watched $ {"a":[]}') == OK
    for text, result in (("JSON.ARRPOP watched a", [b"PONG"]), ("JSON.ARRAPPEND watched a 1", None)):
        assert client("WATCH watched") == OK
        other(text)
        assert client.pipeline("MULTI", "PING", "EXEC")[-1] == result


def test_only_changes_are_notified():
    cluster = started(1)
    client, subscriber = Client(cluster), Client(cluster)
    assert client("CONFIG SET notify-keyspace-events Kd") == OK
    subscriber("SUBSCRIBE __keyspace@0__:k")
    texts = (
        'SET k $ {"a":[1],"n":1}|SET k $ 1 NX|TOGGLE k $.a|NUMINCRBY k n 1|ARRPOP k a|ARRPOP k a|CLEAR k a|'
        "MSET k n 1 j $ 1|DEL k x|FORGET k a|DEL k"
    )
    client.pipeline(*(f"JSON.{text}" for text in texts.split("|")))
    events = [message[2].decode() for message in subscriber.receive(9, within_ms=50)]
    assert events == [f"json.{name}" for name in ("set", "numincrby", "arrpop", "mset", "del", "del")]


def test_documents_count_towards_maxmemory():
    client = Client(started(1))
    assert client.pipeline("CONFIG SET maxmemory 15000", f"JSON.SET k $ {LARGE}") == [OK, OK]
    client.cluster.run(200)
    for text in ("SET j $ 1", "MSET j $ 1", "MERGE k n 1", 'STRAPPEND k text "a"', "ARRAPPEND k $.a 1"):
        assert client(f"JSON.{text}").startswith("OOM")
    assert client.pipeline("JSON.GET k n", "JSON.DEL k text") == [b"0", 1]
    client.cluster.run(200)
    assert client("JSON.SET j $ 1") == OK


def test_acl_category_and_key_patterns_apply():
    cluster = started(1)
    client, user = Client(cluster), Client(cluster)
    assert len(client("ACL CAT json")) == len(DATA_TYPE.commands)
    assert client("ACL SETUSER u on nopass ~k* +@json -json.del") == OK
    allowed = "AUTH u x", "JSON.MSET k $ 1 k2 . 2", "JSON.MGET k k2 .", "JSON.DEBUG MEMORY k"
    assert user.pipeline(*allowed) == [OK, OK, [b"1", b"2"], 1]
    assert len(user("JSON.DEBUG HELP")) == 2
    for text in ("JSON.DEL k", "GET k", "JSON.MSET k $ 1 j $ 1", "JSON.MGET k j .", "JSON.DEBUG MEMORY j"):
        assert user(text).startswith("NOPERM")


def test_user_who_may_only_write_cannot_test_values_with_a_filter():
    client = Client(started(1))
    assert client("ACL SETUSER u on nopass %W~k +@json") == OK
    assert client.pipeline("AUTH u x", "JSON.SET k $ [7]") == [OK, OK]
    assert client("JSON.DEBUG MEMORY k $[?@>5]").startswith("NOPERM")


def placement(client):
    """Return the mode of the keyspace `moving`, and its number of shards."""
    mode = {row[0]: row[1] for row in client("KEYSPACE LIST")}[b"moving"]
    return mode, len(json.loads(client("KEYSPACE INFO moving")).get("shards", ()))


@pytest.mark.slow
@pytest.mark.parametrize("change", ["SHARDS 2", "REPLICATION paxos"])
def test_document_that_changes_during_a_migration_keeps_every_change(change):
    client = Client(started(1))
    assert client("KEYSPACE CREATE moving REPLICAS 1") == OK
    client.cluster.run(500)
    assert client(f"JSON.SET moving:k $ {LARGE}") == OK
    before = placement(client)
    assert client(f"KEYSPACE ALTER moving {change}") == OK
    for count in range(1, 41):
        assert client("JSON.NUMINCRBY moving:k n 1") == b"%d" % count
        client.cluster.run(50)
    assert placement(client) != before
    assert json.loads(client("JSON.GET moving:k")) == {**json.loads(LARGE), "n": 40}
    assert client("JSON.DEBUG MEMORY moving:k") == len(LARGE) + 1


def test_only_the_clients_node_parses_a_whole_document(client, monkeypatch):
    parsed, parse = [], documents.parse
    monkeypatch.setattr(documents, "parse", lambda text: parsed.append(text) or parse(text))
    spaced, growing = '{"a": 1, "b": [2.50], "a": "\\u00e9"}', "[1e9]"
    commands = [["JSON.SET", f"raft:p{at}", "$", text] for at, text in enumerate((spaced, growing, "{"))]
    assert client.pipeline(*commands)[:2] == [OK, OK]
    client.cluster.run(200)
    assert (parsed.count(spaced.encode()), parsed.count(growing.encode())) == (1, 4)
    for node in (1, 2, 3):
        texts = Client(client.cluster, node=node)("JSON.MGET raft:p0 raft:p1 raft:p2 .")
        assert texts == ['{"a":"é","b":[2.5]}'.encode(), b"[1000000000.0]", None]
