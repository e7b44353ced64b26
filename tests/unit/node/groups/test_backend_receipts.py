"""A node finds out whether a commit has taken effect after the backend's reply to it was lost."""

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.node.runtime.turn import EngineCall
from comity.protocols.engine.contract import Commit, EngineError, Rejected, Row, Unavailable
from comity.protocols.engine.receipts import GUARD, RECEIPTS

POPS = {
    "plain": [("RPOP", "far:q")],
    "blocking": [("BRPOP", "far:q", "1")],
    "transaction": [("MULTI",), ("RPOP", "far:q"), ("EXEC",)],
    "script": [("EVAL", "return redis.call('RPOP', KEYS[1])", "1", "far:q")],
}


class CrashingCluster(BackendCluster):
    """Its backend goes down during the next commit, which the test may apply at any time."""

    error: EngineError | None = None
    lost: tuple

    def call_backend(self, node: int, engine_call: EngineCall) -> None:
        if self.error is not None and node == 3:
            engine_call.failed(self.error)
        else:
            super().call_backend(node, engine_call)

    def crash_during(self, *commands: tuple[str, ...]) -> int:
        def crash(*given: object) -> None:
            del self.foreign.commit
            self.lost, self.error = given, Unavailable("connection refused")
            raise EngineError("the connection broke")

        self.foreign.commit, connection = crash, self.connect(3)
        self.send(3, connection, *commands)
        self.run(300)
        assert self.error is not None
        return connection

    def apply_lost_commit(self) -> bool:
        return not self.foreign.commit(*self.lost)

    def recover(self, connection: int) -> bytes:
        self.error = None
        self.run(300)
        return self.received(3, connection)


@pytest.fixture
def cluster() -> CrashingCluster:
    cluster = CrashingCluster()
    cluster.elect()
    cluster.change(f"CREATE far {ENGINE}")
    assert cluster.ask("LPUSH far:q a b c", 3) == b":3\r\n"
    return cluster


@pytest.mark.slow_after_first
@pytest.mark.parametrize("is_applied", [True, False])
@pytest.mark.parametrize("form", POPS)
def test_pop_during_a_backend_restart_takes_one_element_and_returns_it(
    cluster: CrashingCluster, form: str, is_applied: bool
) -> None:
    connection = cluster.crash_during(*POPS[form])
    if is_applied:
        assert cluster.apply_lost_commit()
    assert cluster.ask("LPUSH far:q d", 2) == b":%d\r\n" % (4 - is_applied)
    assert cluster.recover(connection).endswith(b"$1\r\na\r\n")
    assert cluster.ask("LLEN far:q") == b":3\r\n"


def test_commit_that_arrives_after_its_command_ran_again_has_no_effect(cluster: CrashingCluster) -> None:
    assert cluster.recover(cluster.crash_during(("INCR", "far:n"))) == b":1\r\n"
    assert cluster.ask("DEL far:n") == b":1\r\n"
    assert not cluster.apply_lost_commit()


@pytest.mark.slow
def test_only_a_blocking_pop_awaits_its_outcome_beyond_the_deadline(cluster: CrashingCluster) -> None:
    for form, down_ms, reply in [
        ("blocking", 12_000, b"$1\r\na\r\n"),
        ("plain", 6000, b"-INDETERMINATE"),
        ("blocking", 66_000, b"-INDETERMINATE"),
    ]:
        connection = cluster.crash_during(*POPS[form])
        assert cluster.apply_lost_commit()
        cluster.run(down_ms)
        assert reply in cluster.recover(connection)


@pytest.mark.slow
def test_pop_whose_commits_are_refused_ends_at_the_deadline(cluster: CrashingCluster, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise Unavailable("lock timeout")

    monkeypatch.setattr(cluster.foreign, "commit", refuse)
    connections = [cluster.connect(3) for _ in POPS]
    for connection, commands in zip(connections, POPS.values(), strict=True):
        cluster.send(3, connection, *commands)
    cluster.run(6000)
    for connection in connections:
        assert b"-CLUSTERDOWN" in cluster.received(3, connection)
    monkeypatch.undo()
    assert not any(map(cluster.recover, connections))
    assert cluster.ask("LLEN far:q") == b":3\r\n"


@pytest.mark.slow
def test_any_write_awaits_its_outcome_with_outage_wait(cluster: CrashingCluster) -> None:
    assert cluster.ask("CONFIG SET comity-outage wait", 3) == b"+OK\r\n"
    connection = cluster.crash_during(*POPS["transaction"])
    assert cluster.apply_lost_commit()
    cluster.run(7000)
    assert cluster.recover(connection).endswith(b"*1\r\n$1\r\na\r\n")


@pytest.mark.slow
def test_transactions_and_scripts_outlast_an_outage_with_outage_wait(cluster: CrashingCluster) -> None:
    assert cluster.ask("CONFIG SET comity-outage wait", 3) == b"+OK\r\n"
    cluster.error, connections = Unavailable("connection refused"), [cluster.connect(3) for _ in range(3)]
    requests = [POPS["transaction"], POPS["script"], [("WATCH", "far:w"), *POPS["transaction"]]]
    for connection, commands in zip(connections, requests, strict=True):
        cluster.send(3, connection, *commands)
    cluster.run(7000)
    cluster.error = None
    cluster.run(3000)
    assert sorted(cluster.received(3, each)[-3:] for each in connections) == [b"a\r\n", b"b\r\n", b"c\r\n"]


@pytest.mark.slow
def test_outcome_stays_unknown_if_the_receipt_cannot_tell(cluster: CrashingCluster) -> None:
    connection = cluster.crash_during(("INCR", "far:n"))
    assert cluster.apply_lost_commit()
    space, _ = cluster.lost
    deleted_until = Row(GUARD, (cluster.wall_ms + 60_000).to_bytes(8), 0)  # By a process with a wrong clock.
    cluster.foreign.commit(space, Commit({}, (), (), [deleted_until]))
    assert cluster.recover(connection).startswith(b"-INDETERMINATE")
    connection = cluster.crash_during(("INCR", "far:n"))
    cluster.error = Rejected("permission denied")
    cluster.run(300)
    assert cluster.received(3, connection).startswith(b"-INDETERMINATE")
    assert cluster.ask("GET far:n") == b"$1\r\n1\r\n"


@pytest.mark.slow
def test_receipts_neither_stay_in_one_row_nor_pile_up(cluster: CrashingCluster, monkeypatch) -> None:
    seen = set()
    for _ in range(40):
        cluster.ask("INCR far:n", 3)
        seen |= (receipts := {place for place in cluster.rows if place.startswith(RECEIPTS)})
        assert len(receipts) <= 2
    assert len(seen) > 4
    monkeypatch.setattr("comity.protocols.engine.receipts.KEEP_MS", 100)
    cluster.run(300)
    cluster.ask("INCR far:n", 2)
    assert len(receipts & cluster.rows.keys()) == 1, "only the guard outlasts an idle process"


@pytest.mark.slow
@pytest.mark.parametrize("form", POPS)
def test_write_without_a_receipt_never_runs_again(cluster: CrashingCluster, monkeypatch, form: str) -> None:
    monkeypatch.setattr(
        "comity.protocols.engine.core.EngineCore._with_receipt", lambda _, batch, commit, abilities: commit
    )
    connection = cluster.crash_during(*POPS[form])
    assert cluster.apply_lost_commit()
    assert b"-INDETERMINATE" in cluster.recover(connection)
    assert cluster.ask("LLEN far:q") == b":2\r\n"
