"""A command at a backend's limit, or on damaged or expired rows, takes effect whole or not at all."""

import json

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster
from tests.support.memory_client import OK, Client, started
from tests.support.waiting import run_until

from comity.node.groups.external.draft import WATCH_LIFETIME_MS
from comity.node.groups.external.layout import CLIENTS, NODES, WATCHES
from comity.protocols.engine.contract import PLACE_BYTES, VALUES, Row, place_of
from comity.simulator.runtime.external_backend import SimulatedEngine
from comity.units import MILLISECOND_NS

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000


class StrictEngine(SimulatedEngine):
    """Also checks the sizes that it has declared. As a subclass, it is not asked for headers."""

    def commit(self, space, commit):
        assert commit.size_bytes <= self.abilities.transaction_bytes
        self.check(commit.rows)
        return super().commit(space, commit)

    def write(self, space, rows):
        assert sum(len(row.value or b"") for row in rows) <= self.abilities.value_bytes
        self.check(rows)
        return super().write(space, rows)

    def check(self, rows):
        for row in rows:
            assert len(row.place) <= PLACE_BYTES + self.abilities.key_bytes
            assert len(row.value or b"") <= self.abilities.value_bytes


def connected(**abilities):
    cluster = started(1, BackendCluster)
    cluster.foreign = StrictEngine()
    cluster.foreign.abilities = StrictEngine.abilities._replace(**abilities)
    cluster.migrate(f"CREATE far {ENGINE} SHARDS 1")
    return cluster, Client(cluster)


def set_new(count, size):
    return ["MSETNX", *[word for at in range(count) for word in (f"far:{at}", "x" * size)]]


LIMITS = {
    # The abilities, the command of each size, the sizes to try, and one that must be accepted.
    "rows": ({"transaction_rows": 10}, lambda size: set_new(size, 1), range(7, 13), 10),
    "bytes": ({"transaction_bytes": 3000}, lambda size: set_new(3, size), range(880, 1000, 4), 900),
    "key": ({}, lambda size: ["SET", "far:".ljust(size, "x"), 1], range(199, 203), 200),
    "element": ({}, lambda size: ["RPUSH", "far:q", *range(500), "x" * size], [60_000, 70_000], 60_000),
    "value without transactions": (
        {"value_bytes": 1000, "transaction_rows": 0, "transaction_bytes": 0, "collection_bytes": 0},
        lambda size: ["APPEND", "far:a", "x" * size],
        range(980, 986),
        983,
    ),
}


@pytest.mark.parametrize("limit", LIMITS)
def test_command_works_up_to_a_limit_and_changes_nothing_beyond_it(limit):
    abilities, command_of, sizes, fitting = LIMITS[limit]
    (cluster, client), refused = connected(**abilities), []
    for size in sizes:
        if isinstance(reply := client(command_of(size)), str):
            assert "too large" in reply or "more than the" in reply
            refused.append(size)
        assert bool(cluster.places) == (size not in refused)
        for key in client("KEYS far:*"):
            assert client(["DEL", key]) == 1
    assert fitting < refused[0]
    assert refused == [size for size in sizes if size >= refused[0]]


def test_collection_above_a_lowered_limit_can_change_but_not_grow():
    cluster, client = connected()
    assert client(["RPUSH", "far:q", *range(1000)]) == 1000
    cluster.foreign.abilities = cluster.foreign.abilities._replace(collection_bytes=2000)
    cluster.kill(1)
    cluster.start(1)
    cluster.elect()
    client = Client(cluster)
    assert "per collection" in client("RPUSH far:q x")
    assert client("LSET far:q 0 x") == OK
    assert client("LPOP far:q") == b"x"


def test_refusals_that_need_no_backend_call_do_not_stall_a_pipeline():
    _, client = connected(value_bytes=1000)
    replies = client.pipeline(*[["SET", "far:a", "x" * 1001]] * 20, "INCR far:a", within_ms=30)
    assert replies[20:] == [1]


def test_read_of_more_nodes_than_a_snapshot_can_name_succeeds(monkeypatch):
    monkeypatch.setattr("comity.node.groups.external.executor.CHEAP_COLLECTION_BYTES", 0)
    monkeypatch.setattr("comity.node.groups.external.executor.MAX_LEAF_BYTES", 0)
    (_, client), elements = connected(transaction_rows=12), [b"%d" % at for at in range(2000)]
    for start in range(0, len(elements), 100):
        assert client(["RPUSH", "far:q", *elements[start : start + 100]]) == start + 100
    assert client("LRANGE far:q 0 -1") == elements


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (f"{ENGINE} OPTION in_flight 0", "1 to 8"),
        (f"{ENGINE} OPTION in_flight 9", "1 to 8"),
        ("REPLICATION engine URL no-scheme", "must look like"),
    ],
)
def test_unusable_option_is_refused(options, error):
    assert error in Client(started(1))(f"KEYSPACE CREATE far {options}")


@pytest.mark.parametrize("damage", [None, b"junk"])
def test_collection_with_a_damaged_node_is_neither_used_nor_migrated_until_it_is_repaired(damage):
    cluster, client = connected()
    script = ["EVAL", "return #redis.call('LRANGE', KEYS[1], 0, -1)", 1, "far:q"]
    assert client(["RPUSH", "far:q", *range(500)]) == 500
    node = cluster.rows.pop(min(place for place in cluster.rows if place.startswith(NODES)))
    if damage:
        cluster.rows[node.place] = node._replace(value=damage)
    assert cluster.change("ALTER far REPLICATION raft")["replication"] == "engine"
    for command in ("LRANGE far:q 0 -1", "LREM far:q 0 250", script):
        assert "not in comity's format" in client(command)
    cluster.rows[node.place] = node
    assert client(script) == 500


def test_damaged_row_is_overwritten_even_if_its_batch_has_read_it():
    (cluster, client), place = connected(), place_of(b"far:a")
    cluster.rows[place] = Row(place, b"junk", 99)
    assert client.pipeline("SET far:a 1", "INCR far:a") == [OK, 2]


def test_watch_that_deletes_an_expired_field_does_not_abort_its_own_transaction():
    cluster, client = connected()
    assert client.pipeline("HSET far:h a 1 b 2", "HPEXPIRE far:h 10 FIELDS 1 a") == [2, [1]]
    cluster.run(20)
    assert client("WATCH far:h") == OK
    assert client.pipeline("MULTI", "HINCRBY far:h b 1", "EXEC")[-1] == [3]


@pytest.mark.parametrize("write", ["INCR far:n", ["EVAL", "return redis.call('INCR', KEYS[1])", 1, "far:n"]])
@pytest.mark.parametrize("removal", ["DEL far:w", "PEXPIRE far:w 1", "RENAME far:w far:other"])
def test_later_watch_does_not_hide_that_a_missing_key_has_existed(removal, write):
    cluster, first = connected()
    second = Client(cluster)
    assert first("WATCH far:w") == OK
    second.pipeline("SET far:w 1", removal)
    assert second("WATCH far:w") == OK
    assert [each.pipeline("MULTI", write, "EXEC")[-1] for each in (first, second)] == [None, [1]]


@pytest.mark.parametrize("has_own_expiry", [False, True])
def test_sweep_deletes_old_watches_and_divided_collections_but_no_recent_reply(has_own_expiry):
    cluster, client = connected(expiry=has_own_expiry)
    cluster.foreign.answer_rows, once = 100, "CLIENT ONCE me 1 INCR far:n"
    client.pipeline(["RPUSH", "far:q", *range(500)], "EXPIRE far:q 60", once)
    client.pipeline(["WATCH", *[f"far:{at}" for at in range(20)]], "UNWATCH")
    assert {place[:1] for place in cluster.places} >= {WATCHES, NODES}
    cluster.wall_ms += WATCH_LIFETIME_MS
    cluster.now_ns += WATCH_LIFETIME_MS * MILLISECOND_NS
    run_until(cluster.run, lambda: len(cluster.places) <= 2, "the sweep", 20_000)
    assert {place[:1] for place in cluster.places} == {CLIENTS, VALUES}
    assert client(once) == 1


def test_sweep_deletes_old_restore_checks_from_a_backend_without_transactions():
    cluster, client = connected(transaction_rows=0, transaction_bytes=0, collection_bytes=0)
    client.pipeline("HELLO 3", "CLIENT TRACKING ON BCAST", "GET far:missing")
    run_until(cluster.run, lambda: cluster.places, "the row of the restore check", 20_000)
    client("CLIENT TRACKING OFF")
    cluster.run(1000)
    cluster.wall_ms += DAY_MS
    cluster.now_ns += DAY_MS * MILLISECOND_NS
    run_until(cluster.run, lambda: not cluster.places, "the sweep", 20_000)


def test_fence_is_reported_as_trouble_only_if_it_lasts(monkeypatch):
    cluster, client = connected()
    commit = cluster.foreign.commit

    def fence_first(space, changes):
        cluster.foreign.fence(space._replace(epoch=space.epoch + 100))
        return commit(space, changes)

    monkeypatch.setattr(cluster.foreign, "commit", fence_first)  # Between the read and the write of a check.
    for is_working in (True, False):
        cluster.run(11_000)
        backend = json.loads(client("KEYSPACE INFO far"))["backend"]
        assert backend["readable"] == backend["writable"] == is_working
