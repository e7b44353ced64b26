"""How many copies of its writes a large transaction on fetched keys holds while it commits."""

import tracemalloc

import pytest
from tests.support import memory_cluster
from tests.support.alone import alone
from tests.support.memory_client import OK, Client, started

from comity.formats import wal
from comity.node.groups import disk_jobs
from comity.node.groups.log import batching, proposer
from comity.node.runtime.errors import INDETERMINATE
from comity.node.txn.commit.coordinator import TxnCoordinator
from comity.protocols.two_phase import Step
from comity.store.commands import two_phase
from comity.store.state.txn_table import TxnTable

ELEMENTS = [b"%01000d" % number for number in range(3000)]
SIZE = sum(map(len, ELEMENTS))
WITHOUT_DISK = [tracemalloc.Filter(False, module.__file__) for module in (wal, memory_cluster)]
"""The cluster keeps the written frames in memory."""


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(batching, "RELEASED_ARGUMENT_BYTES", 1000)
    monkeypatch.setattr(proposer, "LARGE_ENTRY_BYTES", 1000)
    cluster = started(1, fast_path=False)
    assert Client(cluster, 1, 1)("SET k v") == OK
    client = Client(cluster)
    client.send([b"RPUSH", b"list", *ELEMENTS])
    assert client.receive() == [len(ELEMENTS)]
    return client


@pytest.mark.slow
@pytest.mark.parametrize("command", ["MOVE list 1", "COPY list list DB 1"])
@alone
def test_log_entry_is_the_only_lasting_copy_of_a_prepare(client, monkeypatch, command):
    """Its WAL record and later the vote's effects are others. Encoding reserves up to half as much again."""
    held, freed = {}, []

    def measure(owner, name):
        function = getattr(owner, name)

        def measured(*args):
            traces = tracemalloc.take_snapshot().filter_traces(WITHOUT_DISK).traces
            held[name] = max(held.get(name, 0), sum(each.size for each in traces) / SIZE)
            return function(*args)

        monkeypatch.setattr(owner, name, measured)

    measure(wal, "encode_frame")
    measure(TxnTable, "prepare")
    client.cluster.hosts[1].context.memory.free_listeners.append(freed.append)
    tracemalloc.start()
    try:
        assert client(command) == 1
    finally:
        tracemalloc.stop()
    assert held["encode_frame"] < 3.3
    assert held["prepare"] < 3.8  # The entry's decoded batch is alive too.
    assert round(freed[0] / SIZE) == 1


@pytest.mark.slow
def test_large_flush_first_returns_the_memory_that_its_commands_have_freed(client):
    host, freed = client.cluster.hosts[1], []
    host.context.memory.free_listeners.append(freed.append)
    host.jobs.sync()
    assert [round(size / SIZE) for size in freed] == [1]


@pytest.mark.slow
@pytest.mark.parametrize(("max_waits", "is_stored"), [(disk_jobs.MAX_DECISION_WAITS, False), (0, True)])
def test_flush_waits_a_while_for_the_decision_on_a_large_vote(client, monkeypatch, max_waits, is_stored):
    monkeypatch.setattr(disk_jobs, "LARGE_VOTE_BYTES", SIZE // 2)
    monkeypatch.setattr(disk_jobs, "MAX_DECISION_WAITS", max_waits)
    jobs, prepare, encode, sizes = client.cluster.hosts[1].jobs, TxnTable.prepare, TxnTable.encode, []
    monkeypatch.setattr(TxnTable, "prepare", lambda *args: (prepare(*args), jobs.sync_soon()))
    monkeypatch.setattr(TxnTable, "encode", lambda table: sizes.append(len(data := encode(table))) or data)
    assert client("MOVE list 1") == 1
    client.cluster.run(300)
    assert (max(sizes) > SIZE) == is_stored


@pytest.mark.slow
def test_prepare_is_repeated_from_its_encoded_commands(client, monkeypatch):
    sent, lost = [], set()
    encode_prepare, on_reply = two_phase.encode_prepare, TxnCoordinator._on_reply

    def record(*args):
        sent.append(tuple(command := encode_prepare(*args)))
        return command

    def lose_first_vote(self, request, reply, session):
        if request.step is Step.PREPARE and request.participant not in lost:
            lost.add(request.participant)
            reply = INDETERMINATE
        on_reply(self, request, reply, session)

    monkeypatch.setattr(two_phase, "encode_prepare", record)
    monkeypatch.setattr(TxnCoordinator, "_on_reply", lose_first_vote)
    assert client.pipeline("MOVE list 1", "EXISTS list") == [1, 0]
    assert (len(sent), len(set(sent))) == (4, 2)
    assert Client(client.cluster, 1, 1)("LRANGE list 0 -1") == ELEMENTS
