"""Typed errors of the store."""

REBUILD_ADVICE = "rebuild this node from the others with `comity rebuild`"
"""The next step for a node with lost or damaged data. See docs/operating/replacing-a-node.md."""


class StoreError(Exception):
    """Any error the store raises."""


class EngineError(StoreError):
    """A storage engine could not be opened, read or written.

    `what` describes the failure, `where` is the path, and `advice` is the remedy. `damage` is true if
    retrying is pointless, and `full` is true if the disk is out of space. `corrupt` is true if a file is
    damaged or missing, and implies `damage`.
    """

    def __init__(
        self,
        what: str,
        where: str,
        advice: str,
        *,
        damage: bool = False,
        full: bool = False,
        corrupt: bool = False,
    ) -> None:
        self.what = what
        self.where = where
        self.advice = advice
        self.damage = damage or corrupt
        self.corrupt = corrupt
        self.full = full
        super().__init__(f"{where}: {what}; {advice}")


class TooManyDeletedError(StoreError):
    """A bounded scan has given up before its next record; see `engines.steps`."""


class Uncached(StoreError):
    """An attempt needs `records`, given by their engine keys, from a slow disk; see `engines.reader`."""

    def __init__(self, records: list[bytes]) -> None:
        self.records = records


class StateError(StoreError):
    """The stored state is unreadable or inconsistent, so the replica must not run."""


class SnapshotError(StoreError):
    """A received snapshot chunk is unreadable, or does not follow the chunks staged before it."""


class CommandError(StoreError):
    """A command failed. `text` is its error reply, with the Redis error code and without the leading `-`."""

    def __init__(self, text: bytes) -> None:
        self.text = text
        super().__init__(text.decode("utf-8", "replace"))


class LimitError(CommandError):
    """A command has reached a limit that Redis does not have. A transaction or script that contains it has no
    effect, because applications do not expect such a command to fail alone.

    In log entries of formats before `since`, it fails only its command.
    """

    def __init__(self, text: bytes, since: int = 0) -> None:
        super().__init__(text)
        self.since = since


class ReadAbandoned(BaseException):
    """Raised from `Rows.on_progress` to stop a read. It is no error, so no handler of errors catches it."""
