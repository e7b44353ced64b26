"""Transactions, scripts, MOVE and COPY across numbered databases."""

import pytest
from tests.support.memory_client import OK, Client, started

from comity.store.commands import two_phase
from comity.store.engines.memory import MemoryEngine
from comity.store.execution import execute
from comity.store.machine.state_machine import StateMachine
from comity.store.old_formats import WITH_ENTRY_FORMATS, WITH_GROUP_LOCKS

SAME = "ERR source and destination objects are the same"
OUT_OF_RANGE = "ERR DB index is out of range"


@pytest.fixture(scope="module")
def cluster():
    cluster = started()
    admin = Client(cluster)
    assert admin("KEYSPACE CREATE :db2 PARTITION hash SHARDS 2") == OK
    assert admin("KEYSPACE CREATE :db3 REPLICAS 1 NODES 3") == OK
    assert Client(cluster, 1, 1)("SET k v") == OK
    cluster.run(500)
    return cluster


@pytest.fixture
def client(cluster):
    client = Client(cluster, 2)
    assert client("FLUSHALL") == OK
    return client


def get(cluster, database, key="k"):
    return Client(cluster, 1, database)(f"GET {key}")


def transaction(client, *commands):
    return client.pipeline("MULTI", *commands, "EXEC")[-1]


def evaluate(client, text, *rest):
    client.cluster.send(client.node, client.connection, ("EVAL", text, *(rest or (0,))))
    return client.receive()[0]


@pytest.mark.parametrize("database", [1, 2, 3], ids=["one group", "sharded", "no local replica"])
def test_transaction_writes_to_two_databases_and_keeps_its_selection(cluster, client, database):
    replies = transaction(client, "SET k zero", f"SELECT {database}", "SET k other", "SELECT 99", "GET k")
    assert replies[:3] + replies[4:] == [OK, OK, OK, b"other"]
    assert str(replies[3]) == OUT_OF_RANGE
    assert (client("GET k"), get(cluster, 0)) == (b"other", b"zero")


def test_transaction_creates_the_database_that_it_selects(cluster, client):
    assert transaction(client, "SELECT 7", "SET k seven", "DBSIZE") == [OK, OK, 1]
    assert (get(cluster, 7), get(cluster, 0)) == (b"seven", None)


@pytest.mark.parametrize("command", ["SET k 1", "MOVE k 2"])
def test_watch_stays_with_its_database_across_select(cluster, client, command):
    assert client.pipeline("WATCH w", "SELECT 1") == [OK, OK]
    assert Client(cluster, 1, 1)("SET w 1") == OK
    assert transaction(client, command) is not None
    assert client.pipeline("SELECT 0", "WATCH w", "SELECT 1") == [OK] * 3
    assert Client(cluster, 1, 0)("SET w 1") == OK
    assert transaction(client, command, "SELECT 0") is None
    assert client.pipeline("SET where 1", "SELECT 1", "GET where")[-1] == b"1"


def test_transaction_flushes_and_counts_several_databases(cluster, client):
    assert transaction(client, "SET k 0", "SELECT 1", "SET k 1", "SELECT 2", "MSET a 1 b 1 c 1 d 1")
    replies = transaction(client, "FLUSHDB", "SELECT 1", "SET j 1", "DBSIZE", "SELECT 0", "KEYS *")
    assert replies == [OK, OK, OK, 2, OK, [b"k"]]
    assert Client(cluster, 1, 2)("DBSIZE") == 0
    assert transaction(client, "FLUSHALL", "SET after 1") == [OK, OK]
    assert [Client(cluster, 1, database)("DBSIZE") for database in (0, 1)] == [1, 0]


def sizes(cluster):
    return [Client(cluster, 1, database)("DBSIZE") for database in range(4)]


def fill(cluster):
    for database in range(4):
        assert Client(cluster, 1, database)("MSET a 1 b 1 c 1 k 1") == OK


@pytest.mark.parametrize("database", [0, 1, 2, 3])
def test_flushall_in_a_script_keeps_only_the_later_writes(cluster, client, database):
    fill(cluster)
    script = """
        local before = redis.call('GET', 'a')
        redis.call('SET', 'early', 1)
        redis.call('FLUSHALL')
        return {before, redis.call('EXISTS', 'a', 'b', 'early'), redis.call('INCR', 'k')}"""
    assert evaluate(Client(cluster, 2, database), script, 4, "a", "b", "early", "k") == [b"1", 0, 1]
    assert sizes(cluster) == [int(each == database) for each in range(4)]
    assert get(cluster, database) == b"1"


def test_flushdb_in_a_script_empties_only_the_selected_database(cluster, client):
    fill(cluster)
    script = "for _, db in ipairs(ARGV) do redis.call('SELECT', db) redis.call('FLUSHDB', 'async') end"
    assert evaluate(client, script, 0, 2, 12) is None
    assert sizes(cluster) == [4, 4, 0, 4]
    assert "syntax" in evaluate(client, "return redis.call('FLUSHALL', 'now')")
    assert "read-only" in client("EVAL_RO return(redis.call('flushall')) 0")
    assert sizes(cluster) == [4, 4, 0, 4]


def test_flushall_in_a_script_spares_marked_keyspaces(cluster, client):
    assert client("KEYSPACE CREATE named SPAREDFROM all") == OK
    assert client.pipeline("SET named:k 1", "SET k 1") == [OK, OK]
    script = "redis.call('FLUSHALL') return redis.call('MGET', KEYS[1], KEYS[2])"
    assert evaluate(client, script, 2, "k", "named:k") == [None, b"1"]
    assert client.pipeline("GET k", "DEL named:k") == [None, 1]


def test_transaction_combines_a_flush_with_move(cluster, client):
    fill(cluster)
    assert transaction(client, "FLUSHALL", "SET k new", "MOVE k 1") == [OK, OK, 1]
    assert (sizes(cluster), get(cluster, 1)) == ([0, 1, 0, 0], b"new")


@pytest.mark.parametrize(
    ("command", "entry_format", "blocked"),
    [
        (b"FLUSHDB", WITH_GROUP_LOCKS, (True, True)),
        (b"DBSIZE", WITH_GROUP_LOCKS, (False, True)),
        (b"FLUSHDB", WITH_ENTRY_FORMATS, (False, False)),
    ],
)
def test_prepared_command_on_all_keys_locks_its_group(command, entry_format, blocked):
    context = StateMachine(0, MemoryEngine()).context
    context.format = entry_format
    vote = execute(context, two_phase.encode_prepare((1, 1, 1), [0, 1], 0, [], [[command]]))
    assert vote[:1] == b"$"
    assert tuple(context.txns.blocks([b"any"], writes) for writes in (False, True)) == blocked
    execute(context, two_phase.encode_decide((1, 1, 1), [0, 1], True, 0))
    assert not context.txns.blocks([b"any"], writes=True)


@pytest.mark.parametrize("database", [1, 2, 3])
def test_move_keeps_the_value_and_its_expiry(cluster, client, database):
    assert client.pipeline("SET k v EX 100", f"MOVE k {database}", f"MOVE k {database}") == [OK, 1, 0]
    target = Client(cluster, 1, database)
    assert target("GET k") == b"v"
    assert 90 < target("TTL k") <= 100
    assert client.pipeline("SET k new", f"MOVE k {database}", "GET k") == [OK, 0, b"new"]


def test_move_transfers_a_large_collection_and_wakes_a_blocked_client(cluster, client):
    waiter = Client(cluster, 3, 1)
    waiter.send("BLPOP list 0")
    assert client("RPUSH list " + " ".join(f"{number:040}" for number in range(3000))) == 3000
    assert client("MOVE list 1") == 1
    assert waiter.receive() == [[b"list", b"0" * 40]]
    assert waiter("LRANGE list 0 -1") == [b"%040d" % number for number in range(1, 3000)]
    assert client("EXISTS list") == 0


@pytest.mark.parametrize("database", [1, 3], ids=["one group", "no local replica"])
def test_large_fetch_of_encoded_rows_runs_in_a_later_turn_and_in_order(
    cluster, client, database, monkeypatch
):
    monkeypatch.setattr("comity.node.txn.execute.fetched.LARGE_FETCH_BYTES", 0)
    monkeypatch.setattr("comity.node.txn.execute.fetched.MAX_BORROWED_BYTES", 1)
    monkeypatch.setattr("comity.store.values.rows.MIN_ENTRIES_TO_ENCODE", 0)
    elements = [b"%d" % number for number in range(500)]
    assert client("RPUSH list " + b" ".join(elements).decode()) == 500
    assert client.pipeline(f"MOVE list {database}", "EXISTS list") == [1, 0]
    assert Client(cluster, 1, database).pipeline("LPOP list", "MOVE list 0") == [b"0", 1]
    assert client("LRANGE list 0 -1") == elements[1:]


def test_move_of_a_missing_key_creates_no_database(cluster, client):
    assert client("MOVE k 9") == 0
    assert 9 not in cluster.hosts[2].router.tables
    assert client.pipeline("SET k v", "MOVE k 9") == [OK, 1]
    assert get(cluster, 9) == b"v"


def test_copy_names_its_target_database_in_any_pipeline(cluster, client):
    assert client.pipeline("SELECT 1", "SET k v") == [OK, OK]
    copies = ("COPY k a", "COPY k b DB 0", "COPY k c DB 1", "COPY k k DB 2", "COPY k k DB 2")
    assert client.pipeline(*copies) == [1, 1, 1, 1, 0]
    assert client("MGET a b c") == [b"v", None, b"v"]
    assert client.pipeline("SET k w", "COPY k k DB 2 REPLACE") == [OK, 1]
    assert (get(cluster, 0, "b"), get(cluster, 2)) == (b"v", b"w")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("MOVE k 0", SAME),
        ("MOVE k 16", OUT_OF_RANGE),
        ("MOVE k x", "ERR value is not an integer"),
        ("COPY k j DB 1 DB", "ERR syntax error"),
        ("CLIENT ONCE c 1 MOVE k 0", SAME),
        ("CLIENT ONCE c 1 COPY k j DB 16", OUT_OF_RANGE),
    ],
)
def test_invalid_transfer_changes_nothing(cluster, client, command, error):
    _, reply, value = client.pipeline("SET k v", command, "GET k")
    assert (reply[: len(error)], value) == (error, b"v")


def test_transaction_sees_the_key_that_it_has_moved(client):
    replies = transaction(client, "SADD s a", "MOVE s 1", "EXISTS s", "SELECT 1", "SADD s b", "SCARD s")
    assert replies == [1, 1, 0, OK, 1, 2]


@pytest.mark.parametrize("start", [0, 2, 3])
def test_script_selects_a_database_without_changing_its_callers(cluster, client, start):
    text = """redis.call('INCR', KEYS[1]) redis.pcall('SELECT', 1) redis.call('SET', KEYS[1], 'one')
        redis.call('COPY', KEYS[1], 'copy', 'DB', ARGV[1]) return redis.call('GET', KEYS[1])"""
    assert client(f"SELECT {start}") == OK
    assert evaluate(client, text, 1, "k", start) == b"one"
    assert (client("GET k"), client("GET copy"), get(cluster, 1)) == (b"1", b"one", b"one")


def test_commands_pipelined_behind_a_selecting_script_see_its_writes(cluster, client):
    cluster.send(
        2,
        client.connection,
        ("EVAL", "return redis.call('INCR', 'first')", 0),
        ("EVAL", "redis.call('SELECT', 1) redis.call('SET', 'k', 1) return redis.call('MOVE', 'k', 0)", 0),
        ("EVAL", "return redis.call('INCR', 'k')", 0),
        ("GET", "k"),
    )
    assert client.receive(4) == [1, 1, 2, b"2"]


def test_select_of_a_script_in_a_transaction_ends_with_the_script(cluster, client):
    script = ("EVAL", "redis.call('SELECT', 0) return redis.call('SET', 'k', 'zero')", 0)
    cluster.send(2, client.connection, ("MULTI",), ("SELECT", 1), script, ("SET", "k", "one"), ("EXEC",))
    assert client.receive(5)[-1] == [OK, OK, OK]
    assert (get(cluster, 0), get(cluster, 1)) == (b"zero", b"one")


@pytest.mark.slow
def test_long_script_selects_a_database(cluster, client):
    text = "for i = 1, 5000000 do end redis.call('SELECT', 1) return redis.call('INCR', 'k')"
    assert evaluate(client, text) == 1
    assert (get(cluster, 0), get(cluster, 1)) == (None, b"1")


def test_acl_applies_to_the_database_that_a_transaction_or_script_has_selected():
    cluster = started(1)
    client = Client(cluster)
    assert client("ACL SETUSER app on >pw ~* +@all db=0 (~open* +@all db=1)") == OK
    assert client.pipeline("AUTH app pw", "SET k v") == [OK, OK]
    assert transaction(client, "SELECT 1", "SET k v").startswith("EXECABORT")
    assert "ERR ACL failure" in evaluate(client, "redis.call('SELECT', 1) return redis.call('SET', 'k', 'v')")
    for command in ("MOVE k 2", "COPY k j DB 2", "SWAPDB 0 2", "SWAPDB 1 1"):
        assert client(command).startswith("NOPERM")
    assert transaction(client, "SELECT 1", "SET open v", "SELECT 0", "GET k") == [OK, OK, OK, b"v"]


def test_concurrent_moves_never_lose_or_duplicate_a_key(cluster, client):
    assert client("SET k v") == OK
    forth, back = Client(cluster, 1, 0), Client(cluster, 3, 1)
    forth.send(*["MOVE k 1"] * 10)
    back.send(*["MOVE k 0"] * 10)
    balance = sum(forth.receive(10)) - sum(back.receive(10))
    assert (get(cluster, 0), get(cluster, 1)) == {0: (b"v", None), 1: (None, b"v")}[balance]


def test_leaderless_database_rejects_transfers_transactions_and_swaps():
    cluster = started()
    client = Client(cluster)
    assert client.pipeline("KEYSPACE CREATE :db1 REPLICATION quorum", "SET k v") == [OK, OK]
    assert "leaderless" in client("MOVE k 1")
    assert "leaderless" in transaction(client, "SET k w", "SELECT 1", "SET k w")
    assert "cannot be swapped" in client("SWAPDB 0 1")
    assert client("GET k") == b"v"


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("text", "replies", "sizes"),
    [
        ("MULTI;MOVE keep 1;FLUSHDB", [1, OK], [0, 1, 0]),
        ("MULTI;FLUSHDB;MOVE keep 1", [OK, 0], [0, 0, 0]),
        ("MULTI;COPY keep k DB 2;FLUSHDB ASYNC;SET new 1", [1, OK, OK], [1, 0, 1]),
        ("MULTI;MOVE keep 2;FLUSHALL;SET keep 2;COPY keep k DB 1", [1, OK, OK, 1], [1, 1, 0]),
        ("MULTI;FLUSHDB;EVAL redis.call('SET','k',1) 0;MOVE k 1", [OK, None, 1], [0, 1, 0]),
        ("SELECT 2;MSET a 1 b 2 c 3 d 4;MULTI;MOVE a 1;FLUSHDB;SET a 1", [1, OK, OK], [2, 1, 1]),
        ("WATCH k;SELECT 1;SET k v;MULTI;DBSIZE;FLUSHDB", [1, OK], [2, 0, 0]),
    ],
)
def test_flush_works_however_a_transaction_spans_databases(cluster, text, replies, sizes):
    client = Client(cluster)
    assert client.pipeline("FLUSHALL", "MSET keep 1 other 1") == [OK, OK]
    assert client.pipeline(*text.split(";"), "EXEC")[-1] == replies
    assert [Client(cluster, 2, database)("DBSIZE") for database in range(3)] == sizes


def test_maxmemory_treats_scripts_as_redis_does_in_a_transaction_and_through_a_proxy():
    cluster = started()
    assert Client(cluster)("KEYSPACE CREATE :db1 REPLICAS 1 NODES 3") == OK
    full = Client(cluster, 3, 1)
    assert full.pipeline("RPUSH jobs a b", "CONFIG SET :db1:maxmemory 1") == [2, OK]
    assert full("SET k v").startswith("OOM")
    cluster.send(3, full.connection, ("MULTI",), ("EVAL", "#!lua\nreturn 1", 0), ("EXEC",))
    assert [reply.split()[0] for reply in full.receive(3)] == [OK, "OOM", "EXECABORT"]
    script = "redis.call('SELECT',1)return(redis.call('ZADD','active',1,redis.call('LPOP','jobs')))"
    assert Client(cluster, 2)(f"EVAL {script} 0") == 1


def test_maxmemory_rejects_cross_shard_and_blocking_commands_by_their_flags():
    cluster = started()
    client = Client(cluster)
    for command in ("KEYSPACE CREATE a", "MSET k 1 j 1 a:k 1", "SELECT 1", "SET x 1", "SELECT 0"):
        assert client(command) == OK
    limits = "CONFIG SET maxmemory 1 a:maxmemory 1"
    assert client.pipeline("RPUSH list x y", limits) == [2, OK]
    for command in ("BLMOVE list other LEFT LEFT 0", "SUNIONSTORE a:none none", "COPY none none DB 1"):
        assert client(command).startswith("OOM"), command
        assert client.pipeline("MULTI", command, "EXEC")[-1].startswith("EXECABORT"), command
    assert client.pipeline("MOVE k 1", "RENAME j a:j", "BLPOP list 0") == [1, OK, [b"list", b"x"]]
