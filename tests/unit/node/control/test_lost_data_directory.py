"""A member that has lost its data directory is not counted, and a new cluster forms without a flag."""

import msgspec
import pytest
from tests.support.acl_cluster import AclCluster
from tests.support.memory_client import started
from tests.support.memory_cluster import Cluster

from comity.formats import wal
from comity.formats.versions import FLOOR, SUPPORTED
from comity.node.runtime.config import NodeLimits
from comity.node.storage.wal import HOST_GROUP, Boot, WriteAheadLog
from comity.replica import AddMember, Member
from comity.simulator.previous_release import PREVIOUS_FORMATS
from comity.store.engines.memory import MemoryEngine

OK = b"+OK\r\n"


class NamedDisks(Cluster):
    """A cluster with directory IDs and peer handshakes. A rejected connection carries no frames."""

    def __init__(self, count=3, absent=(), **options):
        self.names = {node: f"disk {node}" for node in range(1, count + 1)}
        self.absent = set(absent)
        super().__init__(count, **options)
        self.absent.clear()

    def configured(self, config):
        return msgspec.structs.replace(config, directory=self.names[config.node])

    def start(self, node):
        if node in self.absent:
            return
        pairs = [pair for peer in self.hosts for pair in ((node, peer), (peer, node))]
        self.cut.update(pairs)
        super().start(node)
        for source, target in pairs:
            self.dial(source, target)
        for each in self.hosts:
            self.turn(each)

    def dial(self, source, target):
        host = self.hosts[source]
        hello = (source, "", host.incarnation, self.names[source], host.config.formats)
        if reason := self.hosts[target].peers.on_handshake(*hello):
            host.peers.on_handshake_rejected(target, reason)
        else:
            self.cut.discard((source, target))

    def swap_disk(self, node, disk=None):
        """Give a stopped node `disk`, or an empty disk, and return its previous one."""
        before = self.names[node], self.segments[node], self.engines[node]
        self.names[node], self.segments[node], self.engines[node] = disk or ("empty", {}, MemoryEngine())
        return before


@pytest.mark.slow
@pytest.mark.parametrize("formats", [SUPPORTED, PREVIOUS_FORMATS], ids=["finalized", "not finalized"])
def test_empty_member_forms_no_quorum_after_full_restart_and_rejoins_with_its_directory(formats):
    cluster = started(
        3, NamedDisks, formats=formats, bounds=NodeLimits(segment_bytes=500, log_bytes=1000, flush_bytes=200)
    )
    for number in range(30):  # Enough to remove the segment of the first contact.
        assert cluster.call(1, ("SET", "before", number)) == OK
    cluster.kill(3)
    cluster.elect()
    assert cluster.call(1, ("SET", "acknowledged", 1)) == OK
    cluster.kill(1)
    cluster.kill(2)
    original = cluster.swap_disk(2)
    cluster.start(2)
    cluster.start(3)
    cluster.run(3000)
    assert not any(host.default.core.leader for host in cluster.hosts.values())
    ready, reason = cluster.hosts[2].health()
    assert not ready
    assert "comity rebuild" in reason

    cluster.kill(2)
    cluster.swap_disk(2, original)
    cluster.start(2)
    cluster.elect()
    assert cluster.call(3, ("GET", "acknowledged")) == b"$1\r\n1\r\n"


def test_catalogue_names_the_directories():
    assert started(3, NamedDisks).hosts[3].metadata_group.catalogue.directories == {
        1: "disk 1",
        2: "disk 2",
        3: "disk 3",
    }


def two_of_three():
    cluster = NamedDisks(absent=[3])
    while not cluster.hosts[2].health()[0]:
        assert cluster.now_ns < 10**10
        cluster.run(1)
    return cluster


def test_two_of_three_new_nodes_create_a_keyspace_once_ready_and_the_third_joins_late():
    cluster = two_of_three()
    assert cluster.call(2, ("KEYSPACE", "CREATE", "k", "REPLICAS", 2), within_ms=3000) == OK
    cluster.start(3)
    cluster.run(2000)
    assert cluster.hosts[3].health() == (True, "ready")


def test_new_node_is_not_ready_before_the_format_is_chosen_when_a_member_starts_a_moment_later():
    cluster = NamedDisks(absent=[3])
    for milliseconds in range(1000):
        if milliseconds == 500:
            cluster.start(3)
        cluster.run(1)
        assert all(
            host.context.format == SUPPORTED.newest for host in cluster.hosts.values() if host.health()[0]
        )
    assert all(host.health()[0] for host in cluster.hosts.values())
    assert cluster.call(2, ("ACL", "SETUSER", "app"), within_ms=8000) == OK


def test_new_cluster_uses_the_format_of_an_older_member_that_starts_a_moment_later():
    cluster = NamedDisks(absent=[3])
    cluster.run(500)
    cluster.formats = PREVIOUS_FORMATS
    cluster.start(3)
    cluster.run(3000)
    assert [host.context.format for host in cluster.hosts.values()] == [PREVIOUS_FORMATS.newest] * 3


def test_node_that_first_met_the_empty_directory_takes_the_name_in_the_catalogue():
    cluster = two_of_three()
    cluster.run(100)
    cluster.kill(2)
    cluster.start(3)
    late = cluster.hosts[3].peers
    assert late.on_handshake(2, "", 9, "empty", SUPPORTED) == ""
    cluster.run(2000)
    assert "comity rebuild" in late.rejected[2]
    cluster.hosts[3].peer_input.on_frame(2, [])
    assert 2 not in late.last_contact_ns
    cluster.start(2)
    assert (2, 3) not in cluster.cut
    assert not late.rejected


@pytest.mark.slow
def test_empty_member_that_one_peer_refuses_does_not_vote_with_a_peer_that_never_met_it():
    cluster = two_of_three()
    cluster.kill(2)
    cluster.swap_disk(2)
    cluster.start(2)
    cluster.kill(1)
    cluster.start(3)
    cluster.run(6000)
    assert not any(host.default.core.leader for host in cluster.hosts.values())
    assert "comity rebuild" in cluster.hosts[2].health()[1]


def test_node_that_is_not_a_member_may_change_its_directory():
    peers = started(3, NamedDisks).hosts[1].peers
    assert (
        peers.on_handshake(4, "", 1, "first", SUPPORTED)
        == peers.on_handshake(4, "", 1, "second", SUPPORTED)
        == ""
    )


def test_recorded_directories_are_recovered_and_readable_as_plain_boot_records():
    journal, segments = WriteAheadLog(), {}
    journal.count_start(FLOOR)
    for node in (2, 3):
        journal.record_directories({node: f"disk {node}"})
        write = journal.write(1 << 20, list, lambda _: 0)
        segments[write.segment] = segments.get(write.segment, b"") + write.data
        journal.on_written(write.sequence)
    recovered = WriteAheadLog.recover(segments.items())
    assert recovered.directories == {2: "disk 2", 3: "disk 3"}
    ((name, data),) = segments.items()
    records = [record for frame in wal.scan(name, data, None, True, None).frames for record in frame.records]
    assert {(group, msgspec.msgpack.decode(data, type=Boot)) for group, _, data in records} == {
        (HOST_GROUP, Boot(1, FLOOR))
    }


def test_node_that_connected_before_it_was_invited_must_show_its_invitation():
    cluster = AclCluster()
    leader = cluster.hosts[1].default.core.leader
    for host in cluster.hosts.values():
        assert host.peers.on_handshake(4, "", 1, "disk 4", SUPPORTED) == ""
    invitation = cluster.call(leader, ("COMITY.TOKEN", "INVITE", 4), within_ms=2000).split()[1].decode()
    cluster.hosts[leader].administer("default", AddMember(Member(4, "host4:1")), lambda _: None)
    cluster.run(500)
    for host in cluster.hosts.values():
        assert "start it with --join-token" in host.peers.rejected[4]
        assert host.peers.on_handshake(4, "", 2, "disk 4", SUPPORTED, invitation) == ""
    cluster.run(500)
    assert not any(host.peers.rejected for host in cluster.hosts.values())
