"""Keeps a leader from logging a forwarded batch twice.

The state machine would skip the second copy, but only after every replica had received and stored it.
"""

from comity.node.groups.local import LogReplicaBase
from comity.store.payloads.batches import decode_batch_head


class ForwardFilter:
    """The newest batch of each node that this leader has taken, and whose predecessors it has too."""

    def __init__(self, log: LogReplicaBase) -> None:
        self._replica = log
        self._newest: dict[int, tuple[tuple[int, int], int]] = {}
        """((the leader's term, the node's incarnation), sequence number), by node."""

    def clear(self) -> None:
        """Forget all batches, because some may not have reached the log."""
        self._newest.clear()

    def admit(self, batch: bytes) -> bool:
        """Return False for a repeated batch. The caller must propose any other, or call `clear`.

        Raises `msgspec.DecodeError` if the batch is malformed.
        """
        head = decode_batch_head(batch)
        scope = (self._replica.core.position[0], head.incarnation)
        known_scope, newest = self._newest.get(head.origin, (None, 0))
        if known_scope != scope:
            newest = 0
        if head.sequence <= newest:
            return False
        # A batch behind a gap will be skipped, so its next copy is needed.
        if head.after <= newest or head.after <= self._replica.machine.last_sequence(
            head.origin, head.incarnation
        ):
            self._newest[head.origin] = (scope, head.sequence)
        return True
