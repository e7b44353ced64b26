"""An in-memory cluster whose nodes scrub, and a way to change a value behind a replica's back."""

from tests.support.memory_cluster import Cluster
from tests.support.waiting import run_until

from comity.node.assemble import DriverHooks
from comity.node.runtime.messages.scrub import ScrubStatus
from comity.node.scrub.files import StoredFiles
from comity.store.engines import layout


class MemoryFiles(StoredFiles):
    """The WAL segments of one node of a `Cluster`."""

    has_wal = True

    def __init__(self, cluster: Cluster, node: int) -> None:
        self.cluster, self.node, self.progress = cluster, node, b""
        self.segments_read: list[str] = []

    def read_segment(self, name: str, offset: int, size: int) -> bytes:
        self.segments_read.append(name)
        return bytes(self.cluster.segments[self.node].get(name, b"")[offset : offset + size])

    def load_progress(self) -> bytes:
        return self.progress

    def save_progress(self, data: bytes) -> None:
        self.progress = data


class ScrubbingCluster(Cluster):
    def __init__(self, *arguments, **options) -> None:
        self.files: dict[int, MemoryFiles] = {}
        super().__init__(*arguments, **options)

    def hooks(self, node: int) -> DriverHooks:
        return DriverHooks(stored_files=self.files.setdefault(node, MemoryFiles(self, node)))

    def scrub(self, node: int = 1) -> ScrubStatus:
        """Scrub the cluster through a node, and return that node's status afterwards."""
        assert self.call(node, ("COMITY.SCRUB", "START")) == b"+OK\r\n"
        hosts = self.hosts.values()
        run_until(self.run, lambda: not any(host.scrubber.status().is_running for host in hosts), "the scrub")
        return self.hosts[node].scrubber.status(with_keys=True)

    def overwrite_end_of_record(self, node: int, key: bytes, end: bytes, group: int = 0) -> None:
        """Change the stored record of a flushed key, which the replica's cache knows nothing about."""
        engine, family = self.engines[node], self.hosts[node].router.replicas[group].machine.context.family
        record = engine.get(layout.cell_key(family, key))
        engine.write([(layout.cell_key(family, key), record[: -len(end)] + end)])
