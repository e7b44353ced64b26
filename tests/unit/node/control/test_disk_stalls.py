"""A node whose disk hangs raises an alert, leaves its groups to the others, and returns by itself."""

import json
from collections.abc import Collection

import pytest
from tests.support.memory_cluster import Cluster

from comity.node.assemble import DriverHooks
from comity.node.control.disk_stalls import DiskWork
from comity.node.runtime.config import NodeLimits
from comity.node.runtime.errors import DISK_STALLED
from comity.node.runtime.turn import Job, Turn, WalWrite
from comity.units import SECOND_NS

OK = b"+OK\r\n"


class HangingCluster(Cluster):
    """A cluster that can hold back the disk work of nodes, and reports its age as an I/O driver does."""

    def __init__(self, count: int = 3, bounds: NodeLimits | None = None, clustered: bool = False) -> None:
        self.hung: dict[int, Collection[DiskWork]] = {}
        self.writes: dict[int, tuple[int, WalWrite]] = {}
        self.jobs: dict[int, tuple[int, Job]] = {}
        self.closed: set[tuple[int, int]] = set()
        super().__init__(count, bounds=bounds, clustered=clustered)

    def hooks(self, node: int) -> DriverHooks:
        return DriverHooks(data_path=f"/data{node}")

    def hang(self, *nodes: int) -> None:
        self.hung |= dict.fromkeys(nodes, (DiskWork.WAL, DiskWork.ENGINE))

    def turned(self, node: int, turn: Turn) -> None:
        self.closed |= {(node, number) for number in turn.close}
        if turn.wal_write is not None and DiskWork.WAL in self.hung.get(node, ()):
            self.writes[node], turn.wal_write = (self.now_ns, turn.wal_write), None
        if turn.jobs and DiskWork.ENGINE in self.hung.get(node, ()):
            self.jobs[node], turn.jobs = (self.now_ns, *turn.jobs), ()

    def resume(self) -> None:
        self.hung = {}
        for node in {*self.writes, *self.jobs}:  # A driver does this before each input event.
            self.hosts[node].set_time(self.now_ns, self.wall_ms)
        for node, (_, write) in self.writes.items():
            self.hosts[node].on_wal_written(write.sequence)
        for node, (_, job) in self.jobs.items():
            self._run(self.hosts[node], job)
        self.writes, self.jobs = {}, {}

    def watch(self, seconds: float) -> None:
        for _ in range(int(4 * seconds)):
            self.run(250)
            for node, host in self.hosts.items():
                held = ((DiskWork.WAL, self.writes), (DiskWork.ENGINE, self.jobs))
                host.set_time(self.now_ns, self.wall_ms)
                host.stalls.on_ages({work: self.now_ns - of[node][0] for work, of in held if node in of})
                self.turn(node)

    def submit(self, node: int, *command: str) -> int:
        connection = self.connect(node)
        self.send(node, connection, command)
        return connection

    def alerts(self, node: int) -> dict[str, str]:
        return {name: each.text for name, each in self.hosts[node].metadata_group.catalogue.alerts.items()}


@pytest.mark.slow
def test_stalled_leader_withdraws_raises_an_alert_and_returns() -> None:
    cluster = HangingCluster()
    sick = cluster.elect()
    other, host = sick % 3 + 1, cluster.hosts[sick]
    cluster.hang(sick)
    cluster.submit(sick, "SET", "a", "1")
    cluster.watch(1.5)
    assert host.health()[0], "a write may take this long"
    cluster.watch(3)
    assert cluster.hosts[other].default.core.leader not in (0, sick)
    assert not host.readiness.can_serve()
    assert host.health()[1].startswith(f"its disk is stalled: a WAL write in /data{sick} has been waiting")
    connection = cluster.submit(sick, "GET", "a")
    assert cluster.received(sick, connection) == DISK_STALLED
    assert (sick, connection) in cluster.closed
    queued_bytes, last = host.wal.queued_bytes, host.default.status()["last"]
    for _ in range(5):
        assert cluster.call(other, ("SET", "a", "x" * 10_000)) == OK
    cluster.watch(12)
    assert (host.wal.queued_bytes, host.default.status()["last"]) == (queued_bytes, last)
    assert f"/data{sick}" in cluster.alerts(other)[f"disk-stalled node {sick}"]
    shown = [alert["name"] for alert in host.cluster_status.to_json()["alerts"]]
    assert shown == [f"disk-stalled node {sick}"], "although its own catalogue is out of date"
    assert json.loads(json.dumps(cluster.hosts[other].status()))["disk_stalls"].keys() == {str(sick)}
    cluster.resume()
    cluster.watch(6)
    assert host.readiness.can_serve()
    assert cluster.call(sick, ("STRLEN", "a")) == b":10000\r\n"
    assert cluster.hosts[other].peers.is_in_service(sick)


def test_every_node_directs_clients_away_from_a_stalled_one() -> None:
    cluster = HangingCluster(clustered=True)
    sick = cluster.elect()
    cluster.watch(1)
    assert sick in {cluster.hosts[sick].slots.owners(slot)[0] for slot in (0, 8000, 16000)}
    cluster.hang(sick)
    cluster.submit(sick, "SET", "a", "1")
    cluster.watch(2.25)
    for host in cluster.hosts.values():
        assert host.sentinel.locator.replica_nodes("default")[-1] == sick
        assert sick not in {host.slots.owners(slot)[0] for slot in (0, 8000, 16000)}


@pytest.mark.slow
@pytest.mark.ci_cases("primary-backup", "quorum")
@pytest.mark.parametrize("mode", ["raft", "chain", "primary-backup", "paxos", "quorum", "gossip"])
def test_writes_resume_in_every_mode(mode: str) -> None:
    cluster = HangingCluster()
    cluster.elect()
    assert cluster.call(1, ("KEYSPACE", "CREATE", "t", "REPLICATION", mode), within_ms=5000) == OK
    cluster.watch(12)
    group = cluster.hosts[1].router.by_name[b"t"]
    sick = group.leader or 1
    other = sick % 3 + 1
    cluster.hang(sick)
    cluster.submit(sick, "SET", "t:a", "1")
    cluster.watch(5)
    assert cluster.hosts[sick].context.withdrawn
    for number in range(60):  # The stalled node is the preferred leader, and must not be offered its role.
        assert cluster.call(other, ("SET", "t:b", number), within_ms=100) == OK
        cluster.watch(0.25)
    assert not group.has_log or cluster.hosts[other].router.by_name[b"t"].leader not in (0, sick)
    cluster.resume()
    cluster.watch(15)
    assert cluster.call(sick, ("GET", "t:b")) == b"$2\r\n59\r\n"
    digests = {host.router.replicas[group.number].digest()[1] for host in cluster.hosts.values()}
    assert len(digests) == 1 or mode == "paxos", "only Paxos leaves a minority behind"


@pytest.mark.slow_after_first
@pytest.mark.parametrize("count", [1, 3])
def test_leader_and_reads_stay_when_all_disks_stall(count: int) -> None:
    cluster = HangingCluster(count)
    leader = cluster.elect()
    assert cluster.call(leader, ("CONFIG", "SET", "comity-alert-to", "http://example.org/")) == OK
    sent: list[bytes] = []
    cluster.hosts[leader].alerts._outbox.send = lambda _, body, __: sent.append(body)
    term = cluster.hosts[leader].default.status()["term"]
    cluster.hang(*cluster.hosts)
    cluster.submit(leader, "SET", "a", "1")
    cluster.watch(11)
    assert cluster.call(leader, ("GET", "b")) == b"$-1\r\n"
    assert {host.default.status()["term"] for host in cluster.hosts.values()} == {term}
    assert not any(host.health()[0] for host in cluster.hosts.values())
    assert [json.loads(body)["alert"] for body in sent] == ["disk-stalled"]
    cluster.resume()
    cluster.watch(0.5)
    assert cluster.call(leader, ("SET", "b", "1")) == OK
    assert all(host.health()[0] for host in cluster.hosts.values())


def test_hung_flush_withdraws_the_node_only_once_writes_wait_for_it() -> None:
    limits = NodeLimits(flush_bytes=1000, unflushed_bytes=50_000, stall_ns=SECOND_NS // 4)
    cluster = HangingCluster(bounds=limits)
    sick = cluster.elect()
    other, host = sick % 3 + 1, cluster.hosts[sick]
    cluster.hung[sick] = (DiskWork.ENGINE,)
    assert cluster.call(other, ("SET", "a", "x" * 2000)) == OK
    cluster.watch(3)
    assert host.health()[0]
    assert "flush" in cluster.hosts[other].stalls.recent(SECOND_NS)[sick].text
    assert cluster.call(other, ("SET", "b", "x" * 60_000)) == OK
    cluster.watch(2)
    assert host.context.withdrawn
    assert cluster.hosts[other].default.core.leader not in (0, sick)


def test_hung_audit_write_counts_as_failed_until_it_finishes() -> None:
    cluster = HangingCluster(1)
    host = cluster.hosts[cluster.elect()]
    host.stalls.on_ages({DiskWork.AUDIT: 2 * SECOND_NS})
    assert host.health() == (False, "the audit log cannot be written: a write in /data1 does not finish")
    assert "audit" in host.stalls.recent(SECOND_NS)[1].text
    host.audit.on_written(0, (0, ""), "")
    assert host.health()[0]
