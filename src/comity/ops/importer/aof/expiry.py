"""Turns the relative expiry times that old servers and scripts put in an AOF into absolute ones."""

import re

_INTEGER = re.compile(rb"-?\d{1,19}")
_UNIT_MS = {b"EX": 1000, b"PX": 1}
"""The milliseconds in the unit of each option that gives a TTL."""
_EXPIRING_COMMANDS = {
    b"EXPIRE": (b"PEXPIREAT", 1000),
    b"PEXPIRE": (b"PEXPIREAT", 1),
    b"HEXPIRE": (b"HPEXPIREAT", 1000),
    b"HPEXPIRE": (b"HPEXPIREAT", 1),
}
"""The absolute counterpart of each command that sets a TTL, and the milliseconds in the TTL's unit."""
_FIRST_OPTION = {b"SET": 3, b"GETEX": 2, b"HSETEX": 2, b"HGETEX": 2}
"""The index of the argument at which each command's options start."""
_OPTIONS_WITH_VALUE = (b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE")
"""The options of SET that are followed by a value, which must not be mistaken for an option."""


def with_absolute_expiry(args: list[bytes], now_ms: int) -> list[bytes]:
    """Return a command that has the same effect as `args` had at `now_ms`."""
    name = args[0]
    if len(args) < 3:
        return args
    if name in _EXPIRING_COMMANDS:
        absolute_name, unit_ms = _EXPIRING_COMMANDS[name]
        return [absolute_name, args[1], _deadline(args[2], unit_ms, now_ms), *args[3:]]
    if name in (b"SETEX", b"PSETEX") and len(args) == 4:
        return [
            b"SET",
            args[1],
            args[3],
            b"PXAT",
            _deadline(args[2], 1000 if name == b"SETEX" else 1, now_ms),
        ]
    if name == b"RESTORE" and args[2] != b"0" and b"ABSTTL" not in map(bytes.upper, args[4:]):
        return [*args[:2], _deadline(args[2], 1, now_ms), *args[3:], b"ABSTTL"]
    if name == b"MSETEX" and _INTEGER.fullmatch(args[1]):
        return _with_absolute_option(args, 2 + 2 * abs(int(args[1])), now_ms)
    return _with_absolute_option(args, _FIRST_OPTION[name], now_ms) if name in _FIRST_OPTION else args


def _with_absolute_option(args: list[bytes], at: int, now_ms: int) -> list[bytes]:
    """Replace the EX or PX option with PXAT. The options start at index `at`."""
    while at + 1 < len(args) and (option := args[at].upper()) != b"FIELDS":
        if option in _UNIT_MS:
            return [*args[:at], b"PXAT", _deadline(args[at + 1], _UNIT_MS[option], now_ms), *args[at + 2 :]]
        at += 2 if option in _OPTIONS_WITH_VALUE else 1
    return args


def _deadline(duration: bytes, unit_ms: int, now_ms: int) -> bytes:
    """Return the Unix milliseconds at which a TTL ends, or 0 if the TTL is not positive."""
    if not _INTEGER.fullmatch(duration):
        return duration  # The command rejects it.
    return b"%d" % (now_ms + int(duration) * unit_ms if int(duration) > 0 else 0)
