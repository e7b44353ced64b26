"""The views of a replica's state that searches keep between their reads. They are not replicated."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from comity.units import SECOND_NS

SWEEP_NS = SECOND_NS
MAX_IDLE_NS = 120 * SECOND_NS
"""A snapshot that has not been read for this long is released, because its node may have failed."""


class View(Protocol):
    """A `KeysView`."""

    def close(self) -> None:
        """Release what the view pins."""


@dataclass(eq=False, slots=True)
class Snapshot:
    """One view, which one read at a time may use."""

    view: View
    is_in_use: bool = False
    idle_since_ns: int | None = None
    """The time of the first sweep after its last use."""


class Snapshots(dict[bytes, Snapshot]):
    """A replica's snapshots, by the names that their searches have given them."""

    def __init__(self) -> None:
        self._on_added: Callable[[], object] = bool

    def watch(self, on_added: Callable[[], object]) -> None:
        """Call `on_added` for each new snapshot. It must arrange for calls of `sweep`."""
        self._on_added = on_added

    def add(self, name: bytes, view: View) -> None:
        """Keep a view, in place of any earlier one with this name."""
        self.release(name)
        self[name] = Snapshot(view)
        self._on_added()

    def is_free(self, name: bytes) -> bool:
        """Return whether a snapshot exists, and no read uses it."""
        return name in self and not self[name].is_in_use

    def take(self, name: bytes) -> Snapshot | None:
        """Reserve a snapshot until `put_back`, if it `is_free`."""
        if not self.is_free(name):
            return None
        self[name].is_in_use = True
        return self[name]

    def put_back(self, name: bytes, snapshot: Snapshot) -> None:
        """End a read. Close the snapshot if it has been released meanwhile."""
        snapshot.is_in_use, snapshot.idle_since_ns = False, None
        if self.get(name) is not snapshot:
            snapshot.view.close()

    def release(self, name: bytes) -> None:
        """Forget a snapshot, if it exists."""
        if (snapshot := self.pop(name, None)) is not None and not snapshot.is_in_use:
            snapshot.view.close()

    def release_all(self) -> None:
        """Forget all snapshots."""
        for name in list(self):
            self.release(name)

    def sweep(self, now_ns: int) -> None:
        """Release the snapshots that have been idle for too long."""
        for name, snapshot in list(self.items()):
            if snapshot.is_in_use or snapshot.idle_since_ns is None:
                snapshot.idle_since_ns = now_ns
            elif now_ns - snapshot.idle_since_ns >= MAX_IDLE_NS:
                self.release(name)
