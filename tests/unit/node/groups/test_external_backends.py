"""Keyspaces in a simulated external backend whose calls a test can delay or fail."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.backup.bootstrap import restored_catalogue
from comity.backup.salvage import salvage
from comity.formats.versions import Formats
from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.contract import ERASED, EngineError, Fenced, Row, Space, Unavailable, place_of
from comity.store.engines.memory import MemoryEngine

ENGINE = "REPLICATION engine URL simulated://engine"
OK = b"+OK\r\n"


class Far(Cluster):
    held: list[EngineCall] | None = None
    """The backend calls of node 3 that are being delayed, or None if calls run immediately."""

    def errand(self, node: int, errand: EngineCall) -> None:
        if node == 3 and self.held is not None:
            self.held.append(errand)
        else:
            super().errand(node, errand)

    def let_go(self) -> None:
        held, self.held = self.held or [], None
        for errand in held:
            self.errand(3, errand)
        self.turn(3)
        self.run(200)

    def ask(self, words: str, node: int = 1) -> bytes:
        return self.call(node, tuple(words.split()), within_ms=6000)

    def change(self, words: str) -> dict[str, Any]:
        self.ask(f"KEYSPACE {words}")
        self.run(1500)
        found: dict[str, Any] = json.loads(self.ask("KEYSPACE INFO far").partition(b"\r\n")[2])
        return found

    @property
    def rows(self) -> dict[bytes, Row]:
        return self.foreign.rows[self.hosts[1].control.catalogue.groups_of("far")[0].space]


@pytest.fixture
def far() -> Far:
    cluster = Far()
    cluster.elect()
    assert cluster.ask("SET far:a 1") == OK
    cluster.change(f"CREATE far {ENGINE}")
    assert cluster.ask("GET far:a", 3) == b"$1\r\n1\r\n"
    return cluster


def test_write_delayed_past_the_cutover_executes_at_the_new_location(far: Far) -> None:
    connection, far.held = far.connect(3), []
    far.send(3, connection, ("SET", "far:a", "late"))
    assert far.change("ALTER far REPLICATION raft")["replication"] == "raft"
    assert far.ask("GET far:a") == b"$1\r\n1\r\n"
    far.let_go()
    assert far.received(3, connection) == OK
    assert far.ask("GET far:a") == b"$4\r\nlate\r\n"


def test_read_does_not_share_a_backend_call_that_began_before_it(far: Far) -> None:
    first, second, far.held = far.connect(3), far.connect(3), []
    far.send(3, first, ("GET", "far:a"))
    early = far.held.pop()
    rows = early.call(far.foreign)
    assert far.ask("SET far:a 2") == OK
    far.send(3, second, ("GET", "far:a"))
    early.done(rows)
    far.let_go()
    assert (far.received(3, first), far.received(3, second)) == (b"$1\r\n1\r\n", b"$1\r\n2\r\n")


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (EngineError, b"-INDETERMINATE"),
        (Unavailable, b"-CLUSTERDOWN external backend of keyspace 'far': broken"),
    ],
)
def test_failed_backend_write_is_indeterminate_unless_the_backend_was_unavailable(
    far: Far, monkeypatch: pytest.MonkeyPatch, error: type[EngineError], told: bytes
) -> None:
    def write(*_: object) -> None:
        raise error("broken")

    monkeypatch.setattr(far.foreign, "write", write)
    assert far.ask("INCR far:a").startswith(told)


@pytest.mark.parametrize("kind", ["raft", "chain", "paxos", "quorum", "gossip", "primary-backup"])
def test_migration_to_and_from_every_mode_is_verified_and_drop_leaves_no_rows(far: Far, kind: str) -> None:
    for number in range(9):
        far.ask(f"SET far:{number} {number}")
    for words in (f"REPLICATION {kind} REPLICAS 2", f"{ENGINE} SHARDS 2"):
        assert far.change(f"ALTER far {words}")["replication"] == words.split()[1]
        compared = [fields["compared"] for _, event, fields in far.notes if event == "move switched"]
        assert compared[-1] == 10
        assert far.ask("DBSIZE", 2) == b":10\r\n"
    assert far.ask("KEYSPACE DROP far DELETE") == OK
    far.run(1500)
    assert (far.foreign.rows, set(far.foreign.fences.values())) == ({}, {ERASED})
    assert not far.hosts[1].control.catalogue.leftovers


def test_migration_aborts_if_the_backend_loses_a_key(far: Far, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(space: Space, rows: Sequence[Row]) -> list[bool]:
        return [True] * len(rows)

    far.change("ALTER far REPLICATION raft")
    monkeypatch.setattr(far.foreign, "write", write)
    assert far.change(f"ALTER far {ENGINE}")["replication"] == "raft"
    assert any("still differs at the destination" in str(fields.get("reason")) for _, _, fields in far.notes)
    assert far.ask("GET far:a") == b"$1\r\n1\r\n"


def test_migration_aborts_and_names_a_key_too_large_for_the_backend(far: Far) -> None:
    far.change("ALTER far REPLICATION raft")
    far.ask("SETRANGE far:large 100000 x")
    told = far.change(f"ALTER far {ENGINE}")
    assert (told["replication"], told["state"]) == ("raft", "active")
    assert "far:large' is too large" in told["trouble"]


def test_wiped_backend_is_an_error_and_not_an_empty_keyspace(far: Far) -> None:
    far.foreign.fences.clear()
    far.run(2100)
    assert b"backend was emptied" in far.ask("KEYSPACE INFO far"), "before any client has asked"
    assert b"backend was emptied" in far.ask("GET far:a")
    told = far.change("ALTER far REPLICATION raft")
    assert (told["replication"], told["state"]) == ("engine", "active")


@pytest.mark.parametrize("value", [b"", b"junk", b"\x01" + bytes(16) + b"junk", b"\xee" * 40])
def test_corrupt_row_returns_an_error_and_can_be_overwritten(far: Far, value: bytes) -> None:
    place = place_of(b"far:a")
    far.rows[place] = Row(place, value, 99)
    assert far.ask("HGETALL far:a")[:1] == b"-"
    assert b"far:a" in far.ask("KEYS far:*")
    assert far.ask("SET far:a 2") == OK


@pytest.mark.parametrize(
    ("roots", "held"),
    [
        ([[[], [], None], [[], [], None], [[b"a"], [1], [1]]], 0),
        ([[[b"12345678a", b"12345678b"], [b"1"], None]], 0),
        ([[[b"12345678a"], [b"1"], None]], (1 << 64) - 1),
    ],
)
def test_malformed_hash_row_does_not_crash_the_node(far: Far, roots: list[Any], held: int) -> None:
    place = place_of(b"far:a")
    far.rows[place] = Row(place, b"\x02" + bytes(16) + msgspec.msgpack.encode([1, 1, roots, None, held]), 99)
    assert far.ask("DBSIZE") == b":1\r\n"
    assert b"is not in comity's format" in far.ask("HSET far:a f v")
    assert "was not written by comity" in far.change("ALTER far REPLICATION gossip")["trouble"]


def test_pattern_too_costly_for_a_long_key_fails_only_the_command(far: Far) -> None:
    place = place_of(b"far:" + b"a" * 60_000)
    far.rows[place] = Row(place, b"junk", 99)
    assert b"too many character classes" in far.ask(f"KEYS far:*{'[ab]' * 500}*")


def test_proxied_write_between_two_fenced_listings_executes_once(far: Far) -> None:
    far.change("ALTER far REPLICAS 1 NODES 3")
    connection, far.held = far.connect(1), []
    far.send(1, connection, ("KEYS", "far:*"), ("INCR", "far:a"), ("KEYS", "far:*"))
    far.held.pop().failed(Fenced("a move has begun"))
    far.turn(3)
    for _ in ("read", "write"):
        errand = far.held.pop()
        errand.done(errand.call(far.foreign))
        far.turn(3)
    far.held.pop().failed(Fenced("it is sealed"))
    far.let_go()
    assert far.ask("GET far:a") == b"$1\r\n2\r\n"


def test_keyspace_with_an_unreachable_backend_can_be_dropped_during_a_migration(
    far: Far, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(far, "errand", lambda _, errand: errand.failed(Unavailable("gone")))
    assert far.change("ALTER far REPLICATION raft")["state"] == "moving"
    assert far.ask("KEYSPACE DROP far DELETE") == OK
    assert far.ask("SET far:a 2") == OK


@pytest.mark.parametrize("reached", [True, False])
def test_partitioned_node_does_not_serve_a_dropped_keyspace(
    far: Far, monkeypatch: pytest.MonkeyPatch, reached: bool
) -> None:
    leader = far.elect()
    alone = leader % 3 + 1
    far.cut = {pair for node in far.hosts for pair in ((node, alone), (alone, node))}
    if not reached:  # An unreachable backend does not block the drop.
        monkeypatch.setattr(far, "errand", lambda _, errand: errand.failed(Unavailable("gone")))
    assert far.ask("KEYSPACE DROP far DELETE", leader) == OK
    assert far.ask("SET far:a new", leader) == OK
    assert far.ask("GET far:a", alone)[:1] in (b"", b"-")


def test_expired_keys_are_deleted_from_the_backend_in_the_background(far: Far) -> None:
    for number in range(10):
        far.ask(f"SET far:{number} v PX 100")
    far.ask("HSET far:hash f v")
    far.ask("HPEXPIRE far:hash 100 FIELDS 1 f")
    assert len(far.rows) == 12
    far.run(6000)
    assert len(far.rows) == 1


def test_restore_adopts_external_data_only_when_replacing_the_old_cluster(far: Far) -> None:
    image, _ = salvage([far.hosts[1]], MemoryEngine())
    assert (list(image.shard_maps), list(image.external)) == (["default"], ["far"])
    assert restored_catalogue(image, 1, 1000).groups_of("far")[0].space in far.foreign.rows
    image.adopt_external = False
    assert not restored_catalogue(image, 1, 1000).keyspaces


def test_external_backends_require_finalize() -> None:
    cluster = Far(formats=Formats(1, 6))
    cluster.elect()
    cluster.run(500)
    assert b"comity upgrade finalize" in cluster.ask(f"KEYSPACE CREATE far {ENGINE}")


@pytest.mark.parametrize("times", [1, 200])
def test_password_in_a_url_appears_in_neither_error_nor_slowlog(far: Far, times: int) -> None:
    far.ask("CONFIG SET slowlog-log-slower-than 0")
    refusal = far.ask(f"KEYSPACE CREATE other REPLICATION engine URL etcd://me:{'hunter2' * times}@host")
    shown = far.ask("SLOWLOG GET")
    assert b"KEYSPACE" in shown
    assert b"hunter2" not in refusal + shown


def test_explain_in_a_transaction_leaves_the_replies_in_order(far: Far) -> None:
    connection = far.connect(1)
    far.send(1, connection, ("MULTI",), ("KEYSPACE", "EXPLAIN", "far"), ("EXEC",), ("PING",))
    far.run(100)
    replies = far.received(1, connection).splitlines()
    assert [reply[:4] for reply in replies] == [b"+OK", b"-ERR", b"-EXE", b"+PON"]
