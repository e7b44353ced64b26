"""Cached rows save calls to an external backend, and never show. A distant node gets its turn."""

import random
import re

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.node.groups.external import row_cache
from comity.protocols.engine.contract import Commit
from comity.protocols.engine.fairness import PAUSE_REQUEST, Fairness

pytestmark = pytest.mark.slow

ADD = """local id = redis.call('INCR', KEYS[1])
redis.call('HSET', KEYS[1] .. id, 'data', id)
return id"""
CALL = "return redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))"
COUNT = "return redis.call('SET', KEYS[1], #redis.call('KEYS', 'far:*'))"
LOOPS = {
    "members": "for _, i in ipairs(redis.call('SMEMBERS', KEYS[1])) do n = n + price(i) end",
    "until one is missing": "while redis.call('EXISTS', 'far:i' .. n) == 1 do n = n + price(n) end",
}
PRICE = "local n = 0 local function price(i) return cjson.decode(redis.call('GET', 'far:i' .. i)).price end"


def started() -> BackendCluster:
    cluster = BackendCluster()
    cluster.elect()
    cluster.migrate(f"CREATE far {ENGINE}")
    for node in (*cluster.hosts, *cluster.hosts):
        assert cluster.pipe("INCR far:warm", node=node)[:1] == b":"
    return cluster


@pytest.fixture(scope="module")
def cluster() -> BackendCluster:
    return started()


def group_at(cluster, node):
    return cluster.hosts[node].router.tables[0].route_key(b"far:")


def counted(cluster, command, node=1):
    """Return the reply to a command, and the number of its calls to the backend."""
    counts = group_at(cluster, node).core.counts
    before = counts["calls"]
    return cluster.pipe(command, node=node), counts["calls"] - before


@pytest.mark.parametrize("command", ["INCR far:n", ("EVAL", ADD, 1, "far:id")], ids=["command", "script"])
def test_write_to_recently_used_keys_takes_one_call(cluster, command):
    assert cluster.pipe(command) == b":1\r\n"
    assert counted(cluster, command) == (b":2\r\n", 1)


WRITES = ("INCR @n", "APPEND @s #", "SET @s # GET", "SET @s # KEEPTTL", "HINCRBY @h f #", "RPUSH @l #")
READS = ("GET @n", "STRLEN @s", "HGET @h f", "LLEN @l", "EXISTS @n @s")


@pytest.mark.ci_cases("0", "1")
@pytest.mark.parametrize("seed", range(3))
def test_uncontended_commands_take_no_more_calls_than_their_kind_needs(seed):
    cluster, draw = started(), random.Random(seed)
    for number in range(25):
        node, prefix = draw.choice(sorted(cluster.hosts)), f"far:{number}"
        kind = draw.choice([WRITES, READS, ("SET @s #",)])
        line = draw.choice(kind).replace("@", prefix).replace("#", str(number))
        # A write must first read its key, unless it overwrites it, or the node has just written it.
        for max_calls in (2 if kind is WRITES else 1, 1, 1)[: draw.randint(1, 3)]:
            reply, calls = counted(cluster, line, node)
            assert reply[:1] != b"-", line
            assert calls <= max_calls, line


def test_script_sees_an_undeclared_key_that_was_taken_to_be_new(cluster):
    cluster.pipe("SET far:other 5", node=2)
    assert cluster.pipe(("EVAL", "return redis.call('INCR', 'far:other')", 1, "far:warm2")) == b":6\r\n"


def test_reply_before_the_first_change_of_a_batch_is_not_stale(cluster):
    cluster.pipe("SETNX far:held 1", "INCR far:tries")
    cluster.pipe("DEL far:held", node=2)
    assert cluster.pipe("SETNX far:held 1", "INCR far:tries") == b":1\r\n:2\r\n"


def test_monitor_shows_no_command_of_a_run_on_stale_rows(cluster):
    cluster.pipe("APPEND far:shown old")
    cluster.pipe("SET far:shown new", node=2)
    monitor = cluster.connect(1)
    cluster.send(1, monitor, ("MONITOR",))
    cluster.pipe(("EVAL", "redis.call('APPEND', KEYS[1], redis.call('GET', KEYS[1]))", 1, "far:shown"))
    shown = cluster.received(1, monitor)
    cluster.hosts[1].client_input.on_disconnect(monitor)
    assert re.findall(rb'"APPEND" "far:shown" "(\w+)"', shown) == [b"new"]


def test_function_never_runs_on_cached_rows(cluster, monkeypatch):
    # A discarded run is not undone if a later one has built on it.
    monkeypatch.setattr("comity.node.txn.transaction.Transaction.discard_run", lambda _: None)
    library = """#!lua name=memo
        local seen = {}
        redis.register_function('first', function(keys)
            seen[keys[1]] = seen[keys[1]] or redis.call('GET', keys[1]) return seen[keys[1]] end)"""
    assert cluster.pipe(("FUNCTION", "LOAD", library)) == b"$4\r\nmemo\r\n"
    for key, commands in (
        ("far:f", ["FCALL first 1 far:f"]),
        ("far:g", ["MULTI", "fcall first 1 far:g", "EXEC"]),
    ):
        cluster.pipe(f"APPEND {key} old")
        cluster.pipe(f"SET {key} new", node=2)
        assert cluster.pipe(*commands).endswith(b"new\r\n")


@pytest.mark.parametrize("seed", [0, *[pytest.param(each, marks=pytest.mark.soak) for each in range(1, 6)]])
def test_replies_equal_those_of_raft_whichever_node_wrote_last(cluster, monkeypatch, seed):
    monkeypatch.setattr(row_cache, "READS_UNTIL_TRUSTED", 0)
    monkeypatch.setattr(row_cache, "MAX_NODES_PER_KEY", 32 if seed % 2 else 6)
    rng, node = random.Random(seed), 1

    def draw(step):
        key, other = rng.sample(["@a", "@b"], 2)
        index = rng.choice([0, 150, -1])
        words = rng.choice(
            [
                ("RPUSH", key, *[f"{step:060}"] * 200),
                *[("LSET", key, index, step), ("LINDEX", key, index), ("RPOPLPUSH", key, other)] * 2,
                rng.choice([("RENAME", key, other), ("LTRIM", key, 0, 400), ("LPOS", key, "none")]),
                *[("SETNX", "@lock", step), ("DEL", "@lock")] * 2,
            ]
        )
        return ("EVAL", CALL, 1, words[1], words[0], *words[2:]) if rng.random() < 0.4 else words

    for step in range(150):
        node = 3 - node if rng.random() < 0.4 else node
        commands = [draw(step) for _ in range(rng.choice([1, 2]))]
        found, expected = (
            cluster.pipe(
                *[tuple(str(word).replace("@", at) for word in each) for each in commands], node=node
            )
            for at in ("far:", "near:")
        )
        assert found == expected, step


def test_cache_is_bounded(cluster, monkeypatch):
    monkeypatch.setattr(row_cache, "MAX_BYTES", 5000)
    cluster.pipe(*[f"INCR far:many{number}" for number in range(50)])
    assert [counted(cluster, f"INCR far:many{number}")[1] for number in (0, 49, 1)] == [2, 1, 2]


@pytest.mark.soak_combinations
@pytest.mark.parametrize("is_function", [False, True])
@pytest.mark.parametrize("loop", LOOPS)
def test_loop_over_undeclared_keys_takes_few_calls(cluster, loop, is_function):
    items = [word for number in range(150) for word in (f"far:i{number}", '{"price":1}')]
    cluster.pipe(("SADD", "far:cart", *range(150)), ("MSET", *items), node=2)
    group_at(cluster, 1).executor.cache.clear()
    body = f"{PRICE} {LOOPS[loop]} return n"
    library = f"#!lua name=cart\nredis.register_function('total', function(KEYS) {body} end)"
    cluster.pipe(("FUNCTION", "LOAD", "REPLACE", library))
    reply, calls = counted(
        cluster, "FCALL total 1 far:cart" if is_function else ("EVAL", body, 1, "far:cart")
    )
    assert reply == b":150\r\n"
    assert calls < 25


def test_script_follows_a_chain_of_more_than_100_keys(cluster):
    cluster.pipe(("MSET", *[f"far:c{number + step}" for number in range(105) for step in (0, 1)]), node=2)
    follow = "local n, key = -1, KEYS[1] while key do n, key = n + 1, redis.call('GET', key) end return n"
    assert cluster.pipe(("EVAL", follow, 1, "far:c0")) == b":105\r\n"


@pytest.mark.parametrize(
    ("near", "far"),
    [
        (("INCR", "far:hot"), ("INCR", "far:hot")),
        (("SET", "far:hot", "1"), ("EVAL", ADD, "1", "far:hot")),
        (("INCR", "far:hot"), ("EVAL_RO", CALL, "1", "far:hot", "GET")),
        (("INCR", "far:hot"), ("EVAL", COUNT, "1", "far:count")),
    ],
    ids=["commands", "script against SET", "script that only reads", "script that lists keys"],
)
def test_distant_node_gets_its_turn_at_a_busy_key(near, far, monkeypatch):
    # Separate processes exchange no claims.
    monkeypatch.setattr("comity.node.txn.commit.claims.Claims.claim", lambda *_: None)
    cluster, commands, replies = started(), {1: near, 3: far}, {1: [], 3: []}
    connections, cluster.delayed = {node: cluster.connect(node) for node in commands}, []
    for node, command in commands.items():
        cluster.send(node, connections[node], command)
    for step in range(400):
        if step % 5 == 0:
            cluster.step_calls()
        cluster.run(4)
        for node, command in commands.items():
            if reply := cluster.received(node, connections[node]):
                replies[node].append(reply)
                cluster.send(node, connections[node], command)
    assert not [reply for each in replies.values() for reply in each if reply[:1] == b"-"]
    assert min(map(len, replies.values())) >= 10
    cluster.release_calls()
    cluster.run(3000)
    for _ in range(10):  # The distant client has stopped, so nothing waits.
        cluster.received(1, connections[1])
        cluster.send(1, connections[1], near)
        cluster.run(2)
        assert cluster.received(1, connections[1])


@pytest.mark.parametrize("pop", [("LPOP", "far:jobs"), ("EVAL", CALL, "1", "far:jobs", "LPOP")])
def test_node_that_loses_races_but_gets_its_replies_asks_for_no_pause(pop):
    cluster = started()
    connection = cluster.connect(3)
    for _ in range(5):
        cluster.pipe("RPUSH far:jobs job")
        group_at(cluster, 3).executor.cache.clear()
        cluster.delayed = []
        cluster.send(3, connection, pop)
        cluster.step_calls()
        assert cluster.pipe("LPOP far:jobs") == b"$3\r\njob\r\n"
        cluster.release_calls()
        assert cluster.received(3, connection) == b"$-1\r\n"
    assert PAUSE_REQUEST not in cluster.rows


def test_script_that_only_reads_replaces_a_stale_row_while_writes_are_paused(cluster):
    cluster.pipe("APPEND far:paused old")
    cluster.pipe("SET far:paused new", node=2)
    read = ("EVAL_RO", CALL, 1, "far:paused", "GET")
    assert cluster.pipe("CLIENT PAUSE 60000 WRITE", read, "CLIENT UNPAUSE") == b"+OK\r\n$3\r\nnew\r\n+OK\r\n"


def test_renewal_in_a_failed_commit_does_not_replace_a_request():
    now_ms, keys = 0, [b"hot"]
    fairness = Fairness(lambda: now_ms)

    def attempt():
        nonlocal now_ms
        now_ms += 80
        fairness.added_to(Commit({}, (), (), []), keys, has_read=True)
        now_ms += 20

    for _ in range(2):
        requests = []
        for _ in range(3):
            attempt()
            requests.append(fairness.on_lost(keys))
        assert any(requests)
        attempt()
        fairness.on_won(keys)


@pytest.mark.parametrize("command", ["GET", "INCR"])
def test_script_that_exceeds_a_limit_only_on_stale_rows_succeeds(cluster, command):
    key = f"far:limit{command}"
    cluster.pipe(f"INCRBY {key} {group_at(cluster, 1).core.abilities.transaction_rows}")
    cluster.pipe(f"SET {key} 1", node=2)
    loop = "for i = 1, redis.call('GET', KEYS[1]) do redis.call(ARGV[1], KEYS[1] .. i) end return 7"
    assert cluster.pipe(("EVAL", loop, 1, key, command)) == b":7\r\n"
