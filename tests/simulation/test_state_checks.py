"""The state checks find bugs whose results no client reads, and change no run."""

import pytest
from msgspec.structs import replace
from tests.support.memory_client import Client, started
from tests.support.settling import run_until_settled

from comity.node.control.migration.log_source import LogSource
from comity.node.runtime.config import NodeLimits
from comity.simulator.errors import ViolationFound
from comity.simulator.generate import run_case
from comity.simulator.workload_table import Parameters
from comity.store.commands import two_phase
from comity.store.machine.batch_dedup import BatchDedupTable
from comity.store.sessions.client_sessions import SessionTable
from comity.store.state.context import CommandContext
from comity.store.state.txn_table import TxnTable
from comity_selftest.state_checks import replicas
from comity_selftest.table import WORKLOADS

KEYS = [f"k{number}" for number in range(6)]
RECORD_OUTCOME, NEXT_WITH_RECORDS = TxnTable.record_outcome, LogSource.next_with_records


def nothing(*_, **__):
    return None


def discard_vote(table, *outcome):
    RECORD_OUTCOME(table, *outcome)


def keep_locks(table, name, *outcome):
    vote = RECORD_OUTCOME(table, name, *outcome)
    if vote:
        table.prepare(name, vote)
        del table.votes[name]
    return vote


def vote_without_locks(table, name, vote):
    table.votes[name] = vote


def write_while_locked(context, limit):
    for vote in context.txns.votes.values():
        for key in vote.writes:
            context.put(key, b"stray")


def copy_without_records(source, limit):
    return NEXT_WITH_RECORDS(source, limit)[0], {}


BUGS = {
    "has a stale read": (CommandContext, "unchanged", lambda *_: True, "had changed since it was read"),
    "ignores a commit": (TxnTable, "record_outcome", discard_vote, "executed 0 commands"),
    "votes on old reads": (two_phase, "_are_unchanged", lambda *_: True, "was prepared although"),
    "records no request": (SessionTable, "record", nothing, "a retry would be executed again"),
    "stores no session": (SessionTable, "begin_flush", lambda _: [], "restart would change the sessions"),
    "stores no batch": (BatchDedupTable, "begin_flush", lambda *_: [], "restart would change the batches"),
    "copies no session": (SessionTable, "merge", nothing, "a retry would be executed again"),
    "copies no string": (LogSource, "next_with_records", copy_without_records, "was switched with"),
    "leaks locks": (TxnTable, "record_outcome", keep_locks, "holds the locks"),
    "takes no locks": (TxnTable, "prepare", vote_without_locks, "holds the locks"),
    "writes under a lock": (CommandContext, "reclaim_expired_keys", write_while_locked, "held its lock"),
}


def write_without_reading():
    cluster = started(1, bounds=NodeLimits(flush_interval_ns=20_000_000))
    client, other = Client(cluster), Client(cluster)
    client.pipeline("SET lasting 1 EX 1000", "CLIENT ONCE someone 1 INCR counter", "WATCH k0")
    other("SET k0 1")
    client.pipeline("MULTI", "SET k0 2", "EXEC")
    client("KEYSPACE ALTER default SHARDS 2")
    run_until_settled(cluster)
    for watches in (False, True):
        client("WATCH k1" if watches else "UNWATCH")
        other("SET k1 1")
        client.pipeline("MULTI", *(f"SET {key} 3" for key in KEYS), "EXEC")
    cluster.run(100)
    return cluster.state_checks


@pytest.fixture(autouse=True)
def checks_of_every_state(monkeypatch, state_checks):
    monkeypatch.setattr(replicas, "EVENTS_PER_IMAGE", 0)
    monkeypatch.setattr(replicas, "EVENTS_PER_KEY", 0)


def test_correct_cluster_passes_checks_that_have_seen_its_work():
    checks = write_without_reading()
    assert not checks.has_ended
    assert checks.checked_flush_count
    assert checks.migrations.compared_key_count == 3
    assert len(checks.outcomes.stages) == 2


@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_fails_although_no_client_reads(bug, monkeypatch):
    *replacement, finding = BUGS[bug]
    monkeypatch.setattr(*replacement)
    with pytest.raises(ViolationFound, match=finding):
        write_without_reading()


def test_checked_run_has_the_same_trace_on_slow_disks():
    asked = Parameters("raft", 1500, False, False, False)
    cases = (WORKLOADS["generated"].case(seed, asked) for seed in range(100))
    case = next(case for case in cases if case.settings.hardware)
    checked, plain = run_case(case), run_case(replace(case, is_strict=False))
    assert checked.violation is None
    assert checked.trace_hash == plain.trace_hash
