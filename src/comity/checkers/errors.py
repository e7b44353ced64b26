"""Errors for input that cannot be checked."""


class CheckerError(Exception):
    """Base of every error of this package."""


class HistoryError(CheckerError):
    """The input is not a well-formed history, and none of it has been checked.

    `source` and `line` locate the problem. Lines count from 1; 0 means no line number.
    """

    def __init__(self, reason: str, source: str = "", line: int = 0) -> None:
        place = f"{source}:{line}: " if line else f"{source}: " if source else ""
        super().__init__(place + reason)
        self.reason = reason
        self.source = source
        self.line = line

    def at(self, source: str, line: int) -> HistoryError:
        """Return a copy of this error with the given location."""
        return HistoryError(self.reason, source, line)


class UnsuitableHistory(CheckerError):
    """The history is well formed but does not fit the data type, for example because of an unsupported
    operation.
    """
