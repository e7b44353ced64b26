"""Lets a leader put the batches of several busy nodes into one log entry.

A busy node sends its next batch soon after its last one is applied. Proposed as they arrive, the batches of
three nodes cost three entries, each with its own messages and fsyncs. Once they have shared an entry, they
are answered together and return together, so the wait for the last of them is short.

Gathering only delays batches, so no guarantee depends on it.
"""

from collections.abc import Set as AbstractSet

from comity.node.groups.log.linger import MAX_LINGER_NS, Backoff
from comity.replica import NEVER, NodeId
from comity.units import MILLISECOND_NS

MIN_BUSY_COMMANDS = 4
"""A node with a smaller batch has time to spare, and is not waited for."""
BUSY_NS = 20 * MILLISECOND_NS
"""How long a node counts as busy after its batch was proposed. A distant node takes longer to return."""
MAX_GATHERED_BYTES = 32 << 10
"""Batches of a larger total size are worth an entry of their own."""


class Gathering:
    """Decides whether the batches that the leader on `node` could propose wait for those of other nodes."""

    __slots__ = ("_backoff", "_node", "busy_until_ns", "until_ns")

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self.busy_until_ns: dict[NodeId, int] = {}
        """The nodes whose next batch is expected. The leader is added only beside another."""
        self.until_ns = NEVER
        """The time at which the waiting batches are proposed anyway, or `NEVER` if none wait."""
        self._backoff = Backoff()

    def on_proposed(self, now_ns: int, origin: NodeId, commands: int) -> None:
        """Record a batch with this many commands."""
        if commands >= MIN_BUSY_COMMANDS and (origin != self._node or self.expects_other_than(origin)):
            self.busy_until_ns[origin] = now_ns + BUSY_NS

    def expects_other_than(self, origin: NodeId) -> bool:
        """Return False if a batch of `origin` certainly need not wait."""
        return len(self.busy_until_ns) > (origin in self.busy_until_ns)

    def holds(self, now_ns: int, origins: AbstractSet[NodeId], size_bytes: int) -> bool:
        """Return whether batches from `origins`, of this total size, must wait."""
        busy = self.busy_until_ns = {node: at for node, at in self.busy_until_ns.items() if at > now_ns}
        if len(busy) < 2 or busy.keys() <= origins or size_bytes > MAX_GATHERED_BYTES:
            if self.until_ns != NEVER:
                self.until_ns = NEVER
                self._backoff.on_success()
        elif self.until_ns == NEVER and not self._backoff.skips():
            self.until_ns = now_ns + MAX_LINGER_NS
        return self.until_ns != NEVER

    def on_timer(self, now_ns: int) -> None:
        """End a wait that has timed out. The next call of `holds` returns False."""
        if now_ns >= self.until_ns:
            self.until_ns = NEVER
            self._backoff.on_timeout()
