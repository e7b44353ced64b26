"""`comity.open`: an in-process node that uses the same data directory format as a server."""

import asyncio
import shutil
import threading
from pathlib import Path

import pytest
from tests.support.real_nodes import running_node

import comity
from comity.server.embedded.store import ClosedError, CommandError
from comity.server.embedded.txn import Transaction
from comity.server.errors import SettingsError, StartError

pytestmark = pytest.mark.no_processes


def test_data_persists_across_reopen(tmp_path: Path) -> None:
    with comity.open(str(tmp_path / "store")) as store:
        store.set("a", "1")
        assert store.incr("a", 41) == 42
        store.set("gone", "x", expire_ms=1)
        assert store.execute("MSET", b"b", b"\x00\xff", "c", 1.5) == b"OK"
    with comity.open(str(tmp_path / "store")) as store:
        assert store.execute_many([("GET", "a"), ("GET", "b"), ("GET", "c"), ("GET", "none")]) == [
            b"42",
            b"\x00\xff",
            b"1.5",
            None,
        ]
        assert store.delete("a", "b", "none") == 2
        assert store.expire("c", milliseconds=100_000)
        assert not store.expire("none", milliseconds=100_000)
        assert 90_000 < store.execute("PTTL", "c") <= 100_000
        assert store.expire("c", seconds=60)
        assert 50_000 < store.execute("PTTL", "c") <= 60_000
        with pytest.raises(TypeError, match="either seconds or milliseconds"):
            store.expire("c", milliseconds=1, seconds=1)
        with pytest.raises(TypeError, match="name the unit"):
            store.expire("c", 60)
        assert store.get("gone") is None


def test_store_opens_from_a_copy_whose_tables_are_newer_than_its_wal(tmp_path: Path) -> None:
    """The tables know a higher incarnation than the next start chooses."""
    store_path, copy = tmp_path / "store", tmp_path / "copy"
    for count in range(1, 7):
        with comity.open(str(store_path)) as store:
            store.incr("count")
        if count == 1:
            shutil.copytree(store_path, copy, ignore=shutil.ignore_patterns("state"))
    shutil.copytree(store_path / "state", copy / "state")
    with comity.open(str(copy)) as store:
        assert store.incr("count") == 7


def test_rejected_command_raises_and_store_stays_usable(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store:
        store.set("text", "x")
        with pytest.raises(CommandError, match="not an integer") as raised:
            store.incr("text")
        assert raised.value.prefix == "ERR"
        with pytest.raises(CommandError, match="unknown command 'NONE'"):
            store.execute("NONE")
        with pytest.raises(TypeError, match="not bytes, str, int or float"):
            store.execute("SET", "a", None)  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="session"):
            store.execute("multi")
        answers = store.execute_many([("SET", "a", 1), ("INCR", "text"), ("GET", "a")], errors=True)
        assert answers[0] == b"OK"
        assert isinstance(answers[1], CommandError)
        assert answers[2] == b"1"


def test_atomic_batch_applies_all_commands_or_none(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store:
        assert store.execute_many([("SET", "a", 1), ("INCR", "a")], atomic=True) == [b"OK", 2]
        with pytest.raises(CommandError, match="unknown command"):
            store.execute_many([("INCR", "a"), ("NONE",)], atomic=True)
        assert store.get("a") == b"2"
        assert store.execute_many([]) == []


def test_watched_key_changed_elsewhere_aborts_session_transaction(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store, store.session() as session:
        session.execute("WATCH", "a")
        store.set("a", "other")
        session.execute("MULTI")
        assert session.execute("SET", "a", "mine") == b"QUEUED"
        assert session.execute("EXEC") is None
        assert store.get("a") == b"other"


def test_store_is_shared_by_threads_and_event_loops(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store:

        def count() -> None:
            for _ in range(50):
                store.incr("n")

        threads = [threading.Thread(target=count) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

        async def many() -> list[int]:
            return list(await asyncio.gather(*(store.aexecute("INCR", "n") for _ in range(100))))

        assert sorted(asyncio.run(many())) == list(range(201, 301))


def test_pipeline_larger_than_queue_limit_gets_all_replies(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store:
        assert store.execute_many([("INCR", "n")] * 20_000) == list(range(1, 20_001))


def test_closed_store_raises_and_close_is_idempotent(tmp_path: Path) -> None:
    store = comity.open(str(tmp_path), engine="memory")
    store.close()
    store.close()
    assert store.closed
    with pytest.raises(ClosedError):
        store.get("a")


def test_directory_in_use_is_rejected(tmp_path: Path) -> None:
    with comity.open(str(tmp_path / "store")), pytest.raises(StartError, match="is in use by process"):
        comity.open(str(tmp_path / "store"))


def test_unknown_setting_is_rejected_with_suggestion(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="did you mean 'engine'"):
        comity.open(str(tmp_path), engin="memory")


@pytest.mark.processes
def test_directory_is_interchangeable_between_embedded_and_server(tmp_path: Path) -> None:
    with running_node(tmp_path) as node:
        with comity.open(str(node.data)) as store:
            store.set("a", "embedded")
        node.start().ready()
        assert node.call("GET", "a") == b"embedded"
        assert node.call("SET", "b", "served") == b"OK"
        node.kill()
        with comity.open(str(node.data)) as store:
            assert store.execute("MGET", "a", "b") == [b"embedded", b"served"]


def test_keyspaces_are_created_listed_explained_and_dropped(tmp_path: Path) -> None:
    with comity.open(str(tmp_path / "store")) as store:
        store.create_keyspace("carts", "gossip")
        store.create_keyspace(
            "stock", "quorum", consistency="session", replicas=1, options={"conflicts": "siblings"}
        )
        assert store.keyspaces() == [
            {"name": "default", "replication": "raft", "level": "linearizable", "state": "active"},
            {"name": "carts", "replication": "gossip", "level": "causal", "state": "active"},
            {"name": "stock", "replication": "quorum", "level": "session", "state": "active"},
        ]
        assert store.explain("carts")["pacelc"] == "PA/EL"
        assert store.explain("default")["pacelc"] == "PC/EC"
        store.set("carts:1", "x")
        store.set("stock:1", "y")
        assert store.execute("KEYS", "carts:*") == [b"carts:1"]
    with comity.open(str(tmp_path / "store")) as store:
        assert (store.get("carts:1"), store.get("stock:1")) == (b"x", b"y")
        store.drop_keyspace("carts")
        assert [each["name"] for each in store.keyspaces()] == ["default", "stock"]
        assert store.get("carts:1") is None


def test_invalid_keyspace_is_rejected_with_reason(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store:
        for arguments, named, reason in (
            (("x", "nothing"), {}, "unknown replication mode 'nothing'; choose one of: byzantine, chain"),
            (("x", "gossip"), {"consistency": "linearizable"}, "gossip is not linearizable: "),
            (("x", "gossip"), {"replicas": 2}, "cannot place 2 replicas in a cluster of 1 members"),
            (("x", "gossip"), {"replicas": 0}, "REPLICAS must be at least 1"),
            (("x", "quorum"), {"options": {"q": 1}}, "quorum has no option 'q'"),
            (("x:y",), {}, "without ':'"),
            (("default",), {}, "there is a keyspace 'default' already"),
        ):
            with pytest.raises(CommandError) as raised:
                store.create_keyspace(*arguments, **named)
            assert reason in str(raised.value)
        with pytest.raises(CommandError, match="there is no keyspace 'x'; existing keyspaces: default"):
            store.explain("x")
        with pytest.raises(CommandError, match="there is no keyspace 'x'"):
            store.drop_keyspace("x")
        assert len(store.keyspaces()) == 1


def test_configured_keyspaces_exist_after_open(tmp_path: Path) -> None:
    path = str(tmp_path / "store")
    with comity.open(path, keyspace={"carts": {"replication": "gossip"}}) as store:
        assert [each["name"] for each in store.keyspaces()] == ["default", "carts"]
        store.set("carts:1", "x")
    with comity.open(path, keyspace="carts=gossip:causal") as store:
        assert store.get("carts:1") == b"x"
    with pytest.raises(SettingsError, match="configured keyspace 'carts': it is gossip, not chain"):
        comity.open(path, keyspace="carts=chain")
    with pytest.raises(SettingsError, match="cannot place 2 replicas in a cluster of 1 members"):
        comity.open(path, keyspace={"more": {"replicas": 2}})
    with comity.open(path) as store:
        assert store.get("carts:1") == b"x"


def test_cross_keyspace_transaction_retries_on_conflict(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store:
        store.create_keyspace("savings")
        store.set("alice", 100)
        tries = []

        def pay(transaction: Transaction) -> int:
            left = int(transaction.get("alice") or 0) - 30
            tries.append(left)
            if len(tries) < 3:
                store.incr("alice")
            transaction.set("alice", left)
            transaction.execute("INCRBY", "savings:bob", 30)
            return left

        assert store.transact(pay) == 72
        assert tries == [70, 71, 72]
        assert store.execute("MGET", "alice", "savings:bob") == [b"72", b"30"]


def test_failed_transaction_has_no_effect(tmp_path: Path) -> None:
    with comity.open(str(tmp_path), engine="memory") as store:

        def interrupted(transaction: Transaction) -> None:
            transaction.get("bob")
            store.incr("bob")
            transaction.set("alice", 0)

        def backwards(transaction: Transaction) -> None:
            transaction.set("alice", 1)
            transaction.get("alice")

        with pytest.raises(comity.ConflictError):
            store.transact(interrupted, attempts=2)
        with pytest.raises(ValueError, match="read before you write"):
            store.transact(backwards)
        assert store.execute("MGET", "alice", "bob") == [None, b"2"]


@pytest.mark.slow
def test_store_needs_the_stemmer_only_while_it_has_a_stemmed_index(tmp_path, monkeypatch):
    create = "FT.CREATE", "i", "LANGUAGE", "english", "SCHEMA", "t", "TEXT"
    with monkeypatch.context() as patch:
        patch.setattr("comity.server.node.stemmer_problem", lambda: "another stemmer")
        with comity.open(str(tmp_path)) as store, pytest.raises(CommandError, match="lacks the stemmer"):
            store.execute(*create)
    with comity.open(str(tmp_path)) as store:
        store.execute(*create)
    with monkeypatch.context() as patch:
        patch.setattr("comity.server.node.stemmer_problem", lambda: "another stemmer")
        with pytest.raises(StartError, match="stems words, but another stemmer"):
            comity.open(str(tmp_path))
    with comity.open(str(tmp_path)) as store:
        assert store.execute("FT._LIST") == [b"i"]


def test_commands_add_spans_to_the_active_trace(tmp_path):
    from comity.blocks import Trace

    trace = Trace()
    with comity.open(tmp_path, engine="memory") as store:
        store.get("untraced")
        with trace.span("request") as request:
            store.set("key", "text")
            store.execute_many([("GET", "key"), ("LPOP", "key")], atomic=True, errors=True)
        spans = trace.spans[1:]
        assert all(span.parent_id == request.span_id and span.end_time for span in spans)
    found = [(span.operation, span.error) for span in spans]
    assert found == [("comity SET", None), ("comity transaction", "WRONGTYPE")]
