"""When a copy asks for a checkpoint, and what became of its last attempt to encode the state."""

import logging
from concurrent.futures import Future

from comity.blocks.replicated.protocol.local import Encoded, Local
from comity.blocks.replicated.protocol.position import Position
from comity.units import KIB

CHECKPOINT_BYTES = 256 * KIB
"""A checkpoint is due after calls of this size, or of the size of the state if that is larger."""
QUIET_S = 1.0
CHECKPOINT_S = 10.0
"""It is also due `QUIET_S` after the last call, and `CHECKPOINT_S` after the first."""
SMALL_STATE_BYTES = 32 * KIB
"""For a larger state, which takes longer to encode, both times grow in proportion."""

_LOG = logging.getLogger("comity")


class Stopwatch:
    """Measures how long an index has stayed the same."""

    def __init__(self) -> None:
        self._index, self._since_s = -1, 0.0

    def elapsed_s(self, index: int, now_s: float) -> float:
        """Return the time since the first of the consecutive calls with this index."""
        if index != self._index:
            self._index, self._since_s = index, now_s
        return now_s - self._since_s


class Schedule:
    """The checkpoints of one copy, in either format."""

    def __init__(self, local: Local, position: Position, state_bytes: int) -> None:
        self.state_bytes = state_bytes
        self.error: Exception | None = None
        self.error_index = 0
        """The checkpoint at which `error` kept the state from being encoded."""
        self._local = local
        self._position = position
        self._first_change = Stopwatch()
        self._last_change = Stopwatch()

    def is_due(self, is_wanted: bool) -> bool:
        """Return whether a checkpoint should begin, given that none is open."""
        position, now_s = self._position, self._local.host.now_s()
        if position.unchecked_bytes >= max(CHECKPOINT_BYTES, self.state_bytes):
            return True
        if is_wanted:
            return position.changed_index > max(position.snapshot_index, self.error_index)
        scale = max(1, self.state_bytes / SMALL_STATE_BYTES)
        return position.changed_index > position.checked_index and (
            self._last_change.elapsed_s(position.changed_index, now_s) >= QUIET_S * scale
            or self._first_change.elapsed_s(position.checked_index, now_s) >= CHECKPOINT_S * scale
        )

    def collect(self, index: int, encoding: Future[Encoded]) -> Encoded | None:
        """Wait for the state of the checkpoint at `index`. Return None if it cannot be encoded."""
        try:
            encoded = encoding.result()
        except (TypeError, ValueError) as error:
            if self.error is None:
                name = self._local.methods.cls.__qualname__
                _LOG.error("%s has no snapshot, so its log grows: %s", name, error)
            self.error, self.error_index = error, index
            return None
        self.error, self.state_bytes = None, len(encoded[0])
        return encoded
