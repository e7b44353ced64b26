"""The Redis Cluster port: slot ownership and MOVED redirects."""

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster
from tests.support.replies import ReplyParser

from comity.placement import SLOTS, slot_of
from comity.replica import TransferLeadership

OK = b"+OK\r\n"
Args = tuple[bytes | str | int, ...]


class Client:
    """One connection to the cluster port of a node."""

    def __init__(self, cluster: Cluster, node: int, protocol: int = 2) -> None:
        self.cluster, self.node = cluster, node
        self.connection = cluster.connect(node, clustered=True)
        if protocol == 3:
            self("HELLO", 3)

    def __call__(self, *args: bytes | str | int) -> Any:
        return self.all(args)[0]

    def all(self, *commands: Args) -> list[Any]:
        self.cluster.send(self.node, self.connection, *commands)
        return self.replies(len(commands))

    def replies(self, count: int) -> list[Any]:
        reader, found = ReplyParser(error=str), list[Any]()
        for _ in range(4000):
            found += reader.feed(self.cluster.received(self.node, self.connection))
            if len(found) == count:
                return found
            self.cluster.run(1)
        raise AssertionError(f"{count} commands were answered with {found}")


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    found = Cluster(3, clustered=True)
    found.elect()
    found.run(1500)
    assert found.call(1, ("KEYSPACE", "ALTER", "default", "SHARDS", 4), within_ms=20_000) == OK
    found.run(3000)
    yield found
    for host in found.hosts.values():
        host.check()


def owner(cluster: Cluster, key: str) -> int:
    for first, last, (host, port, _, _), *_ in Client(cluster, 1)("CLUSTER", "SLOTS"):
        if first <= slot_of(key.encode()) <= last:
            assert port == 7
            return int(host.removeprefix(b"host"))
    raise AssertionError(key)


def moved(cluster: Cluster, key: str) -> str:
    return f"MOVED {slot_of(key.encode())} host{owner(cluster, key)}:7"


def local_and_remote_key(cluster: Cluster, node: int) -> tuple[str, str]:
    """Return one key that the node owns and one that it does not."""
    own = next(f"k{number}" for number in range(99) if owner(cluster, f"k{number}") == node)
    return own, next(f"k{number}" for number in range(99) if owner(cluster, f"k{number}") != node)


def test_all_nodes_report_the_same_slots_and_each_owns_some(cluster: Cluster) -> None:
    slot_maps = [Client(cluster, node)("CLUSTER", "SLOTS") for node in (1, 2, 3)]
    assert slot_maps[0] == slot_maps[1] == slot_maps[2]
    assert {row[2][0] for row in slot_maps[0]} == {b"host1", b"host2", b"host3"}
    assert (slot_maps[0][0][0], slot_maps[0][-1][1]) == (0, 16383)
    ids = [Client(cluster, node)("CLUSTER", "MYID") for node in (1, 2, 3)]
    assert {row[2][2] for row in slot_maps[0]} == set(ids)
    assert all(len(each) == 40 for each in ids)


@pytest.mark.parametrize("protocol", [2, 3])
def test_cluster_shards_nodes_and_info_agree_with_the_slots(cluster: Cluster, protocol: int) -> None:
    client = Client(cluster, 1, protocol)
    shards = client("CLUSTER", "SHARDS")
    if protocol == 2:
        shards = [dict(zip(each[::2], each[1::2], strict=True)) for each in shards]
    assert (
        sum(
            last + 1 - first
            for each in shards
            for first, last in zip(*[iter(each[b"slots"])] * 2, strict=True)
        )
        == 16384
    )
    lines = [line.split() for line in client("CLUSTER", "NODES").decode().splitlines()]
    assert [line[2] for line in lines] == ["myself,master", "master", "master"]
    assert [line[1] for line in lines] == ["host1:7@1", "host2:7@1", "host3:7@1"]
    assert all(line[7] == "connected" and line[8:] for line in lines)
    assert b"cluster_state:ok\r\n" in client("CLUSTER", "INFO")
    assert b"cluster_enabled:1" in client("INFO")
    assert client("CLUSTER", "KEYSLOT", "{user}x") == slot_of(b"user")
    assert client("CLUSTER", "KEYSLOT") == "ERR wrong number of arguments for 'cluster|keyslot' command"


def test_slot_owner_executes_commands_and_other_nodes_redirect(cluster: Cluster) -> None:
    for number in range(20):
        key = f"key{number}"
        for node in (1, 2, 3):
            client = Client(cluster, node)
            expected = "OK" if node == owner(cluster, key) else moved(cluster, key)
            found = client("SET", key, number)
            assert (found.decode() if isinstance(found, bytes) else found) == expected
            assert client("GET", key) == (b"%d" % number if expected == "OK" else expected)


def test_pipeline_replies_stay_in_order_with_redirects(cluster: Cluster) -> None:
    own, other = local_and_remote_key(cluster, 2)
    replies = Client(cluster, 2).all(
        ("SET", own, 1), ("GET", other), ("GET", own), ("PING",), ("SET", other, 1)
    )
    assert replies == [b"OK", moved(cluster, other), b"1", b"PONG", moved(cluster, other)]


def test_keys_in_different_slots_get_crossslot(cluster: Cluster) -> None:
    own, other = local_and_remote_key(cluster, 1)
    client = Client(cluster, 1)
    crossed = "CROSSSLOT Keys in request don't hash to the same slot"
    assert client("MSET", own, 1, other, 2) == crossed
    assert client("EVAL", "return 1", 2, own, other) == crossed
    assert client("MSET", f"{{{own}}}a", 1, f"{{{own}}}b", 2) == b"OK"
    assert client("EVAL", "return redis.call('GET', KEYS[1])", 1, f"{{{own}}}a") == b"1"
    assert client("EVAL", "return 1", 1, other) == moved(cluster, other)
    assert client("XREAD", "COUNT", 1, "STREAMS", other, 0) == moved(cluster, other)
    assert client("SSUBSCRIBE", other) == moved(cluster, other)


def test_transaction_is_redirected_at_its_first_command(cluster: Cluster) -> None:
    own, other = local_and_remote_key(cluster, 1)
    client = Client(cluster, 1)
    replies = client.all(("MULTI",), ("SET", other, 1), ("EXEC",), ("GET", own))
    assert replies[:2] == [b"OK", moved(cluster, other)]
    assert replies[2].startswith("EXECABORT")
    assert client.all(("MULTI",), ("SET", own, 5), ("GET", own), ("EXEC",))[3] == [b"OK", b"5"]
    same = next(
        f"k{number}" for number in range(99) if f"k{number}" != own and owner(cluster, f"k{number}") == 1
    )
    replies = client.all(("MULTI",), ("SET", own, 6), ("SET", same, 6), ("EXEC",), ("GET", own), ("EXEC",))
    assert replies[3:] == [
        "CROSSSLOT Keys in request don't hash to the same slot",
        b"5",
        "ERR EXEC without MULTI",
    ]


def test_replicas_serve_reads_after_readonly(cluster: Cluster) -> None:
    own, _ = local_and_remote_key(cluster, 1)
    assert Client(cluster, 1)("SET", own, 7) == b"OK"
    client = Client(cluster, 2)
    assert client("GET", own) == moved(cluster, own)
    assert client.all(("READONLY",), ("GET", own)) == [b"OK", b"7"]
    assert client("SET", own, 8) == moved(cluster, own)
    assert client.all(("READWRITE",), ("GET", own)) == [b"OK", moved(cluster, own)]
    assert client("ASKING") == b"OK"


def test_countkeysinslot_and_getkeysinslot_find_the_keys(cluster: Cluster) -> None:
    own, _ = local_and_remote_key(cluster, 1)
    client = Client(cluster, 1)
    assert client("SET", f"{{{own}}}there", 1) == b"OK"
    slot = slot_of(own.encode())
    assert client("CLUSTER", "COUNTKEYSINSLOT", slot) >= 1
    assert f"{{{own}}}there".encode() in client("CLUSTER", "GETKEYSINSLOT", slot, 100)
    assert client("CLUSTER", "GETKEYSINSLOT", slot, 0) == []
    assert client("CLUSTER", "COUNTKEYSINSLOT", 16384) == "ERR Invalid slot"


def test_only_one_node_reports_keys_for_keyless_commands(cluster: Cluster) -> None:
    assert Client(cluster, owner(cluster, "k"))("SET", "k", 1) == b"OK"
    clients = [Client(cluster, node) for node in (1, 2, 3)]
    first = Client(cluster, 1)("CLUSTER", "SLOTS")[0][2][0]
    for args in (("DBSIZE",), ("KEYS", "*"), ("SCAN", 0, "COUNT", 1000)):
        found = {b"host%d" % client.node: client(*args) for client in clients}
        assert found.pop(first) not in (0, [], [b"0", []])
        assert all(each in (0, [], [b"0", []]) for each in found.values())
    assert clients[0].all(("MULTI",), ("DBSIZE",), ("EXEC",))[1] == b"QUEUED"
    for client in clients:
        cluster.send(client.node, client.connection, ("FLUSHALL",))
    assert [client.replies(1) for client in clients] == [[b"OK"]] * 3


@pytest.mark.slow
@pytest.mark.parametrize("flush", ["FLUSHALL", "FLUSHDB"])
def test_every_owner_of_slots_flushes_all_keys(cluster: Cluster, flush: str) -> None:
    for node in (1, 2, 3):
        assert Client(cluster, owner(cluster, "k"))("SET", "k", 1) == b"OK"
        assert Client(cluster, node)(flush) == b"OK"
        assert Client(cluster, owner(cluster, "k"))("GET", "k") is None


def test_keys_of_other_keyspaces_are_served_by_the_owner_of_their_slot(cluster: Cluster) -> None:
    for name, kind in (("carts", "raft"), ("votes", "quorum")):
        args = ("KEYSPACE", "CREATE", name, "REPLICATION", kind, "REPLICAS", 1)
        assert cluster.call(1, args, within_ms=4000) == OK
        cluster.run(500)
        for key in (f"{name}:{number}" for number in range(12)):
            assert Client(cluster, owner(cluster, key))("SET", key, 1) == b"OK"
            assert Client(cluster, owner(cluster, key) % 3 + 1)("GET", key) == moved(cluster, key)


def test_regular_port_rejects_cluster_commands(cluster: Cluster) -> None:
    rejection = b"-ERR This instance has cluster support disabled\r\n"
    for args in (("CLUSTER", "SLOTS"), ("CLUSTER", "INFO"), ("READONLY",), ("READWRITE",), ("ASKING",)):
        assert cluster.call(1, args) == rejection
    for number in range(10):
        assert cluster.call(1, ("SET", f"key{number}", 1)) == OK


def test_slots_of_a_dead_node_are_reassigned() -> None:
    cluster = Cluster(3, clustered=True)
    cluster.elect()
    cluster.run(6000)
    assert {owner(cluster, f"k{number}") for number in range(30)} == {1, 2, 3}
    cluster.kill(3)
    cluster.elect()
    assert {owner(cluster, f"k{number}") for number in range(30)} == {1, 2}
    client = Client(cluster, 1)
    flags = [line.split()[2] for line in client("CLUSTER", "NODES").decode().splitlines()]
    assert flags == ["myself,master", "master", "master,fail"]
    for number in range(10):
        key = f"k{number}"
        assert Client(cluster, owner(cluster, key))("SET", key, 1) == b"OK"


@pytest.mark.slow
def test_blocked_client_is_redirected_when_its_slot_moves() -> None:
    cluster = Cluster(3, clustered=True)
    cluster.elect()
    cluster.run(2000)
    before = {key: owner(cluster, key) for key in (f"k{number}" for number in range(60))}
    clients = {key: Client(cluster, node) for key, node in before.items()}
    for key, client in clients.items():
        cluster.send(client.node, client.connection, ("BLPOP", key, 0))
    assert cluster.call(1, ("KEYSPACE", "ALTER", "default", "SHARDS", 4), within_ms=20_000) == OK
    cluster.run(3000)
    changed = [key for key, node in before.items() if owner(cluster, key) != node]
    assert changed
    for key, client in clients.items():
        replies = cluster.received(client.node, client.connection)
        assert replies == (b"-%b\r\n" % moved(cluster, key).encode() if key in changed else b"")
    key = next(key for key in clients if key not in changed)
    assert Client(cluster, before[key])("RPUSH", key, "x") == 1
    assert cluster.received(before[key], clients[key].connection).endswith(b"$1\r\nx\r\n")


@pytest.mark.slow_after_first
@pytest.mark.parametrize("tag", "abcdef")
@pytest.mark.parametrize(
    ("pattern", "is_confined"),
    [
        ("tagged:{T}:*", True),
        ("tagged:{T}:1", True),
        ("tagged:{T}?[0-9]", True),
        (r"tagged:\{\T\}*", True),
        ("tagged*{T}:1", False),
        ("tagged:{[T]}:1", False),
        ("tagged:{T*}:1", False),
        ("tagged:{T?:1", False),
    ],
)
def test_pattern_confined_to_a_hash_tag_is_answered_by_its_owner_alone(
    cluster: Cluster, tag: str, pattern: str, is_confined: bool
) -> None:
    key, pattern = f"tagged:{{{tag}}}:1", pattern.replace("T", tag)
    assert Client(cluster, owner(cluster, key))("SET", key, 1) == b"OK"
    answering = owner(cluster, key if is_confined else "")  # The empty key is in slot 0.
    for node in (1, 2, 3):
        client, cursor, found = Client(cluster, node), None, []
        while cursor != b"0":
            cursor, page = client("SCAN", cursor or 0, "MATCH", "{x}*", "COUNT", 1000, "match", pattern)
            found += page
        assert found == client("KEYS", pattern) == [key.encode()] * (node == answering)


@pytest.mark.parametrize("key", ["{}{a}", "{}b", "untagged", "}c{"])
def test_pattern_without_a_hash_tag_is_answered_by_the_owner_of_slot_0(cluster: Cluster, key: str) -> None:
    assert Client(cluster, owner(cluster, key))("SET", key, 1) == b"OK"
    assert Client(cluster, owner(cluster, ""))("KEYS", f"{key}*") == [key.encode()]
    assert Client(cluster, owner(cluster, ""))("SCAN", 0, "MATCH", "{a}*", "COUNT") == "ERR syntax error"


@pytest.mark.slow
def test_listed_replica_reads_all_keys_as_its_owner_does() -> None:
    cluster = Cluster(3, clustered=True)
    cluster.elect()
    cluster.run(1500)
    assert cluster.call(1, ("KEYSPACE", "ALTER", "default", "SHARDS", 2), within_ms=20_000) == OK
    cluster.run(3000)
    assert cluster.call(1, ("SET", "k", 1)) == OK
    _, _, *listed = Client(cluster, 1)("CLUSTER", "SLOTS")[0]
    master, replica = (int(host.removeprefix(b"host")) for host, *_ in listed)
    for flush in ("FLUSHALL", "FLUSHDB"):
        assert Client(cluster, replica)(flush).startswith("READONLY")
    for node in (1, 2, 3):
        keys = [b"k"] * (node in (master, replica))
        found = Client(cluster, node).all(("DBSIZE",), ("KEYS", "*"), ("SCAN", 0, "COUNT", 1000))
        assert found == [len(keys), keys, [b"0", keys]]


@pytest.mark.slow
def test_node_that_has_left_the_slot_map_redirects_reads_of_all_keys_and_still_flushes() -> None:
    cluster = Cluster(3, clustered=True)
    cluster.elect()
    cluster.run(1500)
    assert owner(cluster, "") == 1
    change = ("KEYSPACE", "CREATE", "n", "SHARDS", 2, "REPLICAS", 1, "NODES", 2)
    assert cluster.call(1, change, within_ms=20_000) == cluster.call(1, ("SET", "k", 1)) == OK
    reads: tuple[Args, ...] = (("DBSIZE",), ("KEYS", "*"), ("SCAN", 0))
    assert Client(cluster, 1).all(*reads) == ["MOVED 0 host2:7"] * 3
    # Node 3 has never been in a client's slot map, and tools count it as an empty primary.
    assert Client(cluster, 3).all(*reads) == [0, [], [b"0", []]]
    assert Client(cluster, 1).all(("RANDOMKEY",), ("FLUSHALL",)) == [b"k", b"OK"]
    assert Client(cluster, 2)("DBSIZE") == 0


@pytest.mark.slow
@pytest.mark.parametrize("change", ["ALTER default SHARDS 1", "ALTER default SHARDS 4", "CREATE n NODES 2,3"])
def test_each_notification_comes_from_one_primary(change: str) -> None:
    cluster = Cluster(3, clustered=True)
    cluster.elect()
    cluster.run(1500)
    assert cluster.call(1, ("KEYSPACE", *change.split()), within_ms=20_000) == OK
    assert cluster.call(1, ("CONFIG", "SET", "notify-keyspace-events", "KE$")) == OK
    cluster.run(3000)
    subscribers = [
        *((node, cluster.connect(node, clustered=True)) for node in (1, 2, 3)),
        (2, cluster.connect(2)),
    ]
    for node, connection in subscribers:
        cluster.send(
            node, connection, ("SUBSCRIBE", "__keyevent@0__:set"), ("PSUBSCRIBE", "__keyspace@0__:*")
        )
    keys = [f"n:{letter}" for letter in "abcdefghij"]
    for key in keys:
        assert cluster.call(1, ("SET", key, 1)) == OK
    cluster.run(200)
    *primaries, ordinary = (cluster.received(*subscriber) for subscriber in subscribers)
    for key in keys:
        counts = [each.count(key.encode()) for each in primaries]
        assert (sorted(counts), ordinary.count(key.encode())) == ([0, 0, 2], 2)
        assert counts[owner(cluster, key) - 1] or (owner(cluster, key) == 1 and "NODES" in change)


def test_flags_show_readonly(cluster: Cluster) -> None:
    replies = Client(cluster, 1).all(("READONLY",), ("CLIENT", "INFO"), ("READWRITE",), ("CLIENT", "INFO"))
    assert b" flags=r " in replies[1]
    assert b" flags=N " in replies[3]


def library(result: int) -> str:
    return f"#!lua name=shared\nredis.register_function('shared', function() return {result} end)"


@pytest.mark.parametrize("at_once", [False, True])
def test_each_primary_accepts_a_change_of_libraries_once(cluster: Cluster, at_once: bool) -> None:
    clients = [Client(cluster, node) for node in (2, 3, 1)]

    def on_all(*args: bytes | str) -> set[Any]:
        if not at_once:
            return {client("FUNCTION", *args) for client in clients}
        for client in clients:
            cluster.send(client.node, client.connection, ("FUNCTION", *args))
        return {client.replies(1)[0] for client in clients}

    assert on_all("DELETE", "shared") == {"ERR Library not found"}
    assert on_all("LOAD", library(1)) == {b"shared"}
    assert on_all("LOAD", library(1)) == {"ERR Library 'shared' already exists"}
    assert on_all("LOAD", "REPLACE", library(2)) == {b"shared"}
    dump = clients[0]("FUNCTION", "DUMP")
    assert on_all("DELETE", "shared") == {b"OK"}
    assert on_all("DELETE", "shared") == {"ERR Library not found"}
    assert on_all("RESTORE", dump) == {b"OK"}
    assert on_all("RESTORE", dump) == {"ERR Library shared already exists"}
    assert on_all("RESTORE", dump, "REPLACE") == on_all("RESTORE", dump, "FLUSH") == {b"OK"}
    assert [client("FCALL", "shared", 0) for client in clients] == [2, 2, 2]
    assert on_all("FLUSH") == {b"OK"}
    assert on_all("DELETE", "shared") == {"ERR Library not found"}


def test_library_loaded_at_one_primary_is_protected_from_other_code_and_other_ports(cluster: Cluster) -> None:
    assert Client(cluster, 3)("FUNCTION", "LOAD", library(1)) == b"shared"
    assert Client(cluster, 2)("FUNCTION", "LOAD", library(2)) == "ERR Library 'shared' already exists"
    assert cluster.call(2, ("FUNCTION", "LOAD", library(1))) == b"-ERR Library 'shared' already exists\r\n"
    assert Client(cluster, 2)("FCALL", "shared", 0) == 1
    assert Client(cluster, 3)("FUNCTION", "DELETE", "shared") == b"OK"
    assert cluster.call(2, ("FUNCTION", "DELETE", "shared")) == b"-ERR Library not found\r\n"
    assert [Client(cluster, node)("FUNCTION", "FLUSH") for node in (1, 2, 3)] == [b"OK"] * 3


@pytest.mark.slow
def test_client_that_resends_is_sent_to_the_leader_and_still_knows_every_node() -> None:
    """The client would repeat the writes that a follower has forwarded before it froze."""
    cluster = Cluster(3, clustered=True)
    cluster.elect()
    cluster.run(1500)
    clients = {node: Client(cluster, node) for node in (1, 2, 3)}
    for client in clients.values():
        client("CLIENT", "SETINFO", "LIB-NAME", "jedis")
    keys = [f"k{number}" for number in range(12)]
    for leader in (2, 3):
        cluster.hosts[cluster.elect()].administer("default", TransferLeadership(leader), lambda _: None)
        cluster.run(500)
        for node, client in clients.items():
            owned = Counter[bytes]()
            for first, last, (host, *_) in client("CLUSTER", "SLOTS"):
                owned[host] += last + 1 - first
            assert owned == {b"host%d" % each: SLOTS - 2 if each == leader else 1 for each in clients}
            redirects = [f"MOVED {slot_of(key.encode())} host{leader}:7" for key in keys]
            replies = client.all(*[("SET", key, 1) for key in keys])
            assert replies == ([b"OK"] * len(keys) if node == leader else redirects)
        assert sum(client("DBSIZE") for client in clients.values()) == len(keys)
    assert {owner(cluster, key) for key in keys} == {1, 2, 3}
