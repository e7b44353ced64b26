"""An in-memory cluster that shows the destructive commands that it has recorded."""

from tests.support.memory_cluster import Cluster

from comity.keyspaces.catalogue import DestructiveEvent
from comity.keyspaces.destructive_events import log_of


class RecordingCluster(Cluster):
    def events(self, node: int = 1) -> tuple[DestructiveEvent, ...]:
        """Return the events in a node's catalogue, once their outcomes have had time to arrive."""
        self.run(60)
        return log_of(self.hosts[node].metadata_group.catalogue).events
