"""A numbered database in an external backend serves what applications send, or says why it cannot."""

import json

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.keyspaces.destructive_events import log_of
from comity.protocols.engine.contract import Abilities

pytestmark = pytest.mark.slow

LIBRARY = "#!lua name=l\nredis.register_function('f', function(keys) return redis.call('INCR', keys[1]) end)"
FILL = ["DEL l sorted", "MSET a 1 b 2 w_1 9 w_2 3", "RPUSH l 1 2"]


def script(*commands: str) -> tuple[str, str, int]:
    calls = [f"reply = redis.call({', '.join(map(repr, each.split()))})" for each in commands]
    return "EVAL", f"local reply {' '.join(calls)} return reply", 0


def in_every_form(*commands: str) -> list[list]:
    return [list(commands), ["MULTI", *commands, "EXEC"], [script(*commands)]]


def started(**options: object) -> BackendCluster:
    cluster = BackendCluster(2, **options)
    cluster.elect()
    cluster.run(500)
    return cluster


@pytest.fixture(scope="module")
def cluster() -> BackendCluster:
    """Database 1 had three shards before it moved to a backend that only node 2 calls. 2 is in Raft."""
    cluster = started()
    for step in (":db2 SHARDS 1", ":db1 SHARDS 3", f":db1 {ENGINE} SHARDS 1 REPLICAS 1 NODES 2"):
        cluster.migrate(f"ALTER {step}")
    cluster.pipe(("FUNCTION", "LOAD", LIBRARY))
    return cluster


def test_flushes_are_one_event_unless_the_backend_was_written_in_between(cluster: BackendCluster) -> None:
    for write in in_every_form("SET a 1"):
        assert b"\n-" not in cluster.pipe("SELECT 1", "FLUSHDB", *write, "FLUSHDB", "FLUSHDB")
        cluster.run(60)
        log = log_of(cluster.hosts[1].metadata_group.catalogue)
        assert log.events[-1].number == log.last_number - 1, write


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2])
def test_replies_are_those_of_a_database_in_raft(cluster: BackendCluster, node: int) -> None:
    cluster.send(1, subscriber := cluster.connect(1), ("SUBSCRIBE", "news"))
    cluster.run(20)
    cluster.received(1, subscriber)
    for commands in (
        *in_every_form("FLUSHDB", "SET z 1", "DBSIZE"),
        ["FLUSHALL", "DBSIZE"],
        *in_every_form("SCAN 0 MATCH a COUNT 100"),
        *in_every_form("SORT l BY w_* GET w_* STORE sorted", "COPY sorted l REPLACE", "LRANGE l 0 -1"),
        *in_every_form("INCR a", "PUBLISH news x"),
        ["FCALL f 1 a", ("EVAL", "return 1", 0), "WATCH a b", "MULTI", script("INCR a"), "EXEC"],
    ):
        external, raft = (cluster.pipe(f"SELECT {number}", *FILL, *commands, node=node) for number in (1, 2))
        assert external == raft, commands
        assert b"\n-" not in external, commands
    cluster.run(20)
    assert cluster.received(1, subscriber).count(b"message") == 6


def test_commands_on_several_databases_are_refused(cluster: BackendCluster) -> None:
    for source, target in ((1, 2), (2, 1)):
        for commands in (
            *in_every_form(f"MOVE a {target}"),
            *in_every_form("FLUSHALL")[1:],
            [f"COPY a c DB {target}"],
        ):
            reply = cluster.pipe(f"SELECT {source}", *FILL, *commands)
            assert b"-CROSSSLOT keyspace ':db1' (engine) is in an external backend" in reply
    assert cluster.pipe("SWAPDB 1 2").startswith(b"-ERR database 1 (engine) cannot be swapped")


def explained(cluster: BackendCluster) -> tuple[list[str], str]:
    """Return the supported commands of database 1, and the text of its explanation in one line."""
    fields = json.loads(cluster.ask("KEYSPACE EXPLAIN :db1 JSON").partition(b"\r\n")[2])
    return fields["commands"]["possible"], " ".join(cluster.ask("KEYSPACE EXPLAIN :db1").decode().split())


def test_explain_says_what_several_shards_cost() -> None:
    cluster = started()
    cluster.migrate(f"ALTER :db1 {ENGINE} SHARDS 2")
    assert b"-CROSSSLOT" in cluster.pipe("SELECT 1", *FILL)
    assert "with 2 shards, a transaction" in explained(cluster)[1]
    cluster.migrate("ALTER :db1 SHARDS 1")
    assert b"\n-" not in cluster.pipe("SELECT 1", *FILL)
    commands, text = explained(cluster)
    assert {"MULTI", "RENAME", "MSET"} <= set(commands)
    assert "CROSSSLOT" not in text


def test_explain_says_why_there_are_no_transactions() -> None:
    cluster = started()
    cluster.foreign.abilities = Abilities(*cluster.foreign.abilities[:7])
    cluster.migrate(f"ALTER :db1 {ENGINE}")
    commands, text = explained(cluster)
    assert {"MULTI", "RENAME", "MSET", "INCR"} & set(commands) == {"INCR"}
    assert "the driver cannot" in text


@pytest.mark.slow
def test_sort_does_not_take_the_keys_of_other_groups_for_missing() -> None:
    cluster = BackendCluster()
    cluster.elect()
    cluster.migrate(f"CREATE far {ENGINE} SHARDS 2")
    cluster.pipe("RPUSH far:{a}l 1 2", "MSET far:{a}1 x far:{a}2 y")
    for pattern in ("far:*", "near:*"):
        for sort in (f"SORT far:{{a}}l GET {pattern}", f"SORT_RO far:{{a}}l BY {pattern}"):
            assert cluster.pipe(sort).startswith(b"-CROSSSLOT")
            assert b"-CROSSSLOT" in cluster.pipe("MULTI", sort, "EXEC")
    assert cluster.pipe("SORT far:{a}l BY nosort GET far:{a}* GET #").split()[2::2] == b"x 1 y 2".split()
