"""CLIENT ONCE executes no retry after its keys have moved into, out of or between external backends."""

from unittest import mock

import pytest
from tests.support.backend_cluster import ENGINE, BackendCluster

from comity.formats.versions import SUPPORTED
from comity.simulator.previous_release import PREVIOUS_FORMATS
from comity.store.limits import ReplicatedLimits, StoreLimits

pytestmark = pytest.mark.slow

RAFT, PAXOS = "REPLICATION raft", "REPLICATION paxos"


def started(count: int = 1, **options: object) -> BackendCluster:
    cluster = BackendCluster(count, **options)
    cluster.foreign.abilities = cluster.foreign.abilities._replace(transaction_rows=8)
    cluster.elect()
    cluster.run(500)
    return cluster


class Client:
    """Increments counters in commands and transactions, and remembers the replies."""

    def __init__(self, cluster: BackendCluster, database: int = 0) -> None:
        self.cluster, self.select = cluster, f"SELECT {database}"
        self.replies: dict[tuple[str, ...], bytes] = {}

    def write(self, clients: int = 3) -> None:
        for number in range(clients):
            once, increment = f"CLIENT ONCE c{number} {len(self.replies) + 1}", f"INCR far:{number}"
            for request in ((f"{once} {increment}",), ("MULTI", increment, f"{once} EXEC")):
                self.replies[request] = self.send(request)
                assert self.replies[request][:1] == b":"

    def send(self, request: tuple[str, ...]) -> bytes:
        return self.cluster.pipe(self.select, *request).splitlines()[-1]

    def retry(self) -> dict[tuple[str, ...], bytes]:
        return {request: self.send(request) for request in self.replies}


@pytest.mark.parametrize(
    "steps",
    [
        [f"CREATE far {ENGINE}", f"ALTER far {RAFT}", f"ALTER far {ENGINE}"],
        [f"CREATE far {ENGINE}", "ALTER far SHARDS 2", "ALTER far SHARDS 1", f"ALTER far {RAFT} SHARDS 2"],
        [f"CREATE far {ENGINE}", f"ALTER far {PAXOS}", f"ALTER far {RAFT}"],
        ["ALTER default SHARDS 2", f"CREATE far {ENGINE}", f"ALTER far {PAXOS}", f"ALTER far {ENGINE}"],
    ],
    ids=["there-and-back", "shards", "paxos-then-raft", "paxos-then-backend"],
)
def test_retries_get_their_first_replies_after_each_migration(steps: list[str]) -> None:
    client = Client(started())
    client.write()
    for step in steps:
        client.cluster.migrate(step)
        if PAXOS not in step:
            assert client.retry() == client.replies, step
            client.write()


@pytest.mark.parametrize("target", [RAFT, "SHARDS 2"])
def test_requests_during_a_migration_out_of_a_backend_are_remembered(target: str) -> None:
    client = Client(cluster := started(3))
    cluster.migrate(f"CREATE far {ENGINE} REPLICAS 1 NODES 3")
    client.write(clients=10)
    cluster.delayed = []
    cluster.send(1, cluster.connect(1), ("KEYSPACE", "ALTER", "far", *target.split()))
    cluster.run(100)
    requests = [(f"CLIENT ONCE late{number} 1 INCR far:late",) for number in range(12)]
    for request in requests:  # Each waits for a few calls, and the migration advances by as many.
        cluster.send(3, connection := cluster.connect(3), tuple(request[0].split()))
        for _ in range(2000):
            if reply := cluster.received(3, connection):
                break
            cluster.step_calls()
        client.replies[request] = reply.strip()
    assert cluster.hosts[1].metadata_group.catalogue.migrations
    cluster.release_calls()
    cluster.settle()
    assert client.retry() == client.replies
    assert cluster.ask("GET far:late") == b"$2\r\n12\r\n"


@pytest.mark.parametrize("steps", [[RAFT, ENGINE], [ENGINE, RAFT], [ENGINE, "SHARDS 2"]])
def test_retry_of_an_evicted_client_is_indeterminate(steps: list[str]) -> None:
    client = Client(cluster := started(limits=StoreLimits(replicated=ReplicatedLimits(clients=2))))
    cluster.migrate(f"CREATE far {steps[0]}")
    client.write()
    cluster.migrate(f"ALTER far {steps[1]}")
    changed = [reply for request, reply in client.retry().items() if reply != client.replies[request]]
    assert {reply.split()[0] for reply in changed} == {b"-INDETERMINATE"}
    assert [cluster.ask(f"GET far:{number}") for number in range(3)] == [b"$1\r\n2\r\n"] * 3


def test_records_of_a_keyspace_that_moved_before_finalize_count_afterwards() -> None:
    client = Client(cluster := started(formats=PREVIOUS_FORMATS))
    cluster.migrate(f"CREATE far {RAFT}")
    client.write()
    cluster.migrate(f"ALTER far {ENGINE}")
    cluster.finalize()
    assert client.retry() == client.replies


@pytest.mark.parametrize("is_swapped", [False, True])
def test_database_in_a_backend_has_the_records_of_database_0_only_after_a_swap(is_swapped: bool) -> None:
    first, other = Client(cluster := started()), Client(cluster, database=3)
    first.write()
    if is_swapped:
        assert cluster.ask("SWAPDB 0 3") == b"+OK\r\n"
        assert cluster.ask("SWAPDB 0 3") == b"+OK\r\n"
    cluster.migrate(f"{'ALTER' if is_swapped else 'CREATE'} :db3 {ENGINE}")
    other.write()
    assert other.replies == first.replies
    assert other.send(("EXISTS far:0",)) == (b":0" if is_swapped else b":1")


@pytest.mark.parametrize("written_in", [7, SUPPORTED.newest])
def test_client_of_database_0_has_its_own_records_in_a_backend(written_in: int) -> None:
    client = Client(cluster := started(), database=3)
    with mock.patch.object(cluster.hosts[1].context, "format", written_in):
        assert cluster.ask("CLIENT ONCE c0 1 INCRBY far:0 50") == b":50\r\n"
    cluster.migrate(f"CREATE :db3 {ENGINE}")
    client.write()
    assert client.retry() == client.replies
    assert client.send(("INCR far:0",)) == b":3"
