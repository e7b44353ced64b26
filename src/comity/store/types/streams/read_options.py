"""Locates the options of XREAD and XREADGROUP. A group, consumer or key may be named like a keyword."""


def _first_option_position(args: list[bytes]) -> int:
    return 4 if args[0].upper() == b"XREADGROUP" else 1


def streams_position(args: list[bytes]) -> int:
    """Return the position of the keyword STREAMS, or the number of arguments if it is missing."""
    positions = range(_first_option_position(args), len(args))
    return next((at for at in positions if args[at].upper() == b"STREAMS"), len(args))


def option_value(args: list[bytes], option: bytes) -> bytes | None:
    """Return the argument of an option such as BLOCK, or None. If the option is repeated, the last wins."""
    positions = range(_first_option_position(args), min(streams_position(args), len(args) - 1))
    return next((args[at + 1] for at in reversed(positions) if args[at].upper() == option), None)


def block_option(args: list[bytes]) -> bytes | None:
    """The `Command.block_option` of both commands."""
    return option_value(args, b"BLOCK")
