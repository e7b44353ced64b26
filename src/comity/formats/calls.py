"""Commands and error replies as Python values, for callers in the same process as a node."""

from collections.abc import Sequence

Argument = bytes | str | int | float
Command = Sequence[Argument]


class CommandError(Exception):
    """A command returned an error. `prefix` is the error code, such as WRONGTYPE."""

    def __init__(self, text: str) -> None:
        self.prefix = text.partition(" ")[0]
        super().__init__(text)


class IndeterminateError(CommandError):
    """The command may or may not have been executed. Check its effect before retrying."""


def error_of(text: str) -> CommandError:
    """Return the exception for an error reply."""
    return IndeterminateError(text) if text.startswith("INDETERMINATE") else CommandError(text)


def argument_bytes(argument: Argument) -> bytes:
    """Return an argument as it is sent. Raises `TypeError` for other types."""
    if isinstance(argument, bytes):
        return argument
    if isinstance(argument, str):
        return argument.encode()
    if isinstance(argument, (int, float)) and not isinstance(argument, bool):
        return repr(argument).encode()
    raise TypeError(f"{argument!r} is not bytes, str, int or float")


def encode_command(command: Command) -> bytes:
    """Encode a command in RESP."""
    if not command:
        raise ValueError("the command is empty")
    parts = [b"*%d\r\n" % len(command)]
    for argument in command:
        data = argument_bytes(argument)
        parts.append(b"$%d\r\n%b\r\n" % (len(data), data))
    return b"".join(parts)
