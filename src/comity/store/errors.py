"""Typed errors of the store."""

from __future__ import annotations

REPLACE = "rebuild this node from the others with `comity rebuild`"
"""The next step for a node with lost or damaged data. See docs/operating/rebuilding-a-node.md."""


class StoreError(Exception):
    """Any error the store raises."""


class EngineError(StoreError):
    """An engine cannot be opened, read or written.

    what: what went wrong, where: the path, advice: what to do about it. damage: whether it is of no use to
    try again. full: whether the disk has no room.
    """

    def __init__(
        self, what: str, where: str, advice: str, *, damage: bool = False, full: bool = False
    ) -> None:
        self.what = what
        self.where = where
        self.advice = advice
        self.damage = damage
        self.full = full
        super().__init__(f"{where}: {what}; {advice}")


class StateError(StoreError):
    """What the engine holds is not a state this version can read; the replica must not start."""


class SnapshotError(StoreError):
    """A snapshot chunk of a peer that does not fit what was staged before it, or cannot be read here."""


class CommandError(StoreError):
    """A command cannot be carried out; its text goes to the client as an error reply.

    text: as Redis words it, with its prefix and without the leading `-`.
    """

    def __init__(self, text: bytes) -> None:
        self.text = text
        super().__init__(text.decode("utf-8", "replace"))
