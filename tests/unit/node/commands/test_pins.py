"""COMITY.PIN keeps a connection's commands out of any other keyspace."""

import pytest
from tests.support.memory_client import OK, Client, started

pytestmark = pytest.mark.slow
PIN = ["COMITY.PIN", ""]


def is_replaced(reply) -> bool:
    return isinstance(reply, str) and reply.startswith("REPLACED")


@pytest.mark.soak_after_first
@pytest.mark.parametrize("layout", ["SHARDS 1", "SHARDS 3", "SHARDS 2 NODES 1,2"])
def test_pinned_writes_at_a_node_that_misses_a_swap_never_reach_the_other_keyspace(layout):
    cluster = started()
    admin = Client(cluster, 1, database=1)
    assert admin.pipeline(f"KEYSPACE CREATE :db1 {layout}", "KEYSPACE CREATE :db2", "SET k v") == [OK] * 3
    pipelines = [
        ["SET a v"],
        [f"SET k{number} v" for number in range(20)],
        ["MSET b v c v d v e v"],
        ["CLIENT ONCE tool 1 MSET f v g v h v i v"],
        ["FT.CREATE i SCHEMA n TAG"],
    ]
    writers = [Client(cluster, 3, database=1) for _ in pipelines]
    for writer in writers:
        writer(PIN)
    cluster.cut |= {(1, 3), (3, 1), (2, 3), (3, 2)}
    assert admin("SWAPDB 1 2", within_ms=10_000) == OK
    for writer, commands in zip(writers, pipelines, strict=True):
        writer.send(*commands)
    cluster.run(5)
    cluster.cut.clear()
    for writer, commands in zip(writers, pipelines, strict=True):
        assert OK not in writer.receive(len(commands), 10_000)
        assert is_replaced(writer("SET late v"))
    assert admin.pipeline("KEYS *", "FT._LIST") == [[], []]


@pytest.mark.parametrize(("name", "how"), [(":db1", "DELETE"), ("a", "DELETE"), ("a", "KEEP")])
def test_pin_outlasts_a_migration_but_not_a_drop_even_on_a_new_connection(name, how):
    cluster, database = started(1), int(name == ":db1")
    admin, writer, later = (Client(cluster, database=database) for _ in range(3))
    pin = PIN if database else ["COMITY.PIN", name]
    identity = writer(pin)
    for each in (f"CREATE {name}", f"ALTER {name} SHARDS 2", "CREATE b", "DROP b DELETE"):
        assert admin(f"KEYSPACE {each}") == writer("SET a:k v") == OK
    for each in (f"DROP {name} {how}", f"CREATE {name}"):
        assert admin(f"KEYSPACE {each}") == OK
        cluster.run(500)
    assert is_replaced(writer("SET a:new v"))
    assert all(map(is_replaced, later.pipeline([*pin, identity], "SET a:new v")))
    assert writer.pipeline("RESET", f"SELECT {database}", "EXISTS a:new") == [b"RESET", OK, 0]
