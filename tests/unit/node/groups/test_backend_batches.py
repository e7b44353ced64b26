"""What one batch of commands reads, checks and executes in an external backend."""

from collections.abc import Sequence

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.node.groups.external.executor import BackendExecutor
from comity.protocols.engine.contract import ANY, Abilities, Rejected, Row, Space

pytestmark = pytest.mark.slow

OK = b"+OK\r\n"


def started(**abilities: int) -> BackendCluster:
    cluster = BackendCluster()
    cluster.foreign.abilities = cluster.foreign.abilities._replace(**abilities)
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE}")
    assert cluster.pipe("EXISTS far:none", node=3) == b":0\r\n"
    return cluster


def in_one_batch(cluster: BackendCluster, *pipelines: list[str]) -> list[bytes]:
    """Send each pipeline to node 3 while it waits for the backend, and return their replies."""
    cluster.delayed = []
    connections = [cluster.connect(3) for _ in range(len(pipelines) + 1)]
    for connection, commands in zip(connections, [["GET far:first"], *pipelines], strict=True):
        cluster.send(3, connection, *[tuple(each.split()) for each in commands])
    cluster.release_calls()
    return [cluster.received(3, connection) for connection in connections[1:]]


def test_write_is_not_refused_for_the_listing_of_another_client() -> None:
    cluster = started(transaction_rows=10)
    cluster.pipe(*[f"SET far:{number} 1" for number in range(20)])
    listing, write = ["MULTI", "KEYS far:7", "EXEC"], ["INCR far:n"]
    assert in_one_batch(cluster, listing, write)[1] == b":1\r\n"
    assert in_one_batch(cluster, write, listing)[0] == b":2\r\n"


def test_count_of_an_emptied_database_is_checked_at_the_commit() -> None:
    cluster = started()
    cluster.migrate(f"ALTER :db1 {ENGINE} SHARDS 1")
    cluster.pipe("SELECT 1", "SET a 1", node=3)
    commits, commit = [], cluster.foreign.commit
    cluster.foreign.commit = lambda space, each: commits.append(each) or commit(space, each)
    assert cluster.pipe("SELECT 1", "MULTI", "DEL a", "DBSIZE", "SET b 1", "EXEC", node=3).endswith(
        b":1\r\n:0\r\n" + OK
    )
    assert any(each.complete for each in commits)


@pytest.mark.parametrize("command", ["SPOP far:s", "SRANDMEMBER far:s", "CLIENT ONCE me 1 SPOP far:s"])
def test_random_member_of_a_large_set_needs_few_rows(command: str) -> None:
    cluster = started(value_bytes=1 << 20)
    cluster.pipe(("SADD", "far:s", *[f"{number:0200}" for number in range(3000)]), node=3)
    counts, snapshot = [], cluster.foreign.snapshot

    def count_rows(*given: object) -> list[Row]:
        counts.append(len(rows := snapshot(*given)))
        return rows

    cluster.foreign.snapshot = count_rows
    assert cluster.pipe(command, node=3).startswith(b"$200\r\n")
    assert sum(counts) < 25, counts


def test_random_choices_differ_between_commands() -> None:
    cluster = started()
    cluster.pipe(("SADD", "far:s", *range(100)))
    once = [("MULTI", "SRANDMEMBER far:s", f"CLIENT ONCE me {number} EXEC") for number in range(1, 9)]
    for commands in (["SRANDMEMBER far:s"] * 8, [command for each in once for command in each]):
        assert len({line for line in cluster.pipe(*commands).splitlines() if line.isdigit()}) > 3


def test_pipeline_of_expensive_commands_takes_several_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = started(value_bytes=1 << 21, transaction_bytes=1 << 27)
    counts, run = [], BackendExecutor.run

    def count_replies(*given: object) -> object:
        counts.append(len((result := run(*given)).replies))
        return result

    cluster.pipe("SETRANGE far:big 1000000 x")
    monkeypatch.setattr(BackendExecutor, "run", count_replies)
    assert cluster.pipe(*[f"COPY far:big far:{number}" for number in range(20)], node=3) == b":1\r\n" * 20
    assert max(counts) <= 5


def test_long_command_extends_the_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, reports = started(), []
    cluster.pipe(("RPUSH", "far:q", *range(20_000)), node=3)
    extension = cluster.hosts[3].context.timeout_extension
    monkeypatch.setattr(type(extension), "on_progress", lambda *given: reports.append(given))
    assert cluster.pipe("LPOS far:q none", node=3) == b"$-1\r\n"
    assert reports


def test_released_driver_gets_only_the_writes_of_its_contract(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = BackendCluster()
    cluster.foreign.abilities, write = Abilities(*cluster.foreign.abilities[:7]), cluster.foreign.write
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE}")
    cluster.pipe("EXISTS far:none", node=3)
    writes: list[Sequence[Row]] = []

    def record(space: Space, rows: Sequence[Row]) -> list[bool]:
        writes.append(rows)
        return write(space, rows)

    monkeypatch.setattr(cluster.foreign, "write", record)
    assert cluster.pipe("SETNX far:a 1", "DEL far:a", node=3) == b":1\r\n:1\r\n"
    cluster.pipe("SET far:c 1")
    # A read returns only the first two rows.
    replies = in_one_batch(cluster, ["INCR far:a"], ["INCR far:b"], ["SET far:c 2"], ["DEL far:c"])
    assert replies == [b":1\r\n", b":1\r\n", OK, b":1\r\n"]
    assert all(writes)
    assert not [row for rows in writes for row in rows if row.value is None and row.version == ANY]


def test_watch_of_a_missing_key_holds_until_a_script_commits() -> None:
    cluster, read = started(), ("EVAL", "return redis.call('EXISTS', KEYS[1])", "1", "far:w")
    assert cluster.pipe("WATCH far:w", "MULTI", read, "EXEC").endswith(b"*1\r\n:0\r\n")
    for calls in range(6):
        connection = cluster.connect(3)
        cluster.send(3, connection, ("WATCH", "far:w"))
        cluster.run(20)
        cluster.delayed = []
        script = ("EVAL", "return redis.call('INCR', KEYS[1])", "1", f"far:{calls}")
        cluster.send(3, connection, ("MULTI",), script, ("EXEC",))
        for _ in range(calls):
            cluster.step_calls()
        is_late = cluster.pipe("SET far:w 1", "DEL far:w", f"EXISTS far:{calls}", node=2).endswith(b":0\r\n")
        cluster.release_calls()
        assert cluster.received(3, connection).endswith(b"*-1\r\n" if is_late else b":1\r\n"), calls


@pytest.mark.parametrize("read", ["XREADGROUP GROUP g %s BLOCK 0", "xreadgroup group g %s block 0"])
def test_blocked_consumers_do_not_wake_each_other(read: str) -> None:
    cluster = started()
    cluster.pipe("XGROUP CREATE far:x g $ MKSTREAM")
    version, cluster.delayed = cluster.foreign.version, []
    for consumer in "ab":
        cluster.send(3, cluster.connect(3), (*(read % consumer).split(), "STREAMS", "far:x", ">"))
    for _ in range(30):
        cluster.step_calls()
    assert cluster.foreign.version - version in (1, 2)


def test_read_only_backend_serves_a_read_beside_that_of_an_expired_key() -> None:
    cluster = started()
    cluster.pipe("SET far:live 1", "SET far:old 1 PX 20")

    def refuse(*_: object) -> None:
        raise Rejected("read-only")

    cluster.foreign.commit = refuse
    cluster.run(30)
    assert in_one_batch(cluster, ["GET far:old"], ["GET far:live"])[1] == b"$1\r\n1\r\n"
