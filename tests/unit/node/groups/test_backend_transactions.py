"""Transactions, scripts, pipelines and large collections in a keyspace that an external backend stores."""

import random

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.node.groups.external.layout import NODES
from comity.protocols.engine.contract import (
    DESCRIPTION,
    Abilities,
    EngineError,
    Full,
    Rejected,
    Row,
    place_of,
)
from comity.store.leaderless.registers import Registers, payload_of

OK = b"+OK\r\n"
ABORTED = b"*-1\r\n"
NODES_WITH_AND_WITHOUT_REPLICA = pytest.mark.parametrize("node", [1, 3])


def started(**abilities: int) -> BackendCluster:
    """Return a cluster in which only nodes 2 and 3 call the backend."""
    cluster = BackendCluster()
    cluster.foreign.abilities = cluster.foreign.abilities._replace(**abilities)
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE} REPLICAS 2 NODES 2,3")
    return cluster


@pytest.fixture
def cluster() -> BackendCluster:
    return started()


def pipe(cluster: BackendCluster, *commands: str | tuple, node: int = 3, connection: int = 0) -> bytes:
    connection = connection or cluster.connect(node)
    split = [each.split() if isinstance(each, str) else each for each in commands]
    cluster.send(node, connection, *map(tuple, split), ("ECHO", "end"))
    replies = b""
    for _ in range(700):
        if (replies := replies + cluster.received(node, connection)).endswith(b"$3\r\nend\r\n"):
            break
        cluster.run(10)
    return replies.removesuffix(b"$3\r\nend\r\n")


def record_commits(cluster: BackendCluster) -> list:
    commits, commit = [], cluster.foreign.commit
    cluster.foreign.commit = lambda space, each: commits.append(each) or commit(space, each)
    return commits


def step(cluster: BackendCluster) -> None:
    """Let the oldest delayed call of node 3 reach the backend."""
    call = cluster.delayed.pop(0)
    call.done(call.call(cluster.foreign))
    cluster.turn(3)


@NODES_WITH_AND_WITHOUT_REPLICA
def test_transactions_scripts_and_commands_on_several_keys_work(cluster: BackendCluster, node: int) -> None:
    script = (
        "redis.call('SET', 'far:undeclared', redis.call('GET', KEYS[1])) return redis.call('KEYS', 'far:u*')"
    )
    assert pipe(cluster, "MSET far:a 1 far:b 2", "RENAME far:b far:c", "MGET far:b far:c", node=node) == (
        OK + OK + b"*2\r\n$-1\r\n$1\r\n2\r\n"
    )
    assert pipe(cluster, "MULTI", "INCR far:a", "DEL far:c", "EXEC", node=node).endswith(
        b"*2\r\n:2\r\n:1\r\n"
    )
    assert pipe(cluster, ("EVAL", script, "1", "far:a"), node=node) == b"*1\r\n$14\r\nfar:undeclared\r\n"
    read = ("EVAL", "return redis.call('GET', KEYS[1])", "1", "far:undeclared")
    assert pipe(cluster, "MULTI", read, "INCR far:a", "EXEC", read, node=node).endswith(
        b"*2\r\n$1\r\n2\r\n:3\r\n$1\r\n2\r\n"
    )
    assert pipe(cluster, "RPUSH far:q x", "BRPOP far:none far:q 1", node=node).endswith(
        b"far:q\r\n$1\r\nx\r\n"
    )


@pytest.mark.slow_after_first
@NODES_WITH_AND_WITHOUT_REPLICA
@pytest.mark.parametrize(
    ("before", "between", "is_aborted"),
    [
        ([], ["SET far:w 1"], True),
        ([], ["SET far:w 1", "DEL far:w"], True),
        ([], ["SET far:other 1", "DEL far:other", "WATCH far:w"], False),
        (["SET far:w 1"], ["SET far:w 1"], True),
        (["SET far:w 1"], ["GET far:w", "SETNX far:w 2"], False),
    ],
)
def test_exec_aborts_exactly_if_a_watched_key_was_written(
    cluster: BackendCluster, node: int, before: list[str], between: list[str], is_aborted: bool
) -> None:
    connection = cluster.connect(node)
    pipe(cluster, *before, "WATCH far:w", node=node, connection=connection)
    pipe(cluster, *between, node=2)
    reply = pipe(cluster, "MULTI", "INCR far:n", "EXEC", node=node, connection=connection)
    assert reply.endswith(ABORTED if is_aborted else b"*1\r\n:1\r\n")


@pytest.mark.slow_after_first
@pytest.mark.parametrize(
    ("read", "write", "seen"),
    [
        ("GET far:a", "SET far:a 2", b"$1\r\n2\r\n"),
        ("EXISTS far:new", "SET far:new 1", b":1\r\n"),
        ("KEYS far:n*", "SET far:new 1", b"*1\r\n$7\r\nfar:new\r\n"),
    ],
)
def test_commit_checks_what_was_only_read(
    cluster: BackendCluster, read: str, write: str, seen: bytes
) -> None:
    pipe(cluster, "SET far:a 1")
    commits, connection, cluster.delayed = record_commits(cluster), cluster.connect(3), []
    cluster.send(3, connection, ("MULTI",), tuple(read.split()), ("SET", "far:b", "1"), ("EXEC",))
    for _ in range(2 if read.startswith("KEYS") else 1):
        step(cluster)
    assert not commits
    assert pipe(cluster, write, node=2) == OK
    cluster.release_calls()
    assert cluster.received(3, connection).endswith(b"*2\r\n" + seen + OK)
    assert len(commits) == 3


@pytest.mark.slow
@pytest.mark.soak_combinations
@NODES_WITH_AND_WITHOUT_REPLICA
@pytest.mark.parametrize(("max_rows", "commit_count"), [(400, 1), (10, 20)])
def test_pipelined_scripts_share_a_commit_if_it_fits(node: int, max_rows: int, commit_count: int) -> None:
    cluster = started(transaction_rows=max_rows)
    add_job = "local id = redis.call('INCR', KEYS[1]) redis.call('SET', 'far:job:' .. id, 1) return id"
    assert pipe(cluster, ("EVAL", add_job, "1", "far:id"), node=node) == b":1\r\n"
    commits = record_commits(cluster)
    replies = pipe(cluster, *[("EVAL", add_job, "1", "far:id")] * 20, node=node)
    assert replies.split() == [b":%d" % number for number in range(2, 22)]
    assert len(commits) == commit_count


@pytest.fixture
def without_receipts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "comity.protocols.engine.core.EngineCore._with_receipt", lambda _, batch, commit, abilities: commit
    )


@pytest.mark.usefixtures("without_receipts")
def test_client_once_survives_a_lost_reply(cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = cluster.foreign.commit

    def lose_reply(*given: object) -> None:
        commit(*given)
        raise EngineError("the connection broke")

    single, transaction = ["CLIENT ONCE me 1 INCR far:n"], ["MULTI", "INCR far:n", "CLIENT ONCE me 2 EXEC"]
    for commands, reply in ((single, b":1\r\n"), (transaction, b"*1\r\n:2\r\n")):
        with monkeypatch.context() as patch:
            patch.setattr(cluster.foreign, "commit", lose_reply)
            assert b"-INDETERMINATE" in pipe(cluster, *commands)
        assert pipe(cluster, *commands, node=1).endswith(reply)
    assert pipe(cluster, "GET far:n") == b"$1\r\n2\r\n"


def test_pipeline_shares_one_commit_in_order(cluster: BackendCluster) -> None:
    pipe(cluster, "GET far:a")
    commits = record_commits(cluster)
    sets = [f"SET far:{number % 150} {number}" for number in range(200)]
    assert pipe(cluster, *sets[:170], "GET far:0", *sets[170:]) == OK * 170 + b"$3\r\n150\r\n" + OK * 30
    assert len(commits) == 1


@pytest.mark.usefixtures("without_receipts")
def test_read_before_a_write_of_unknown_outcome_is_not_repeated(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = cluster.foreign.commit

    def lose_reply(*given: object) -> None:
        commit(*given)
        raise EngineError("the connection broke")

    pipe(cluster, "GET far:a")
    monkeypatch.setattr(cluster.foreign, "commit", lose_reply)
    replies = pipe(cluster, "GET far:a", "INCR far:b", "GET far:a", "INCR far:a", "EXISTS far:a").splitlines()
    assert [reply[:6] for reply in replies] == [b"$-1", b"-INDET", b"-CLUST", b"-INDET", b":1"]


def test_command_beyond_a_limit_is_refused_whole_and_spares_its_neighbours() -> None:
    cluster = started(transaction_rows=10)
    many = " ".join(f"far:{number} 1" for number in range(11))
    first, refusal, last = pipe(cluster, "INCR far:n", f"MSET {many}", "INCR far:n").splitlines()
    assert (first, last) == (b":1", b":2")
    assert b"more than the 10 rows" in refusal
    assert pipe(cluster, "DBSIZE") == b":1\r\n"


@pytest.mark.slow
def test_full_backend_still_reads_and_deletes(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipe(cluster, "MSET far:a 1 far:b 2")
    commit = cluster.foreign.commit

    def only_delete(space: object, changes: object) -> list[bytes]:
        if any(row.value is not None for row in changes.rows):
            raise Full("no space")
        return commit(space, changes)

    monkeypatch.setattr(cluster.foreign, "commit", only_delete)
    refusal, *others = pipe(cluster, "SET far:c 1", "DEL far:a", "GET far:b").splitlines()
    assert (refusal.endswith(b"no space"), others) == (True, [b":1", b"$1", b"2"])


def test_transaction_with_another_keyspace_is_refused(cluster: BackendCluster) -> None:
    script = ("EVAL", "redis.call('SET', KEYS[1], 1) redis.call('SET', 'near', 1)", "1", "far:a")
    for commands in (["MSET far:a 1 near 1"], ["MULTI", "SET far:a 1", "SET near 1", "EXEC"], [script]):
        assert b"-CROSSSLOT keyspace 'far' (engine)" in pipe(cluster, *commands)
    assert pipe(cluster, "EXISTS far:a", "EXISTS near") == b":0\r\n:0\r\n"


def test_released_driver_keeps_its_features_and_refuses_transactions() -> None:
    cluster = BackendCluster()
    cluster.foreign.abilities = Abilities(*cluster.foreign.abilities[:7])
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE}")
    assert pipe(cluster, *[f"INCR far:{number % 9}" for number in range(18)]) == b":1\r\n" * 9 + b":2\r\n" * 9
    assert pipe(cluster, "RPUSH far:q " + "x " * 500) == b":500\r\n"
    assert len(cluster.rows.keys() - {DESCRIPTION}) == 10
    for commands in (
        ["MSET far:a 1 far:b 2"],
        ["MULTI", "INCR far:a", "EXEC"],
        [("EVAL", "return 1", "1", "far:a")],
    ):
        assert b"cannot change several keys atomically" in pipe(cluster, *commands)


def written_bytes(commits: list) -> int:
    return sum(len(row.place) + len(row.value or b"") for commit in commits for row in commit.rows)


@pytest.mark.slow
@pytest.mark.soak_after_first
@pytest.mark.parametrize("element", ["job-%06d", "%0200d"])
def test_push_and_pop_cost_about_the_same_on_a_long_list(element: str) -> None:
    cluster, costs = started(transaction_rows=10_000, collection_bytes=1 << 27, value_bytes=1 << 20), []
    commits = record_commits(cluster)
    for length in (1000, 100_000):
        for start in range(0, length, 1000):
            pipe(
                cluster,
                ("RPUSH", f"far:{length}", *[element % number for number in range(start, start + 1000)]),
            )
        commits.clear()
        for number in range(192):
            assert pipe(cluster, f"RPUSH far:{length} {element % 0}") == b":%d\r\n" % (length + 1)
            assert (element % number).encode() in pipe(cluster, f"LPOP far:{length}")
        costs.append(written_bytes(commits))
    assert costs[1] <= 2 * costs[0], costs


@pytest.mark.slow
def test_value_of_an_earlier_release_is_divided_by_its_first_change(cluster: BackendCluster) -> None:
    push = [b"RPUSH", b"far:q", *[b"%d" % number for number in range(5000)]]
    value, _ = Registers().change(payload_of(2, [push], b"far:q"), None, 1)
    cluster.rows[place_of(b"far:q")] = Row(place_of(b"far:q"), value, 99)
    assert pipe(cluster, "LINDEX far:q 4000", "LPOP far:q") == b"$4\r\n4000\r\n$1\r\n0\r\n"
    assert max(len(row.value) for row in cluster.rows.values()) < 1000
    assert pipe(cluster, "LRANGE far:q 0 -1", node=2).splitlines()[2::2] == push[3:]


@pytest.mark.slow
@pytest.mark.parametrize(
    "removal", ["SET far:q text", "DEL far:q", "RENAME far:text far:q", "PEXPIRE far:q 1"]
)
def test_replaced_collection_leaves_no_rows(cluster: BackendCluster, removal: str) -> None:
    pipe(cluster, "RPUSH far:q " + "x " * 500, "SET far:text 1")
    assert any(place.startswith(NODES) for place in cluster.rows)
    pipe(cluster, removal, node=2)
    cluster.run(10)
    pipe(cluster, "EXISTS far:q")
    assert cluster.places <= {place_of(b"far:q"), place_of(b"far:text")}


@pytest.mark.slow
def test_migration_verifies_values_that_together_exceed_one_read(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.groups.log.reads.READ_BYTES_PER_TURN", 1000)
    pipe(cluster, *[f"SET far:{number} {'x' * 2000}" for number in range(4)])
    assert cluster.change("ALTER far REPLICATION raft")["replication"] == "raft"
    assert pipe(cluster, "STRLEN far:3") == b":2000\r\n"


def random_command(rng: random.Random) -> str:
    def member() -> str:
        return f"m{rng.randrange(3000)}"

    def some(make: object) -> str:
        return " ".join(make() for _ in range(rng.choice([1, 3, 400])))

    at, other = rng.randrange(-300, 300), rng.randrange(2)
    return rng.choice(
        [
            f"RPUSH @l0 {some(member)}",
            f"LPUSH @l1 {some(member)}",
            f"LPOP @l{other} {rng.randrange(100)}",
            f"LMOVE @l{other} @l{1 - other} LEFT RIGHT",
            f"LREM @l0 2 {member()}",
            f"LRANGE @l{other} {at} {at + 150}",
            f"LTRIM @l1 20 -{rng.randrange(1, 90)}",
            f"ZADD @z {some(lambda: f'{rng.randrange(999)} {member()}')}",
            f"ZREMRANGEBYSCORE @z {at} {at + 40}",
            f"ZPOPMIN @z {rng.randrange(1, 80)}",
            f"ZRANK @z {member()}",
            f"HSET @h {some(lambda: f'{member()} {member()}')}",
            f"HDEL @h {some(member)}",
            f"HMGET @h {some(member)}",
            f"SADD @s{other} {some(member)}",
            "SINTERCARD 2 @s0 @s1",
            f"SDIFFSTORE @s{other} @s0 @s1",
            "COPY @l0 @l1 REPLACE",
            "RENAME @l1 @l0",
            "SORT @l0 ALPHA LIMIT 5 5",
        ]
    )


@pytest.mark.slow
@pytest.mark.parametrize("abilities", [{}, {"collection_bytes": 0}, {"transaction_rows": 150}])
def test_large_collections_give_the_replies_of_a_raft_keyspace(abilities: dict[str, int]) -> None:
    cluster, rng = started(**abilities), random.Random(len(str(abilities)))
    for _ in range(120):
        commands = [random_command(rng) for _ in range(rng.choice([1, 1, 4]))]
        form, node = rng.choice(["plain", "multi", "script"]), rng.choice([1, 2, 3])
        replies = []
        for prefix in ("far:", "near:"):
            sent = [each.replace("@", prefix) for each in commands]
            if form == "script":
                sent = [
                    ("EVAL", "return redis.pcall(unpack(ARGV))", "1", prefix, *each.split()) for each in sent
                ]
            replies.append(pipe(cluster, *(["MULTI", *sent, "EXEC"] if form == "multi" else sent), node=node))
        assert replies[0] == replies[1], (form, [each[:40] for each in commands])
    dumps = [f"DUMP far:{name}" for name in ("l0", "l1", "z", "h", "s0", "s1")]
    before = pipe(cluster, *dumps)
    assert cluster.change("ALTER far REPLICATION raft")["replication"] == "raft"
    assert pipe(cluster, *dumps) == before


def test_read_only_backend_serves_the_reads_between_refused_writes(
    cluster: BackendCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise Rejected("read-only")

    pipe(cluster, "SET far:a 1")
    monkeypatch.setattr(cluster.foreign, "commit", refuse)
    replies = pipe(cluster, "INCR far:a", "EXISTS far:a", "DEL far:a", "STRLEN far:a").splitlines()
    assert [reply[-9:] for reply in replies] == [b"read-only", b":1"] * 2
