"""Keyspaces in a simulated external backend whose calls a test can delay or fail."""

from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster, BackendQueues
from tests.support.memory_client import Client
from tests.support.queue_cluster import MEMBER

from comity.backup.bootstrap import restored_catalogue
from comity.backup.salvage import salvage
from comity.node.clients.parked import MAX_GAP_NS
from comity.node.control.migration.coordinator import FENCE_TIMEOUT_NS
from comity.node.groups.external.executor import LARGE_VALUE_BYTES
from comity.node.runtime.errors import PARK_TIMEOUT
from comity.protocols.engine.contract import (
    ERASED,
    Abilities,
    EngineError,
    Fenced,
    Row,
    Space,
    Unavailable,
    place_of,
)
from comity.store.engines.memory import MemoryEngine
from comity.units import MILLISECOND_NS

OK = b"+OK\r\n"


@pytest.fixture(params=["transactions", "compare-and-set"])
def cluster(request: pytest.FixtureRequest) -> BackendCluster:
    cluster = BackendCluster()
    if request.param == "compare-and-set":
        cluster.foreign.abilities = Abilities(*cluster.foreign.abilities[:7])
    cluster.elect()
    assert cluster.ask("SET far:a 1") == OK
    cluster.change(f"CREATE far {ENGINE}")
    assert cluster.ask("GET far:a", 3) == b"$1\r\n1\r\n"
    return cluster


@pytest.mark.slow
def test_write_delayed_past_the_cutover_executes_at_the_new_location(cluster: BackendCluster) -> None:
    connection, cluster.delayed = cluster.connect(3), []
    cluster.send(3, connection, ("SET", "far:a", "late"))
    assert cluster.change("ALTER far REPLICATION raft")["replication"] == "raft"
    assert cluster.ask("GET far:a") == b"$1\r\n1\r\n"
    cluster.release_calls()
    assert cluster.received(3, connection) == OK
    assert cluster.ask("GET far:a") == b"$4\r\nlate\r\n"


@pytest.mark.slow
def test_read_does_not_share_a_backend_call_that_began_before_it(cluster: BackendCluster) -> None:
    first, second, cluster.delayed = cluster.connect(3), cluster.connect(3), []
    cluster.send(3, first, ("GET", "far:a"))
    early = cluster.delayed.pop()
    rows = early.call(cluster.foreign)
    assert cluster.ask("SET far:a 2") == OK
    cluster.send(3, second, ("GET", "far:a"))
    early.done(rows)
    cluster.release_calls()
    assert (cluster.received(3, first), cluster.received(3, second)) == (b"$1\r\n1\r\n", b"$1\r\n2\r\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "reported"),
    [
        (EngineError, b"-INDETERMINATE"),
        (Unavailable, b"-CLUSTERDOWN external backend of keyspace 'far': broken"),
    ],
)
def test_failed_backend_write_is_indeterminate_unless_the_backend_was_unavailable(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch, error: type[EngineError], reported: bytes
) -> None:
    def write(*_: object) -> None:
        raise error("broken")

    monkeypatch.setattr(cluster.foreign, "write", write)
    monkeypatch.setattr(cluster.foreign, "commit", write)
    assert cluster.ask("INCR far:a").startswith(reported)


@pytest.mark.slow
@pytest.mark.ci_cases(
    "transactions-raft",
    "transactions-paxos",
    "transactions-gossip",
    "compare-and-set-chain",
    "compare-and-set-quorum",
    "compare-and-set-primary-backup",
)
@pytest.mark.parametrize("kind", ["raft", "chain", "paxos", "quorum", "gossip", "primary-backup"])
def test_migration_to_and_from_every_mode_is_verified_and_drop_leaves_no_rows(
    cluster: BackendCluster, kind: str
) -> None:
    for number in range(9):
        cluster.ask(f"SET far:{number} {number}")
    for args in (f"REPLICATION {kind} REPLICAS 2", f"{ENGINE} SHARDS 2"):
        assert cluster.change(f"ALTER far {args}")["replication"] == args.split()[1]
        compared = [fields["compared"] for _, event, fields in cluster.notes if event == "move switched"]
        assert compared[-1] == 10
        assert cluster.ask("DBSIZE", 2) == b":10\r\n"
    assert cluster.ask("KEYSPACE DROP far DELETE") == OK
    cluster.run(1500)
    assert (cluster.foreign.rows, set(cluster.foreign.fences.values())) == ({}, {ERASED})
    assert not cluster.hosts[1].metadata_group.catalogue.leftovers


@pytest.mark.slow
@pytest.mark.soak_after_first
def test_migration_aborts_if_the_backend_loses_a_key(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(space: Space, rows: Sequence[Row]) -> list[bool]:
        return [True] * len(rows)

    cluster.change("ALTER far REPLICATION raft")
    monkeypatch.setattr(cluster.foreign, "write", write)
    monkeypatch.setattr(cluster.foreign, "commit", lambda *_: [])
    assert cluster.change(f"ALTER far {ENGINE}")["replication"] == "raft"
    assert any(
        "still differs at the destination" in str(fields.get("reason")) for _, _, fields in cluster.notes
    )
    assert cluster.ask("GET far:a") == b"$1\r\n1\r\n"


@pytest.mark.slow
@pytest.mark.ci_cases("compare-and-set")
def test_migration_aborts_and_names_a_key_too_large_for_the_backend(cluster: BackendCluster) -> None:
    cluster.change("ALTER far REPLICATION raft")
    cluster.ask("SETRANGE far:large 100000 x")
    reported = cluster.change(f"ALTER far {ENGINE}")
    assert (reported["replication"], reported["state"]) == ("raft", "active")
    assert "far:large' is too large" in reported["trouble"]


@pytest.mark.slow
@pytest.mark.soak_after_first
def test_wiped_backend_is_an_error_and_not_an_empty_keyspace(cluster: BackendCluster) -> None:
    cluster.foreign.fences.clear()
    cluster.run(2100)
    assert b"backend was emptied" in cluster.ask("KEYSPACE INFO far"), "detected without a client request"
    assert b"backend was emptied" in cluster.ask("GET far:a")
    reported = cluster.change("ALTER far REPLICATION raft")
    assert (reported["replication"], reported["state"]) == ("engine", "active")


@pytest.mark.slow_after_first
@pytest.mark.parametrize("value", [b"", b"junk", b"\x01" + bytes(16) + b"junk", b"\xee" * 40])
def test_corrupt_row_returns_an_error_and_can_be_overwritten(cluster: BackendCluster, value: bytes) -> None:
    place = place_of(b"far:a")
    cluster.rows[place] = Row(place, value, 99)
    assert cluster.ask("HGETALL far:a")[:1] == b"-"
    assert b"far:a" in cluster.ask("KEYS far:*")
    assert cluster.ask("SET far:a 2") == OK


@pytest.mark.slow
@pytest.mark.parametrize(
    ("roots", "held"),
    [
        ([[[], [], None], [[], [], None], [[b"a"], [1], [1]]], 0),
        ([[[b"12345678a", b"12345678b"], [b"1"], None]], 0),
        ([[[b"12345678a"], [b"1"], None]], (1 << 64) - 1),
    ],
)
def test_malformed_hash_row_does_not_crash_the_node(
    cluster: BackendCluster, roots: list[Any], held: int
) -> None:
    place = place_of(b"far:a")
    cluster.rows[place] = Row(
        place, b"\x02" + bytes(16) + msgspec.msgpack.encode([1, 1, roots, None, held]), 99
    )
    assert cluster.ask("DBSIZE") == b":1\r\n"
    assert b"is not in comity's format" in cluster.ask("HSET far:a f v")
    assert "was not written by comity" in cluster.change("ALTER far REPLICATION gossip")["trouble"]


@pytest.mark.slow
@pytest.mark.ci_cases("compare-and-set")
def test_pattern_too_costly_for_a_long_key_fails_only_the_command(cluster: BackendCluster) -> None:
    place = place_of(b"far:" + b"a" * 60_000)
    cluster.rows[place] = Row(place, b"junk", 99)
    assert b"too many character classes" in cluster.ask(f"KEYS far:*{'[ab]' * 500}*")


@pytest.mark.slow
def test_proxied_write_between_two_fenced_listings_executes_once(cluster: BackendCluster) -> None:
    cluster.change("ALTER far REPLICAS 1 NODES 3")
    connection, cluster.delayed = cluster.connect(1), []
    cluster.send(1, connection, ("KEYS", "far:*"), ("INCR", "far:a"), ("KEYS", "far:*"))
    cluster.delayed.pop().failed(Fenced("a move has begun"))
    cluster.turn(3)
    for _ in ("read", "write"):
        engine_call = cluster.delayed.pop()
        engine_call.done(engine_call.call(cluster.foreign))
        cluster.turn(3)
    cluster.delayed.pop().failed(Fenced("it is sealed"))
    cluster.release_calls()
    assert cluster.ask("GET far:a") == b"$1\r\n2\r\n"
    cluster.run(1000)
    first, _, others = cluster.received(1, connection).partition(b"\r\n")
    assert first.startswith(b"-TRYAGAIN")
    assert others == b":2\r\n*1\r\n$5\r\nfar:a\r\n"  # Only the last listing can be sent again.


@pytest.mark.slow
@pytest.mark.soak_after_first
def test_keyspace_with_an_unreachable_backend_can_be_dropped_during_a_migration(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        cluster, "call_backend", lambda _, engine_call: engine_call.failed(Unavailable("gone"))
    )
    assert cluster.change("ALTER far REPLICATION raft")["state"] == "moving"
    began_ns = cluster.now_ns
    assert cluster.ask("KEYSPACE DROP far DELETE") == OK
    assert cluster.ask("SET far:a 2") == OK
    assert cluster.now_ns - began_ns < FENCE_TIMEOUT_NS // 2, "every node knows, so no fence is needed"


@pytest.mark.slow
@pytest.mark.parametrize("reached", [True, False])
def test_partitioned_node_does_not_serve_a_dropped_keyspace(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch, reached: bool
) -> None:
    leader = cluster.elect()
    alone = leader % 3 + 1
    cluster.cut = {pair for node in cluster.hosts for pair in ((node, alone), (alone, node))}
    if not reached:  # An unreachable backend does not block the drop.
        monkeypatch.setattr(
            cluster, "call_backend", lambda _, engine_call: engine_call.failed(Unavailable("gone"))
        )
    assert cluster.ask("KEYSPACE DROP far DELETE", leader) == OK
    assert cluster.ask("SET far:a new", leader) == OK
    assert cluster.ask("GET far:a", alone)[:1] in (b"", b"-")


@pytest.mark.slow
@pytest.mark.soak_after_first
def test_drop_during_a_partition_leaves_other_keyspaces_of_the_backend_usable(
    cluster: BackendCluster,
) -> None:
    cluster.change(f"CREATE other {ENGINE}")
    leader = cluster.elect()
    alone = leader % 3 + 1
    cluster.cut = {pair for node in cluster.hosts for pair in ((node, alone), (alone, node))}
    assert cluster.ask("KEYSPACE DROP other DELETE", leader) == OK
    assert cluster.ask("SET other:a new", leader) == OK
    assert cluster.ask("INCR far:a", leader) == b":2\r\n"
    assert cluster.ask("INCR far:a", alone) == b":3\r\n"


@pytest.mark.slow
@pytest.mark.soak_after_first
def test_expired_keys_are_deleted_from_the_backend_in_the_background(cluster: BackendCluster) -> None:
    for number in range(10):
        cluster.ask(f"SET far:{number} v PX 100")
    cluster.ask("HSET far:hash f v")
    cluster.ask("HPEXPIRE far:hash 100 FIELDS 1 f")
    assert len(cluster.places) == 12
    cluster.run(6000)
    assert len(cluster.places) == 1


@pytest.mark.slow_after_first
def test_restore_adopts_external_data_only_when_replacing_the_old_cluster(cluster: BackendCluster) -> None:
    image, _ = salvage([cluster.hosts[1]], MemoryEngine())
    assert (list(image.shard_maps), list(image.external_keyspaces)) == (["default"], ["far"])
    assert restored_catalogue(image, 1, 1000).groups_of("far")[0].space in cluster.foreign.rows
    image.adopt_external = False
    assert not restored_catalogue(image, 1, 1000).keyspaces


@pytest.mark.slow_after_first
@pytest.mark.parametrize("times", [1, 200])
def test_password_in_a_url_appears_in_neither_error_nor_slowlog(cluster: BackendCluster, times: int) -> None:
    cluster.ask("CONFIG SET slowlog-log-slower-than 0")
    rejection = cluster.ask(
        f"KEYSPACE CREATE other REPLICATION engine URL etcd://me:{'hunter2' * times}@host"
    )
    shown = cluster.ask("SLOWLOG GET")
    assert b"KEYSPACE" in shown
    assert b"hunter2" not in rejection + shown


@pytest.mark.slow
@pytest.mark.ci_cases("compare-and-set")
def test_explain_in_a_transaction_leaves_the_replies_in_order(cluster: BackendCluster) -> None:
    connection = cluster.connect(1)
    cluster.send(1, connection, ("MULTI",), ("KEYSPACE", "EXPLAIN", "far"), ("EXEC",), ("PING",))
    cluster.run(100)
    replies = cluster.received(1, connection).splitlines()
    assert [reply[:4] for reply in replies] == [b"+OK", b"-ERR", b"-EXE", b"+PON"]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("command", ["SET far:a small", "DEL far:a"])
def test_size_of_a_large_value_is_forgotten_once_it_is_gone(cluster: BackendCluster, command: str) -> None:
    router = cluster.hosts[1].router
    assert cluster.ask(f"SET far:a {'x' * (LARGE_VALUE_BYTES + 1)}") == OK
    assert router.key_size(0, b"far:a") > LARGE_VALUE_BYTES
    cluster.ask(command)
    assert router.key_size(0, b"far:a") == 0


@pytest.mark.slow
def test_driver_with_the_scan_headers_of_0_5_lists_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, calls = BackendCluster(), []

    def scan_headers(self, space, keys, most, size, whole):
        calls.append(whole)
        rows = self.scan(space, *keys, most)
        return (row if row.value[:1] in whole else row._replace(value=row.value[:size]) for row in rows)

    monkeypatch.setattr(type(cluster.foreign), "scan_headers", scan_headers)
    monkeypatch.delattr(type(cluster.foreign), "read_headers")
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE}")
    for key, ttl_ms in (("far:kept", 999_999), ("far:gone", 500)):
        cluster.ask(f"HSET {key} field {'v' * 100}")
        assert cluster.ask(f"HPEXPIRE {key} {ttl_ms} FIELDS 1 field") == b"*1\r\n:1\r\n"
    cluster.run(600)
    assert cluster.ask("KEYS far:*") == b"*1\r\n$8\r\nfar:kept\r\n"
    assert calls
    assert all(calls)


def test_write_that_a_slow_backend_keeps_fencing_ends_at_its_deadline(monkeypatch) -> None:
    cluster, calls = BackendQueues(deadline_ms=1000), []
    client, call_ms = Client(cluster, MEMBER), 2 * MAX_GAP_NS // MILLISECOND_NS
    monkeypatch.setattr(cluster, "call_backend", lambda node, call: calls.append((node, call)))
    client.send("SET q:a 1")
    replies, fenced_rounds = b"", 0
    while not replies and fenced_rounds * call_ms < 2000:
        cluster.run(call_ms)
        held, calls[:] = calls[:], []
        for node, call in held:
            call.failed(Fenced("fenced"))
            cluster.turn(node)
        fenced_rounds += 1
        replies = cluster.received(MEMBER, client.connection)
    assert fenced_rounds > 2
    assert replies == PARK_TIMEOUT
