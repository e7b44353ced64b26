"""Write-ahead logs as old releases left them, and an in-memory cluster that starts on such logs."""

import sys
from contextlib import contextmanager

import msgspec
from tests.support.memory_cluster import Cluster

from comity.formats import wal
from comity.formats.versions import FIRST, FLOOR, SUPPORTED, Formats
from comity.node.storage.wal import HOST_GROUP
from comity.protocols.raft.records import hard_state_record
from comity.replica import EntryKind
from comity.replica.logged.messages import Entry
from comity.replica.logged.recovery import entry_record
from comity.store.payloads.batches import encode_batch

UNNUMBERED = 0
"""Stands for format 1 as the first release wrote it, without a number."""
encode = msgspec.msgpack.encode


def command_entry(sequence: int, *commands: tuple, term: int = 1, format_: int = 0) -> Entry:
    """Return an entry that names its format only if `format_` is given."""
    words = [[each if isinstance(each, bytes) else str(each).encode() for each in args] for args in commands]
    proposal = (1_600_000_000_000, [encode_batch(1, 1, sequence, 0, 2, words)], format_)
    return Entry(term, EntryKind.COMMAND, encode(proposal if format_ else proposal[:2]))


def segment(format_: int, entries: list[Entry], first: int = 1, sequence: int = 1) -> dict[str, bytes]:
    """Return a segment of one frame, with entries of the metadata group from the index `first` on."""
    boot = encode(("boot", 1, format_) if format_ else ("boot", 1))
    term = max((each.term for each in entries), default=1)
    records = [hard_state_record(term, 0), *(entry_record(*each) for each in enumerate(entries, first))]
    frame = [(HOST_GROUP, 0, boot), *((0, each.index, each.data) for each in records)]
    return {wal.segment_name(sequence): wal.encode_frame(sequence, frame)}


@contextmanager
def running_in(number: int, monkeypatch):
    """Lower the floor, so that a cluster in memory can store data of an older format. Yield its `formats`.

    Only the store and the catalogue behave as they did then.
    """
    with monkeypatch.context() as patch:
        for name, module in list(sys.modules.items()):
            if name.startswith("comity.") and vars(module).get("FLOOR") is FLOOR:
                patch.setattr(module, "FLOOR", number)
        yield Formats(FIRST, number)


def restart_with_this_release(cluster: Cluster) -> None:
    """Stop all nodes, and start them with today's formats."""
    nodes, cluster.formats = list(cluster.hosts), SUPPORTED
    for node in nodes:
        cluster.kill(node)
    for node in nodes:
        cluster.start(node)
    cluster.elect()
    cluster.run(3000)


class OldCluster(Cluster):
    """A cluster with peer handshakes, whose nodes first start on the given segments."""

    def __init__(self, logs: list[dict[str, bytes]], **options) -> None:
        self._logs = dict(enumerate(logs, 1))
        super().__init__(len(logs), **options)

    def start(self, node: int) -> None:
        self.segments[node] |= self._logs.pop(node, {})
        super().start(node)
        for number, host in self.hosts.items():
            for peer, other in self.hosts.items():
                if peer != number:
                    assert not host.peers.on_handshake(
                        peer, "", other.start_count, "", other.peers.own_formats
                    )

    def restart(self, *nodes: int) -> None:
        for node in nodes:
            self.kill(node)
        for node in nodes:
            self.start(node)
