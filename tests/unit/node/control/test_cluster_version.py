"""The cluster format version during a rolling upgrade."""

from dataclasses import replace

import pytest
from tests.support.memory_cluster import Cluster

from comity.formats.versions import REQUIRES_FINALIZE, SUPPORTED, Formats
from comity.node.runtime.config import NodeLimits
from comity.node.storage.wal import WriteAheadLog
from comity.store.command_table import TABLE
from comity.store.engines import layout
from comity.store.errors import StateError
from comity.store.persistence.meta import decode_meta

BEFORE = Formats(SUPPORTED.oldest, SUPPORTED.newest - 1)


def restart(cluster: Cluster, node: int, formats: Formats) -> None:
    """Restart a node gracefully as a version that supports `formats`, and redo all peer handshakes."""
    cluster.hosts[node].stop()
    while not cluster.hosts[node].stopped:
        cluster.run(1)
    cluster.kill(node)
    cluster.formats = formats
    cluster.start(node)
    for one in cluster.hosts.values():
        for other, host in cluster.hosts.items():
            assert one.peers.on_handshake(other, "", host.incarnation, "", host.config.formats) == ""
    cluster.elect()
    cluster.run(100)


def finalize(cluster: Cluster, node: int) -> bytes:
    return cluster.call(node, ("COMITY.FINALIZE",), within_ms=500)


def formats_on_disk(cluster: Cluster) -> set[tuple[int, int]]:
    """Return the pairs of WAL format and state format found on the nodes' disks."""
    found = set()
    for node, host in cluster.hosts.items():
        meta = cluster.engines[node].get(layout.meta_key(0))
        assert meta is not None
        journal = WriteAheadLog.recover(cluster.segments[node].items())
        found.add((journal.format, decode_meta(meta, 0).version))
        assert host.status()["format"] == journal.format
    return found


def test_new_format_is_written_only_after_finalize_and_old_data_survives() -> None:
    cluster = Cluster(3, bounds=NodeLimits(flush_interval_ns=1), formats=BEFORE)
    cluster.elect()
    assert cluster.call(1, ("SET", "old", "1")) == b"+OK\r\n"
    for node, formats in ((1, SUPPORTED), (2, SUPPORTED), (3, SUPPORTED), (2, BEFORE), (2, SUPPORTED)):
        restart(cluster, node, formats)
        assert formats_on_disk(cluster) == {(BEFORE.newest, BEFORE.newest)}
    assert all(host.health()[0] for host in cluster.hosts.values())
    assert finalize(cluster, 3) == finalize(cluster, 3) == b":%d\r\n" % SUPPORTED.newest
    cluster.run(100)
    assert cluster.call(1, ("SET", "new", "2")) == b"+OK\r\n"
    assert formats_on_disk(cluster) == {(SUPPORTED.newest, SUPPORTED.newest)}
    for node in cluster.hosts:
        assert cluster.call(node, ("MGET", "old", "new")) == b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n"
    too_old = f"reads formats 1 to {BEFORE.newest}; start a newer version of comity"
    expected = f"the cluster has format {SUPPORTED.newest}, and node 3 {too_old}"
    assert cluster.hosts[1].peers.on_handshake(3, "", 99, "", BEFORE) == expected
    cluster.formats = BEFORE
    cluster.kill(3)
    with pytest.raises(StateError, match=f"the log has format {SUPPORTED.newest}, and .* {too_old}"):
        cluster.start(3)


def test_finalize_fails_while_a_member_is_old_or_unreachable() -> None:
    cluster = Cluster(3, formats=BEFORE)
    cluster.elect()
    for node in (1, 2):
        restart(cluster, node, SUPPORTED)
    assert b"node 3 reads formats 1 to %d; upgrade it" % BEFORE.newest in finalize(cluster, 1)
    restart(cluster, 3, SUPPORTED)
    cluster.kill(3)
    cluster.elect()
    assert b"node 3 is unreachable" in finalize(cluster, 1)
    cluster.hosts[1].peers.link_up(3, BEFORE)  # Node 3 was downgraded, and has not yet connected to node 1.
    assert b"node 3 reads formats 1 to %d" % BEFORE.newest in finalize(cluster, 1)
    assert cluster.hosts[1].metadata_group.catalogue.format == BEFORE.newest


def test_new_cluster_starts_in_a_format_that_its_version_supports() -> None:
    cluster = Cluster(1, bounds=NodeLimits(flush_interval_ns=1), formats=BEFORE)
    cluster.elect()
    assert cluster.call(1, ("SET", "a", "1")) == b"+OK\r\n"
    cluster.run(100)
    assert formats_on_disk(cluster) == {(BEFORE.newest, BEFORE.newest)}


def test_new_commands_require_finalize(monkeypatch: pytest.MonkeyPatch) -> None:
    table = {**TABLE, b"SADD": replace(TABLE[b"SADD"], min_format=SUPPORTED.newest)}
    monkeypatch.setattr("comity.node.clients.command_info.TABLE", table)
    cluster = Cluster(3, formats=BEFORE)
    cluster.elect()
    for node in (1, 2):
        restart(cluster, node, SUPPORTED)
        expected = f"-ERR 'sadd' {REQUIRES_FINALIZE}\r\n".encode()
        assert cluster.call(node, ("SADD", "s", "m")) == expected
    restart(cluster, 3, SUPPORTED)
    finalize(cluster, 2)
    assert cluster.call(2, ("SET", "a", "1")) == b"+OK\r\n"
    assert cluster.call(2, ("SADD", "s", "m")) == b":1\r\n"
