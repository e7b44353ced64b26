"""Clusters with data of the first release: they keep format 1, and its limits, until they are finalized."""

from __future__ import annotations

import msgspec
import pytest
from tests.support.memory_cluster import Cluster

from comity.formats import wal
from comity.formats.versions import FIRST, SUPPORTED, Formats
from comity.node.storage.wal import HOST_GROUP
from comity.replica import TransferLeadership
from comity.store.engines import layout
from comity.store.limits import MAX_STRING_BYTES, ReplicatedLimits, StoreLimits

OLD_BOOT = b"\x92\xa4boot\x01"
"""The first record of a WAL segment as the first release wrote it, without a format version."""
SMALL = StoreLimits(
    replicated=ReplicatedLimits(made_per_entry=1000, answer_bytes=2000, string_bytes=3000, clients=1)
)
OVER_TODAYS_LIMITS = [
    ("SETRANGE", "long", 5000, "x"),
    ("APPEND", "long", "y"),
    ("COPY", "long", "copy"),
    ("CLIENT", "ONCE", "a", 1, "INCR", "n"),
    ("CLIENT", "ONCE", "b", 1, "INCR", "n"),
    ("CLIENT", "ONCE", "a", 1, "INCR", "n"),
]
REPLIES = b":5001\r\n:5002\r\n:1\r\n:1\r\n:2\r\n:3\r\n"


class OldCluster(Cluster):
    """A cluster with peer handshakes, whose nodes in `old` start on a WAL of the first release."""

    def __init__(self, count: int = 3, old: tuple[int, ...] = (1, 2, 3), **options) -> None:
        self.old = old
        super().__init__(count, **options)

    def start(self, node: int) -> None:
        if node in self.old and not self.segments[node]:
            self.segments[node][wal.segment_name(1)] = wal.encode_frame(1, [(HOST_GROUP, 0, OLD_BOOT)])
        super().start(node)
        for number, host in self.hosts.items():
            for peer, other in self.hosts.items():
                if peer != number:
                    assert not host.peers.on_handshake(
                        peer, "", other.incarnation, "", other.peers.own_formats
                    )

    def formats_in_force(self) -> set[int]:
        return {host.context.format for host in self.hosts.values()}

    def restart_all(self, clean: bool = False) -> None:
        for node in list(self.hosts):
            if clean:
                self.hosts[node].stop()
                while not self.hosts[node].stopped:
                    self.run(1)
            self.kill(node)
        for node in range(1, self.count + 1):
            self.start(node)
        self.elect()

    def finalize(self) -> None:
        assert self.call(1, ("COMITY.FINALIZE",), within_ms=500) == b":%d\r\n" % SUPPORTED.newest

    def origin_rows(self, node: int) -> list[list]:
        rows = self.engines[node].scan(b"", b"\xff" * layout.PREFIX_BYTES)
        family = layout.FAMILY_ORIGINS
        return [msgspec.msgpack.decode(row) for key, row in rows if key[layout.PREFIX_BYTES] == family]


def assert_old_writes_are_there(cluster: Cluster) -> None:
    cluster.run(200)
    for node in cluster.hosts:
        assert cluster.call(node, ("STRLEN", "copy")) == b":5002\r\n"
        assert cluster.call(node, ("GET", "n")) == b"$1\r\n3\r\n"


@pytest.mark.slow
def test_a_cluster_of_the_first_release_keeps_format_1_until_it_is_finalized() -> None:
    cluster = OldCluster()
    for _ in range(2):
        cluster.restart_all(clean=True)
        cluster.run(1500)
        assert cluster.formats_in_force() == {FIRST}
        assert all(host.health()[0] for host in cluster.hosts.values())
    cluster.finalize()
    cluster.restart_all()
    assert cluster.formats_in_force() == {SUPPORTED.newest}


def test_a_node_with_an_empty_directory_does_not_finalize_the_cluster_that_it_leads() -> None:
    cluster = OldCluster(old=(1, 2))
    cluster.hosts[cluster.elect()].administer("default", TransferLeadership(3), lambda _: None)
    cluster.run(1500)
    assert cluster.elect() == 3
    assert cluster.formats_in_force() == {FIRST}


def test_a_new_cluster_that_restarts_in_format_1_still_goes_to_the_newest_format() -> None:
    cluster = OldCluster(old=(), formats=Formats(FIRST, FIRST))
    cluster.elect()
    assert cluster.call(1, ("SET", "a", 1)) == b"+OK\r\n"
    cluster.formats = SUPPORTED
    cluster.restart_all()
    cluster.run(100)
    assert cluster.formats_in_force() == {SUPPORTED.newest}


def test_origin_rows_keep_the_old_shape_until_finalize_and_are_all_rewritten_after_it() -> None:
    cluster = OldCluster()
    cluster.elect()
    for node in cluster.hosts:
        assert cluster.call(node, ("SET", "a", 1)) == b"+OK\r\n"
    cluster.restart_all(clean=True)
    assert [row[3] for row in cluster.origin_rows(1)] == [{}] * 3
    cluster.finalize()
    cluster.restart_all(clean=True)
    assert [len(row) for row in cluster.origin_rows(1)] == [3] * 3


@pytest.mark.parametrize("finalized", [False, True])
def test_entries_of_format_1_are_replayed_with_the_limits_of_format_1(finalized: bool) -> None:
    cluster = OldCluster(1, limits=SMALL)
    cluster.elect()
    assert cluster.call(1, *OVER_TODAYS_LIMITS) == REPLIES
    if finalized:
        cluster.hosts[1].jobs.sync = lambda: None  # Crash before the state is durable.
        cluster.finalize()
    assert cluster.hosts[1].default.machine.durable == 0
    cluster.restart_all()
    assert_old_writes_are_there(cluster)
    assert cluster.call(1, ("SETRANGE", "new", 5000, "x")).startswith(b"-ERR" if finalized else b":5001")


def test_a_replica_that_lacks_entries_of_format_1_after_finalize_gets_a_snapshot() -> None:
    cluster = OldCluster(limits=SMALL)
    assert cluster.elect() == 1
    cluster.cut = {(1, 3)}
    assert cluster.call(1, *OVER_TODAYS_LIMITS) == REPLIES
    cluster.finalize()
    cluster.run(300)
    cluster.kill(3)
    cluster.old, cluster.segments[3], cluster.cut = (), {}, set()
    for host in cluster.hosts.values():
        host.peers.directories.last_shown.clear()  # As if the node joined under a new ID.
    cluster.start(3)
    cluster.run(2000)
    assert_old_writes_are_there(cluster)


@pytest.mark.slow
def test_a_snapshot_carries_a_string_over_todays_limit() -> None:
    size = MAX_STRING_BYTES + (2 << 20)
    cluster = OldCluster()
    assert cluster.elect() == 1
    cluster.cut = {(1, 3)}
    assert cluster.call(1, ("SETRANGE", "long", size - 1, "x")) == b":%d\r\n" % size
    cluster.finalize()
    cluster.run(300)
    cluster.cut = set()
    cluster.run(3000)
    assert cluster.hosts[3].default.machine.stats()["generation"] % 2, "no snapshot was installed"
    assert cluster.call(3, ("STRLEN", "long")) == b":%d\r\n" % size
