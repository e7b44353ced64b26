"""Reads the commands of an AOF."""

from collections.abc import Iterator

from comity.formats.errors import FormatError
from comity.store.rdb.file_reader import FileReader, TruncatedError

COMMAND_STARTS = (b"*", b"#")
"""The first bytes of a command and of an annotation."""
TIMESTAMP = b"#TS:"
"""The prefix of an annotation with the time, in Unix seconds."""
MAX_LINE_BYTES = 1024
"""The size limit of an annotation, or of a line that gives a count or a length."""
MAX_DIGITS = 18


class IncompleteTailError(FormatError):
    """The file ends in the middle of the command or transaction that starts at byte `position`."""

    def __init__(self, position: int) -> None:
        super().__init__(f"the file ends in an incomplete command or transaction at byte {position:,}")
        self.position = position


def read_commands(reader: FileReader) -> Iterator[tuple[int, list[bytes]]]:
    """Yield (time, arguments) for each command, with the command's name in upper case.

    The time is that of the latest timestamp annotation in Unix milliseconds, or 0 if there has been none. The
    commands of a transaction are yielded once it is complete, without MULTI and EXEC.
    """
    written_ms = start = 0
    transaction: list[list[bytes]] | None = None
    while first := reader.peek(1):
        if transaction is None:
            start = reader.position
        try:
            if first == b"#":
                line = reader.line(MAX_LINE_BYTES)
                written_ms = 1000 * _number(line, TIMESTAMP) if line.startswith(TIMESTAMP) else written_ms
                continue
            args = _read_command(reader)
        except TruncatedError:
            raise IncompleteTailError(start) from None
        except FormatError as error:
            raise FormatError(f"the AOF is damaged after byte {start:,}: {error}") from None
        if args[0] == b"MULTI" and transaction is None:
            transaction = []
        elif transaction is None:
            yield written_ms, args
        elif args[0] in (b"EXEC", b"DISCARD"):
            yield from ((written_ms, queued) for queued in transaction if args[0] == b"EXEC")
            transaction = None
        else:
            transaction.append(args)
    if transaction is not None:
        raise IncompleteTailError(start)


def _read_command(reader: FileReader) -> list[bytes]:
    if reader.peek(1) != b"*":
        raise FormatError("expected a command")
    args = []
    for _ in range(_number(reader.line(MAX_LINE_BYTES), b"*")):
        args.append(reader.take(_number(reader.line(MAX_LINE_BYTES), b"$")))
        if reader.take(2) != b"\r\n":
            raise FormatError("an argument is longer than its stated length")
    if not args:
        raise FormatError("a command is empty")
    args[0] = args[0].upper()
    return args


def _number(line: bytes, prefix: bytes) -> int:
    """Return the number that follows `prefix` in a line, or raise `FormatError`."""
    digits = line[len(prefix) :].rstrip(b"\r\n")
    if not line.startswith(prefix) or not digits.isdigit() or len(digits) > MAX_DIGITS:
        raise FormatError(f"expected {prefix.decode()} and a number")
    return int(digits)
