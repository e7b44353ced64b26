"""The WAL's records of how far this node and its peers have come, which expose an old copy of a directory.

Progress is the sequence number of a WAL frame. An old copy writes frames too, so each peer is shown its own
number, which follows the WAL only once that peer has accepted the running process. A copy that a peer refuses
therefore shows it the same number for ever, however long it runs and however often it restarts.

A change causes no write of its own. It is stored with the next frame. See `node.control.old_copies`.
"""

import msgspec


class StoredProgress(msgspec.Struct, frozen=True, array_like=True):
    """The stored form of `Progress`. Each record replaces the one before."""

    shown: dict[int, int]
    accepted_by: list[int]
    recorded: dict[int, int]


class Progress:
    """What this node shows to each peer, and what it has recorded of each."""

    def __init__(self) -> None:
        self.recorded: dict[int, int] = {}
        """The highest progress that each peer has announced."""
        self.is_unsaved = False
        """Whether the next frame must include `stored`."""
        self._shown: dict[int, int] = {}
        """For each peer, the last frame of the last earlier process that it accepted."""
        self._accepted_at: dict[int, int] = {}
        """For each peer that has accepted this process, the first frame that records it."""

    @classmethod
    def recover(cls, stored: StoredProgress, last_sequence: int) -> Progress:
        """Return the progress of a new process, given the last record and the last frame of the WAL."""
        progress = cls()
        progress.recorded = dict(stored.recorded)
        progress._shown = stored.shown | dict.fromkeys(stored.accepted_by, last_sequence)
        return progress

    def stored(self) -> StoredProgress | None:
        """Return the record for the WAL, or None if there is nothing to store."""
        if not (self._shown or self._accepted_at or self.recorded or self.is_unsaved):
            return None
        return StoredProgress(self._shown, list(self._accepted_at), self.recorded)

    def on_accepted_by(self, peer: int, next_sequence: int) -> None:
        """Let a peer's number follow the WAL, from the frame `next_sequence` on."""
        if peer not in self._accepted_at:
            self._accepted_at[peer] = next_sequence
            self.is_unsaved = True

    def shown_to(self, peer: int, sequence: int) -> int:
        """Return what a peer is shown by a WAL that ends with the frame `sequence`. No restart lowers it."""
        if self._accepted_at.get(peer, sequence + 1) <= sequence:
            return sequence
        return min(self._shown.get(peer, 0), sequence)

    def record(self, peer: int, sequence: int) -> None:
        """Record a peer's announcement."""
        if sequence > self.recorded.get(peer, 0):
            self.recorded[peer] = sequence
            self.is_unsaved = True

    def forget(self, peer: int) -> None:
        """Drop the record of a peer, so that any copy of its directory is accepted."""
        if self.recorded.pop(peer, 0):
            self.is_unsaved = True
