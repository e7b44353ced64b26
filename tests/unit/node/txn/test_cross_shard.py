"""Transactions across groups are atomic, whichever node crashes."""

from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.memory_cluster import Cluster

from comity.formats.versions import FIRST
from comity.protocols.two_phase import Request, Step
from comity.store.commands import two_phase
from comity.store.commands.migration import MOVED, READ_KEYS
from comity.store.commands.two_phase import encode_versions
from comity.store.persistence.meta import decode_meta
from comity.store.state.txn_table import TxnOutcome, TxnTable

OK = b"+OK\r\n"
QUEUED = b"+QUEUED\r\n"
NAMES = ("a", "b")


def cluster_of(*names: str, count: int = 3) -> Cluster:
    cluster = Cluster(count, keyspaces=("default", *names))
    cluster.elect()
    return cluster


def txn_tables(cluster: Cluster) -> list[TxnTable]:
    """Return the transaction tables of all groups on all nodes."""
    return [
        group.machine.context.txns
        for host in cluster.hosts.values()
        for group in host.router.replicas.values()
    ]


def multi(*commands: tuple[Any, ...]) -> tuple[tuple[Any, ...], ...]:
    return (("MULTI",), *commands, ("EXEC",))


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
def test_transaction_across_keyspaces_commits_on_all_of_them(node: int) -> None:
    cluster = cluster_of(*NAMES)
    assert cluster.call(node, ("SET", "a:x", 100)) == OK
    commands = multi(("DECRBY", "a:x", 30), ("INCRBY", "b:x", 30), ("SET", "plain", "z"), ("GET", "a:x"))
    replies = call_each(cluster, *commands)
    assert replies.endswith(b"*4\r\n:70\r\n:30\r\n+OK\r\n$2\r\n70\r\n")
    for other in cluster.hosts:
        assert cluster.call(other, ("GET", "b:x")) == b"$2\r\n30\r\n"
    cluster.run(2000)
    assert not any(txn_table.has_pending for txn_table in txn_tables(cluster))


def prepare_transfer(cluster: Cluster, node: int) -> Callable[[], None]:
    """Start a transfer from a:x to b:x, pause it after both votes, and return a function that resumes it."""
    coordinator = cluster.hosts[node].coordinator
    send = coordinator._send
    held: list[Request] = []

    def hold(requests: Sequence[Request]) -> None:
        send([request for request in requests if request.step is Step.PREPARE])
        held.extend(request for request in requests if request.step is not Step.PREPARE)

    def resume() -> None:
        coordinator._send = send  # type: ignore[method-assign]
        send(held)

    coordinator._send = hold  # type: ignore[method-assign]
    cluster.send(node, cluster.connect(node), *multi(("DECRBY", "a:x", 30), ("INCRBY", "b:x", 30)))
    while not all(txn_table.votes for txn_table in participant_tables(cluster)):
        cluster.run(1)
    return resume


def participant_tables(cluster: Cluster) -> list[TxnTable]:
    return [
        group.machine.context.txns
        for host in cluster.hosts.values()
        for group in host.router.replicas.values()
        if group.name in NAMES
    ]


def test_participants_commit_within_a_second_after_the_coordinator_crashes() -> None:
    cluster = cluster_of(*NAMES)
    assert cluster.call(1, ("SET", "a:x", 100)) == OK
    prepare_transfer(cluster, 2)
    assert all(txn_table.votes for txn_table in participant_tables(cluster))
    cluster.kill(2)
    reply = cluster.call(1, ("GET", "a:x"), within_ms=1000)
    assert reply == b"$2\r\n70\r\n"
    assert cluster.call(3, ("GET", "b:x"), within_ms=100) == b"$2\r\n30\r\n"
    cluster.run(3000)
    assert not any(txn_table.votes for txn_table in txn_tables(cluster))


def test_only_commands_on_locked_keys_wait_for_the_outcome() -> None:
    cluster = cluster_of(*NAMES)
    prepare_transfer(cluster, 2)
    for level in ("linearizable", "sequential", "session"):
        for node in (1, 3):
            connection = cluster.connect(node)
            cluster.send(node, connection, ("COMITY.CONSISTENCY", level), ("GET", "b:x"))
            cluster.run(5)
            assert cluster.received(node, connection) == OK
    assert cluster.call(1, ("GET", "b:y")) == b"$-1\r\n"
    assert cluster.call(3, ("SET", "a:y", 1)) == OK


@pytest.mark.slow
def test_commands_behind_a_lock_wait_keep_their_order() -> None:
    cluster = cluster_of(*NAMES)
    leader = cluster.hosts[1].router.by_name[b"a"].core.leader
    node = leader % 3 + 1
    connection, other = cluster.connect(node), cluster.connect(node)
    resume = prepare_transfer(cluster, leader)
    cluster.send(node, connection, ("SET", "a:x", "first"), ("SET", "a:y", "second"), ("INCR", "a:n"))
    cluster.send(node, connection, ("INCR", "a:n"))
    cluster.send(node, other, ("SET", "a:z", 1))
    cluster.run(20)
    assert cluster.received(node, other) == OK
    assert not cluster.received(node, connection)
    resume()
    cluster.run(100)
    assert cluster.received(node, connection) == OK + OK + b":1\r\n:2\r\n"
    assert cluster.call(1, ("GET", "a:x")) == b"$5\r\nfirst\r\n"


@pytest.mark.slow
def test_conflicting_transactions_all_commit_serially() -> None:
    cluster = cluster_of(*NAMES)
    clients = [(node, cluster.connect(node)) for node in (1, 2, 3) for _ in range(8)]
    for node, connection in clients:
        cluster.send(node, connection, *multi(("INCR", "a:x"), ("INCR", "b:x")))
    cluster.run(2500)
    replies = [cluster.received(node, connection).split(b"*2\r\n")[1] for node, connection in clients]
    assert sorted(replies) == sorted([b":%d\r\n:%d\r\n" % (n, n) for n in range(1, 25)])


def call_each(cluster: Cluster, *commands: tuple[Any, ...], node: int = 1) -> bytes:
    """Send the commands one by one on a new connection, and return the concatenated replies."""
    connection = cluster.connect(node)
    found = b""
    for command in commands:
        cluster.send(node, connection, command)
        for _ in range(300):
            if (node, connection) in cluster.replies:
                break
            cluster.run(1)
        found += cluster.received(node, connection)
    return found


@pytest.mark.parametrize("node", [1, 2, 3])
def test_multi_key_commands_work_across_keyspaces(node: int) -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("MSET", "a:x", 1, "b:x", 2, "c", 3), node=node) == OK
    assert call_each(cluster, ("MSETNX", "a:new", 1, "b:x", 9), node=node) == b":0\r\n"
    assert call_each(cluster, ("MSETNX", "a:new", 1, "b:new", 9), node=node) == b":1\r\n"
    assert call_each(cluster, ("RENAME", "a:x", "b:y"), ("GET", "b:y"), ("EXISTS", "a:x"), node=node) == (
        OK + b"$1\r\n1\r\n:0\r\n"
    )
    assert (
        call_each(cluster, ("SADD", "a:s", *range(5)), ("SADD", "b:s", *range(3, 9)), node=node)
        == b":5\r\n:6\r\n"
    )
    stored = call_each(cluster, ("SUNIONSTORE", "c:s", "a:s", "b:s"), ("SCARD", "c:s"), node=node)
    assert stored == b":9\r\n:9\r\n"
    assert call_each(cluster, ("RENAME", "a:no", "b:no"), node=node) == b"-ERR no such key\r\n"


def test_transaction_reads_its_own_writes_across_keyspaces() -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("RPUSH", "a:l", "x", "y"), ("SET", "b:n", 1)) == b":2\r\n" + OK
    commands = (("INCR", "b:n"), ("RENAME", "a:l", "b:l"), ("RPUSH", "b:l", "z"), ("INCR", "b:n"), ("PING",))
    replies = call_each(cluster, *multi(*commands), node=2)
    assert replies.endswith(b"*5\r\n:2\r\n+OK\r\n:3\r\n:3\r\n+PONG\r\n")
    assert call_each(cluster, ("LRANGE", "b:l", 0, -1), ("EXISTS", "a:l")) == (
        b"*3\r\n$1\r\nx\r\n$1\r\ny\r\n$1\r\nz\r\n:0\r\n"
    )


@pytest.mark.parametrize("last", [("RENAME", "a:y", "b:y"), ("SET", "b:y", 2)])
def test_transaction_aborts_if_a_watched_key_of_any_keyspace_changed(
    last: tuple[str, ...],
) -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("MSET", "a:x", 1, "b:x", 1, "a:y", 1)) == OK
    for changed, reply in ((None, b"*2\r\n+OK\r\n+OK\r\n"), ("a:x", b"*-1\r\n"), ("b:x", b"*-1\r\n")):
        connection = cluster.connect(2)
        cluster.send(2, connection, ("WATCH", "a:x", "b:x"))
        cluster.run(30)
        assert cluster.received(2, connection) == OK
        if changed:
            assert call_each(cluster, ("INCR", changed)) == b":2\r\n"
        cluster.send(2, connection, *multi(("SET", "a:y", 5), last))
        cluster.run(60)
        assert cluster.received(2, connection).endswith(QUEUED + reply)


TRANSFER = """
local left = redis.call('DECRBY', KEYS[1], ARGV[1])
if left < 0 then return redis.error_reply('ERR too little') end
redis.call('INCR', 'b:transfers')
return redis.call('INCRBY', KEYS[2], ARGV[1])
"""


@pytest.mark.slow
@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("node", [1, 2, 3])
def test_script_accesses_declared_and_undeclared_keys_across_keyspaces(node: int) -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("SET", "a:x", 100)) == OK
    script = ("EVAL", TRANSFER, 2, "a:x", "c", 60)
    assert call_each(cluster, script, ("GET", "a:x"), node=node) == b":60\r\n$2\r\n40\r\n"
    replies = call_each(cluster, *multi(script, ("GET", "c")), node=node)
    assert replies.endswith(b"*2\r\n-ERR too little\r\n$2\r\n60\r\n")
    assert call_each(cluster, ("GET", "b:transfers")) == b"$1\r\n1\r\n"


@pytest.mark.slow
def test_prepare_retried_after_the_outcome_is_not_applied_twice() -> None:
    """The coordinator misses the votes for so long that the participants resolve the transaction."""
    cluster = Cluster(5)
    cluster.elect()
    for name in NAMES:
        create = ("KEYSPACE", "CREATE", name, "REPLICAS", "3", "NODES", "3,4,5")
        assert cluster.call(1, create, within_ms=3000) == OK
    cluster.run(500)
    connection = cluster.connect(1)
    cluster.cut = {(node, 1) for node in (3, 4, 5)}
    cluster.send(1, connection, *multi(("INCR", "a:x"), ("INCR", "b:x")))
    cluster.run(900)
    cluster.cut = set()
    for node in (3, 4, 5):
        cluster.hosts[1].peers.link_down(node, refused=False)
        cluster.hosts[1].peers.link_up(node)
    cluster.run(6000)
    reply = cluster.received(1, connection)
    assert reply.endswith((b"*2\r\n:1\r\n:1\r\n", b"no longer stored\r\n")) or b"-INDETERMINATE" in reply
    assert call_each(cluster, ("MGET", "a:x", "b:x")) == b"*2\r\n$1\r\n1\r\n$1\r\n1\r\n"


def test_xadd_in_a_transaction_keeps_values_that_end_with_a_star() -> None:
    cluster = cluster_of(*NAMES)
    for options in ((), ("NOMKSTREAM",), ("MAXLEN", "~", 100, "LIMIT", 10), ("MINID", 1)):
        args = ("XADD", "a:s", *options, "*", "note", "hello*")
        replies = call_each(cluster, *multi(args, ("SET", "b:x", 1)))
        assert replies.endswith(OK)
    assert call_each(cluster, ("XRANGE", "a:s", "-", "+")).count(b"$6\r\nhello*\r\n") == 4


def test_commands_forbidden_in_a_transaction_are_also_rejected_across_keyspaces() -> None:
    cluster = cluster_of(*NAMES)
    once = ("CLIENT", "ONCE", "c", 1, "SET", "x", 1)
    replies = call_each(cluster, *multi(once, ("SET", "a:y", 1), ("SET", "b:x", 2)))
    assert b"'client' cannot be inside another command" in replies
    assert call_each(cluster, once, ("GET", "x")) == OK + b"$1\r\n1\r\n"
    assert call_each(cluster, ("GET", "a:y")) == b"$1\r\n1\r\n"


@pytest.mark.slow
def test_flushall_in_a_script_across_keyspaces_empties_them_all() -> None:
    cluster = cluster_of(*NAMES)
    script = "redis.call('SET', KEYS[1], 1) return redis.call('FLUSHALL')"
    assert call_each(cluster, ("SET", "x", 1), ("EVAL", script, 2, "a:x", "b:x")) == OK + OK
    assert call_each(cluster, ("EXISTS", "x"), ("EXISTS", "a:x")) == b":0\r\n:0\r\n"


@pytest.mark.slow
def test_sort_waits_for_locks_on_the_keys_that_it_looks_up() -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("SET", "a:x", 100), ("RPUSH", "a:l", "x")) == OK + b":1\r\n"
    resume = prepare_transfer(cluster, 2)
    connection = cluster.connect(1)
    cluster.send(1, connection, ("SORT", "a:l", "BY", "nosort", "GET", "a:*"))
    cluster.run(20)
    assert not cluster.received(1, connection)
    resume()
    cluster.run(150)
    assert cluster.received(1, connection) == b"*1\r\n$2\r\n70\r\n"


@pytest.mark.slow
def test_concurrent_scripts_across_keyspaces_run_serially_and_publish_once() -> None:
    cluster = cluster_of(*NAMES)
    listener = cluster.connect(1)
    cluster.send(1, listener, ("SUBSCRIBE", "news"))
    cluster.received(1, listener)
    script = (
        "redis.call('INCR', KEYS[1]) redis.call('PUBLISH', 'news', 'x') return redis.call('INCR', KEYS[2])"
    )
    clients = [(node, cluster.connect(node)) for node in (1, 2, 3) for _ in range(8)]
    for node, connection in clients:
        cluster.send(node, connection, ("EVAL", script, 2, "a:x", "b:x"))
    cluster.run(4500)
    replies = {cluster.received(node, connection) for node, connection in clients}
    assert replies == {b":%d\r\n" % number for number in range(1, 25)}
    assert cluster.received(1, listener).count(b"$4\r\nnews\r\n") == 24


@pytest.mark.slow
def test_transactions_continue_during_a_migration() -> None:
    cluster = Cluster(3)
    cluster.elect()
    for name in NAMES:
        assert cluster.call(1, ("KEYSPACE", "CREATE", name), within_ms=2000) == OK
    clients = [(node, cluster.connect(node)) for node in (1, 2, 3)]
    assert cluster.call(1, ("KEYSPACE", "ALTER", "a", "SHARDS", 2), within_ms=1500) == OK
    total = 0
    for _ in range(200):
        for node, connection in clients:
            cluster.send(node, connection, *multi(("INCR", "a:x"), ("INCR", "b:x")))
        cluster.run(20)
        total += sum(cluster.received(node, connection).count(b"*2\r\n") for node, connection in clients)
    assert total > 300
    assert not cluster.hosts[1].metadata_group.catalogue.migrations
    cluster.run(500)
    assert call_each(cluster, ("GET", "a:x")) == call_each(cluster, ("GET", "b:x"))


def last_indexes(cluster: Cluster) -> list[int]:
    """Return the last log index of each keyspace."""
    cluster.run(1500)  # Let the outcomes be delivered and garbage-collected.
    return [cluster.hosts[1].router.by_name[name.encode()].core.log.last for name in NAMES]


@pytest.mark.slow_after_first
@pytest.mark.parametrize("node", [1, 2, 3])
def test_read_only_transaction_writes_no_log_entry(node: int) -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("MSET", "a:x", 1, "b:x", 2), ("SADD", "a:s", 1), ("SADD", "b:s", 2)).endswith(
        b":1\r\n"
    )
    before = last_indexes(cluster)
    replies = call_each(
        cluster, *multi(("GET", "a:x"), ("PING",), ("GET", "b:x"), ("STRLEN", "a:x")), node=node
    )
    assert replies.endswith(b"*4\r\n$1\r\n1\r\n+PONG\r\n$1\r\n2\r\n:1\r\n")
    assert call_each(cluster, ("SUNION", "a:s", "b:s"), node=node) == b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n"
    assert last_indexes(cluster) == before


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [50, pytest.param(150, marks=pytest.mark.soak)])
def test_read_only_transaction_never_sees_a_partial_transaction(rounds: int) -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("MSET", "a:x", 50, "b:x", 50)) == OK
    writers = [(node, cluster.connect(node)) for node in (1, 2, 3)]
    readers = [(node, cluster.connect(node)) for node in (1, 2, 3)]
    seen = b""
    for _ in range(rounds):
        for node, connection in writers:
            cluster.send(node, connection, *multi(("DECRBY", "a:x", node), ("INCRBY", "b:x", node)))
        for node, connection in readers:
            cluster.send(node, connection, *multi(("GET", "a:x"), ("GET", "b:x")))
        cluster.run(3)
        seen += b"".join(cluster.received(node, connection) for node, connection in readers)
    cluster.run(1000)
    seen += b"".join(cluster.received(node, connection) for node, connection in readers)
    totals = [int(left.split(b"\r\n")[1]) + int(left.split(b"\r\n")[3]) for left in seen.split(b"*2\r\n")[1:]]
    assert len(totals) == 3 * rounds
    assert set(totals) == {100}


def test_read_only_transaction_aborts_if_a_watched_key_changed() -> None:
    cluster = cluster_of(*NAMES)
    connection = cluster.connect(1)
    cluster.send(1, connection, ("WATCH", "a:x"))
    cluster.run(20)
    assert call_each(cluster, ("SET", "a:x", 1)) == OK
    cluster.received(1, connection)
    cluster.send(1, connection, *multi(("GET", "a:x"), ("GET", "b:x")))
    cluster.run(20)
    assert cluster.received(1, connection).endswith(b"*-1\r\n")


@pytest.mark.slow
def test_read_only_transaction_returns_large_replies() -> None:
    cluster = cluster_of(*NAMES)
    for name in NAMES:
        assert call_each(cluster, ("SET", f"{name}:large", "x" * 3_000_000)) == OK
    reads = [("GET", f"{name}:large") for name in NAMES for _ in range(4)]
    assert len(call_each(cluster, *multi(*reads))) > 24_000_000


def test_client_once_transaction_executes_once_across_retries() -> None:
    cluster = cluster_of(*NAMES)

    def sent(number: int, *commands: tuple[Any, ...], node: int = 1) -> bytes:
        ends = ("CLIENT", "ONCE", "me", number, "EXEC")
        return call_each(cluster, ("MULTI",), *commands, ends, node=node).rpartition(QUEUED)[2]

    both = (("INCR", "a:x"), ("PING",), ("INCR", "b:x"))
    assert sent(1, *both) == b"*3\r\n:1\r\n+PONG\r\n:1\r\n"
    for node in (1, 2, 3):
        assert sent(1, *both, node=node) == b"*3\r\n:1\r\n+PONG\r\n:1\r\n"
    assert sent(2, *both) == b"*3\r\n:2\r\n+PONG\r\n:2\r\n"
    assert sent(1, *both) == b"*3\r\n:1\r\n+PONG\r\n:1\r\n"
    for node in (1, 2):  # The same holds for a transaction within one group.
        assert sent(3, ("INCR", "a:x"), ("GET", "a:x"), node=node) == b"*2\r\n:3\r\n$1\r\n3\r\n"
    assert sent(4, ("PING",)) == b"*1\r\n+PONG\r\n"
    for node in (1, 2):
        assert sent(5, ("COPY", "a:x", "b:y"), node=node) == b"*1\r\n:1\r\n"
    assert b"sequence is not an integer" in call_each(
        cluster, ("MULTI",), ("CLIENT", "ONCE", "me", "x", "EXEC")
    )
    assert call_each(cluster, ("MGET", "a:x", "b:x")) == b"*2\r\n$1\r\n3\r\n$1\r\n2\r\n"


def test_client_once_transaction_retried_after_a_coordinator_crash_executes_once() -> None:
    cluster = cluster_of(*NAMES)
    args = (("MULTI",), ("INCR", "a:x"), ("INCR", "b:x"), ("CLIENT", "ONCE", "me", 1, "EXEC"))
    cluster.send(2, cluster.connect(2), *args)
    while not all(txn_table.votes for txn_table in participant_tables(cluster)):
        cluster.run(1)
    cluster.kill(2)
    for node in (1, 3):
        connection = cluster.connect(node)
        cluster.send(node, connection, *args)
        cluster.run(1500)
        assert cluster.received(node, connection).endswith(b"*2\r\n:1\r\n:1\r\n")
    assert call_each(cluster, ("MGET", "a:x", "b:x")) == b"*2\r\n$1\r\n1\r\n$1\r\n1\r\n"


def test_transactions_on_the_same_keys_are_batched() -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("MSET", "a:x", 0, "b:x", 0)) == OK
    coordinator = cluster.hosts[1].coordinator
    clients = [cluster.connect(1) for _ in range(20)]
    cluster.cut = {(1, 2), (1, 3)}  # Nothing commits during the partition, so the transactions queue up.
    for client in clients:
        cluster.send(1, client, *multi(("INCR", "a:x"), ("INCR", "b:x")))
    cluster.run(5)
    before = coordinator.core.floor
    cluster.cut = set()
    cluster.run(2500)
    replies = [cluster.received(1, client).rpartition(QUEUED)[2] for client in clients]
    assert sorted(replies) == sorted([b"*2\r\n:%d\r\n:%d\r\n" % (n, n) for n in range(1, 21)])
    assert coordinator.core.floor - before <= 3


def test_error_in_one_transaction_does_not_affect_its_batch() -> None:
    cluster = cluster_of(*NAMES)
    assert call_each(cluster, ("SET", "a:text", "x")) == OK
    clients = [cluster.connect(1) for _ in range(9)]
    cluster.cut = {(1, 2), (1, 3)}
    for number, client in enumerate(clients):
        key = "a:text" if number % 3 == 0 else "a:n"
        cluster.send(1, client, *multi(("INCR", key), ("INCR", "b:n")))
    cluster.cut = set()
    cluster.run(2500)
    replies = [cluster.received(1, client).rpartition(QUEUED)[2] for client in clients]
    assert sum(b"-ERR value is not an integer" in reply for reply in replies) == 3
    assert call_each(cluster, ("MGET", "a:n", "b:n")) == b"*2\r\n$1\r\n6\r\n$1\r\n9\r\n"


def test_oversized_transaction_is_rejected_without_affecting_its_batch() -> None:
    cluster = cluster_of(*NAMES)
    clients = [cluster.connect(1) for _ in range(6)]
    cluster.cut = {(1, 2), (1, 3)}
    for number, client in enumerate(clients):
        copies = [("COPY", "a:large", f"a:copy{part}") for part in range(5)]
        makes = [("SETRANGE", "a:large", 60_000_000, "x"), *copies] if number == 3 else []
        cluster.send(1, client, *multi(("INCR", "a:n"), *makes, ("INCR", "b:n")))
    cluster.cut = set()
    cluster.run(4000)
    replies = [cluster.received(1, client).rpartition(QUEUED)[2] for client in clients]
    done = [reply for reply in replies if reply.startswith(b"*2\r\n:")]
    assert len(done) == 5, replies
    assert replies[3].startswith(b"-ERR a transaction or script can create at most")
    assert call_each(cluster, ("MGET", "a:n", "b:n")) == b"*2\r\n$1\r\n5\r\n$1\r\n5\r\n"


def test_vote_query_for_a_forgotten_outcome_does_not_report_an_abort() -> None:
    txn_table, name = TxnTable(), (1, 1, 7)
    group: Any = SimpleNamespace(txns=txn_table, now_ms=0)
    txn_table.record_outcome(name, True, [1, 2], 0)
    txn_table.outcomes[name] = TxnOutcome([1, 2], True, 0)
    assert two_phase.query_vote(group, two_phase.encode_vote_query(name, [1, 2])) == two_phase.COMMITTED
    txn_table.forget(name, exactly=True)
    assert two_phase.query_vote(group, two_phase.encode_vote_query(name, [1, 2])) == two_phase.FORGOTTEN
    assert two_phase.query_vote(group, two_phase.encode_vote_query((1, 1, 8), [1, 2])) == two_phase.REFUSED


@pytest.mark.slow
def test_reads_with_a_stale_shard_map_version_get_moved() -> None:
    cluster = Cluster()
    cluster.elect()
    cluster.call(1, ("SET", "a", "1"))
    machine = cluster.hosts[1].default.machine
    machine.context.frozen_version = 7
    for command in (encode_versions(6, [b"a"]), [READ_KEYS, b"1000", b"6", b"a"]):
        assert machine.read([command], 2) == [MOVED]
    for command in (encode_versions(7, [b"a"]), [READ_KEYS, b"1000", b"7", b"a"]):
        assert machine.read([command], 2)[0].startswith(b"$")


def test_transaction_table_is_flushed_also_in_an_older_format() -> None:
    cluster = Cluster()
    cluster.elect()
    cluster.call(1, ("SET", "a", "1"))
    machine = cluster.hosts[1].default.machine
    machine.context.txns.floors[1] = (1, 1)
    job = machine.begin_flush(FIRST)
    assert job is not None
    assert decode_meta(job.meta, 0).ledger == machine.context.txns.encode() != b""


def test_mget_waits_for_keys_that_are_locked_during_its_read_index_round() -> None:
    cluster = cluster_of(*NAMES)
    assert cluster.call(1, ("MSET", "a:x", 100, "b:x", 0, "plain", "p")) == OK
    cluster.run(50)
    leaders = {group.leader for group in cluster.hosts[1].router.replicas.values()}
    node = min(set(cluster.hosts) - leaders)
    reader = cluster.connect(node)
    cluster.cut = {(node, leader) for leader in leaders}
    cluster.send(node, reader, ("MGET", "a:x", "plain", "b:x"))
    resume = prepare_transfer(cluster, min(leaders))
    cluster.cut = set()
    cluster.run(200)
    assert cluster.received(node, reader) == b""
    resume()
    cluster.turn(min(leaders))
    cluster.run(50)
    assert cluster.received(node, reader) == b"*3\r\n$2\r\n70\r\n$1\r\np\r\n$2\r\n30\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("commands", [(), (("PING",),), (("GET", "c"),)])
def test_watches_across_keyspaces_guard_a_transaction_that_writes_nothing(
    commands: tuple[tuple[str, ...], ...],
) -> None:
    cluster = cluster_of(*NAMES)
    connection = cluster.connect(2)
    for changed in ("a:x", "b:x", "a:unwatched"):
        cluster.send(2, connection, ("WATCH", "a:x", "b:x"))
        cluster.run(30)
        assert cluster.received(2, connection) == OK
        assert cluster.call(1, ("SET", changed, 1)) == OK
        cluster.send(2, connection, *multi(*commands))
        cluster.run(60)
        length = len(commands) if changed == "a:unwatched" else -1
        assert cluster.received(2, connection).startswith(OK + QUEUED * len(commands) + b"*%d\r\n" % length)


@pytest.mark.slow
@pytest.mark.parametrize("resharded", NAMES)
def test_blocked_move_that_a_reshard_overtakes_runs_once_and_stops_waiting(
    resharded: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = cluster_of()
    for name in NAMES:
        assert cluster.call(1, ("KEYSPACE", "CREATE", name), within_ms=2000) == OK
    connection, coordinator = cluster.connect(2), cluster.hosts[2].coordinator
    cluster.send(2, connection, ("BLMOVE", "a:l", "b:l", "LEFT", "RIGHT", 0))
    cluster.run(500)
    assert b"\nblocked_clients:1\r" in cluster.call(2, ("INFO", "clients"))
    held: list[Request] = []
    with monkeypatch.context() as patch:
        patch.setattr(coordinator, "_send", held.extend)
        assert cluster.call(1, ("RPUSH", "a:l", "x", "y")) == b":2\r\n"
        cluster.run(30)
        assert held
        assert cluster.call(1, ("KEYSPACE", "ALTER", resharded, "SHARDS", 2), within_ms=1500) == OK
        cluster.run(1000)
    coordinator._send(held)
    cluster.run(1000)
    assert cluster.received(2, connection) == b"$1\r\nx\r\n"
    assert call_each(cluster, ("LLEN", "a:l"), ("LLEN", "b:l")) == b":1\r\n:1\r\n"
    assert b"\nblocked_clients:0\r" in cluster.call(2, ("INFO", "clients"))
    cluster.send(2, connection, ("BLPOP", "a:l", 0), ("BLPOP", "a:l", 0))
    cluster.run(100)
    assert cluster.call(1, ("RPUSH", "a:l", "z")) == b":1\r\n"
    cluster.run(100)
    assert cluster.received(2, connection).endswith(b"$1\r\nz\r\n")
