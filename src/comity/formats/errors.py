"""Errors raised for malformed wire and disk data."""


class FormatError(ValueError):
    """Data that does not conform to its format."""


class ProtocolError(FormatError):
    """A malformed RESP request. The message matches that of Redis."""


class FrameError(FormatError):
    """Malformed data or a rejected handshake on a peer connection, which must then be closed."""


class CorruptLog(FormatError):
    """Corruption in the write-ahead log that a torn final write cannot explain."""

    def __init__(self, name: str, offset: int, reason: str) -> None:
        self.name = name
        self.offset = offset
        self.reason = reason
        super().__init__(
            f"{name}: corrupt at byte {offset}: {reason}. Acknowledged writes may be lost if this "
            "node continues; rebuild it from the others with `comity rebuild`, or restore the file"
        )


class TruncatedLog(CorruptLog):
    """A write-ahead log that ends before data that was known to be durable."""


class CorruptSnapshot(FormatError):
    """A snapshot chunk that fails its checksum or cannot be decoded."""
