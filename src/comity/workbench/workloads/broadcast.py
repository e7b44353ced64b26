"""The broadcast workload: g-set with different message names, plus a topology message at startup."""

from comity.workbench.messages import Body
from comity.workbench.topologies import neighbours
from comity.workbench.workloads.g_set import GrowingSet


class Broadcast(GrowingSet):
    name = "broadcast"
    promise = "Every message reaches every node, and no node returns a message that was never sent."
    add, element, elements = "broadcast", "message", "messages"

    def greetings(self, node: str) -> list[Body]:
        return [{"type": "topology", "topology": neighbours(self.settings.topology, self.settings.names)}]
