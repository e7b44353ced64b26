"""How far a log has come, in either format: which batches count, and where its checkpoints are."""

import msgspec

from comity.blocks.replicated.protocol import entries
from comity.blocks.replicated.protocol.entries import Batch, Calls

ENTRY_OVERHEAD_BYTES = 64


class Position(msgspec.Struct, array_like=True):
    """A snapshot of format 2 stores these fields."""

    index: int = 0
    """The index of the last entry that was read."""
    callers: dict[bytes, tuple[int, int]] = {}
    """Caller -> the sequence number and the index of its last admitted batch."""
    changed_index: int = 0
    """The last batch with calls."""
    checked_index: int = 0
    """The last checkpoint that has begun."""
    snapshot_index: int = 0
    previous_snapshot_index: int = 0
    """The last two checkpoints that have a snapshot, or lower bounds for them."""
    unchecked_bytes: int = 0
    """Roughly how much the log has grown since `checked_index`."""

    def includes(self, batch: Batch | Calls) -> bool:
        """Return whether this batch, or a later one of its caller, was admitted."""
        return batch.sequence <= self.callers.get(batch.caller, (0, 0))[0]

    def admit(self, batch: Batch | Calls) -> bool:
        """Count the batch at `index`. Return False if it is a duplicate or came too late."""
        if self.includes(batch) or self.index - batch.base > entries.WINDOW:
            return False
        self.callers[batch.caller] = (batch.sequence, self.index)
        if batch.calls:
            self.changed_index = self.index
            self.unchecked_bytes += ENTRY_OVERHEAD_BYTES + sum(map(len, batch.calls))
        return True

    def begin_checkpoint(self) -> None:
        """Record a checkpoint at `index`, and forget the callers whose duplicates would come too late."""
        self.checked_index, self.unchecked_bytes = self.index, 0
        oldest = self.index - entries.WINDOW
        self.callers = {caller: last for caller, last in self.callers.items() if last[1] >= oldest}

    def end_checkpoint(self) -> None:
        """Record that the last checkpoint has its snapshot."""
        self.previous_snapshot_index, self.snapshot_index = self.snapshot_index, self.checked_index
