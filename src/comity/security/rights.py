"""Whether a user may give a command: asked once for each, so the usual answer has to be quick."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

from comity.security.names import name_of
from comity.security.users import ANYTHING, READS, WRITES, Selector, User
from comity.store.command import Command
from comity.store.command_table import arity_fits, carried, find, keys_of
from comity.store.glob import matcher

COMMAND, KEY, CHANNEL = "command", "key", "channel"
"""What may be missing, from the least to the most telling."""

_LISTENING = {b"SUBSCRIBE": False, b"SSUBSCRIBE": False, b"PSUBSCRIBE": True}
"""Commands that name channels, and whether they name patterns."""
_EVERY_KEY = {b"FLUSHALL": WRITES, b"FLUSHDB": WRITES, b"RANDOMKEY": 0, b"COMITY.BACKUP": READS}
"""Commands that are about all keys there are."""
_LISTS_KEYS = frozenset({b"KEYS", b"SCAN", b"COMITY.RANGE"})
SORT_DENIED = "ERR %s option of SORT denied due to insufficient ACL permissions."
_SPECIAL = b"*?[\\"
_LONGEST = 1024
"""So much of two keys is compared."""
_CHANGES = frozenset({b"SET", b"INCRBY"})


class Denial(NamedTuple):
    """Why a command may not be given. missing: a command, key or channel."""

    missing: str
    name: bytes
    """Of that command, key or channel."""
    text: str = ""
    """What to say instead of the usual."""


Touched = list[tuple[bytes, int]]
"""The keys that a command names, and what it does to each: READS, WRITES, both; 0 to see if it is there."""


class _Scope:
    """One selector, ready to be asked."""

    def __init__(self, selector: Selector) -> None:
        self.names = selector.allowed()
        self.arguments = selector.with_arguments()
        self.all_keys = selector.all_keys
        self.all_channels = selector.all_channels
        self.channels = selector.channels
        self._channel_matchers = [matcher(channel) for channel in selector.channels]
        self.keys = selector.keys
        self._key_matchers: list[tuple[int, Callable[[bytes], object | None]]] = [
            (may, matcher(pattern)) for may, pattern in selector.keys
        ]

    def denial(self, command: Command, name: str, args: list[bytes], touched: Touched) -> Denial | None:
        """Why it does not allow a command."""
        if name not in self.names and "no_auth" not in command.flags:
            argument = args[1].decode("latin-1").lower() if len(args) > 1 else ""
            if f"{name}|{argument}" not in self.arguments:
                return Denial(COMMAND, name.encode())
        if not self.all_keys:
            for key, does in touched:
                if not self.reaches(key, does):
                    return Denial(KEY, key)
            if problem := self._problem_with_all(command, args):
                return problem
        if not self.all_channels:
            return self._unheard(command, args)
        return None

    def reaches(self, key: bytes, does: int) -> bool:
        """Whether that may be done to a key."""
        return any((may & does) == does and matches(key) for may, matches in self._key_matchers)

    def _problem_with_all(self, command: Command, args: list[bytes]) -> Denial | None:
        """Why it does not allow a command that shows, or changes, keys that it does not name."""
        name = command.name
        if name in _EVERY_KEY and not self._reaches_all(_EVERY_KEY[name]):
            return Denial(KEY, b"*")
        if name == b"KEYSPACE" and len(args) > 2 and args[1].upper() == b"DROP":
            dropped = args[2] + b":*"
            return None if self._lists(dropped, WRITES) else Denial(KEY, dropped)
        if name in _LISTS_KEYS and not self._lists(_pattern_of(args)):
            return Denial(
                KEY,
                _pattern_of(args),
                "NOPERM this command could list keys outside your ACL key patterns; use a narrower pattern",
            )
        if name in (b"SORT", b"SORT_RO") and not self._reaches_all(READS):
            for word, value in pairwise(args[2:]):
                option = word.upper()
                if option == b"GET" or (option == b"BY" and b"*" in value):
                    return Denial(KEY, b"*", SORT_DENIED % option.decode())
        return None

    def _reaches_all(self, does: int) -> bool:
        return any((may & does) == does and pattern == b"*" for may, pattern in self.keys)

    def _lists(self, wanted: bytes, does: int = 0) -> bool:
        """Whether all keys that match a pattern are among those it reaches, for that."""
        literal = _literal(wanted)
        for pattern in [pattern for may, pattern in self.keys if (may & does) == does]:
            if pattern in (b"*", wanted):
                return True
            prefix = _literal(pattern)
            if pattern == prefix + b"*" and literal.startswith(prefix):
                return True
        return False

    def _unheard(self, command: Command, args: list[bytes]) -> Denial | None:
        """The first channel that it does not allow."""
        if "publishes" in command.flags:
            channels, as_written = args[1:2], False
        elif command.name in _LISTENING:
            channels, as_written = args[1:], _LISTENING[command.name]
        else:
            return None
        for channel in channels:
            if not self.hears(channel, as_written):
                return Denial(CHANNEL, channel)
        return None

    def hears(self, channel: bytes, as_written: bool) -> bool:
        """Whether it allows a channel; a pattern only as it is written in the rules."""
        if self.all_channels:
            return True
        if as_written:
            return channel in self.channels
        return any(matches(channel) for matches in self._channel_matchers)


class Rights:
    """What one user may do."""

    __slots__ = ("_free", "_prefixes", "_scopes", "everything", "name", "user")

    def __init__(self, name: bytes, user: User) -> None:
        self.name = name
        self.user = user
        self._scopes = [_Scope(selector) for selector in (user.root, *user.selectors)]
        root = user.root
        self.everything = root.everything and not root.commands and root.all_keys and root.all_channels
        """Whether nobody need be asked."""
        self._free: set[bytes] = set()
        """Commands that it may give with any arguments, found out when they first came."""
        self._prefixes: dict[bytes, tuple[bytes, ...]] = {}
        """Commands with one key -> with what that may begin."""

    def denial(self, command: Command, args: list[bytes]) -> Denial | None:
        """Why a command may not be given, None where it may."""
        name = command.name
        if name in self._free:
            return None
        prefixes = self._prefixes.get(name)
        if prefixes is not None and args[1].startswith(prefixes):
            return None
        return self._judged(command, args)

    def _judged(self, command: Command, args: list[bytes]) -> Denial | None:
        inner = carried(args)
        entry = find(inner[0]) if inner and not carried(inner) else None
        if entry is not None and arity_fits(entry, len(inner)):
            denied = self.denial(entry, inner)
            if denied is not None:
                return denied
        name = name_of(command, args)
        if command.subcommands and len(args) > 1 and "|" not in name:
            return None  # There is no such sub-command: that is said, and nothing done.
        touched = touched_by(command, args)
        worst: Denial | None = None
        for scope in self._scopes:
            denied = scope.denial(command, name, args, touched)
            if denied is None:
                self._learn(command, scope)
                return None
            if worst is None or _weight(denied, args) > _weight(worst, args):
                worst = denied
        return worst

    def _learn(self, command: Command, scope: _Scope) -> None:
        """Remember what makes the next answer quick."""
        whole = command.name.decode().lower() in scope.names and not command.subcommands
        if not whole or command.name == b"CLIENT":
            return
        if scope.all_keys and scope.all_channels:
            self._free.add(command.name)
        elif (command.first_key, command.last_key, command.counted) == (1, 1, 0) and not (
            command.flags & {"streams", "stores"}
        ):
            full = [pattern for may, pattern in scope.keys if may == ANYTHING]
            prefixes = [_literal(pattern) for pattern in full if pattern == _literal(pattern) + b"*"]
            if prefixes and command.name not in (b"SORT", b"SORT_RO", b"COMITY.RANGE"):
                self._prefixes[command.name] = tuple(prefixes)

    def hears(self, channel: bytes, as_written: bool) -> bool:
        """Whether the user may listen to a channel, or to a pattern."""
        return any(scope.hears(channel, as_written) for scope in self._scopes)

    def reaches(self, key: bytes) -> bool:
        """Whether the user may know of a key."""
        return any(scope.all_keys or scope.reaches(key, 0) for scope in self._scopes)


def _weight(denied: Denial, args: list[bytes]) -> tuple[int, int]:
    """Of several reasons the one that came furthest is told."""
    place = args.index(denied.name) if denied.name in args else 0
    return (COMMAND, KEY, CHANNEL).index(denied.missing), place


def touched_by(command: Command, args: list[bytes]) -> Touched:
    """The keys that a command names, and what it does to them."""
    keys = keys_of(command, args) if len(args) >= abs(command.arity) else []
    if not keys:
        return []
    if "variable_flags" in command.key_access[0]:
        return [(keys[0], _of_variable(command.name, args))]
    does = [_does(access) for access in command.key_access] or [ANYTHING]
    if "stores" in command.flags and len(does) == 1:
        does.append(WRITES)
    return [(key, does[min(place, len(does) - 1)]) for place, key in enumerate(keys)]


def _does(access: str) -> int:
    words = access.split()
    return READS * ("access" in words) | WRITES * (not {"insert", "update", "delete"}.isdisjoint(words))


def _of_variable(name: bytes, args: list[bytes]) -> int:
    """What SET and BITFIELD do depends on their options."""
    words = {word.upper() for word in args[3 if name == b"SET" else 2 :]}
    if name == b"SET":
        return WRITES | (READS if b"GET" in words else 0)
    return READS | (0 if words.isdisjoint(_CHANGES) else WRITES)


def _pattern_of(args: list[bytes]) -> bytes:
    """Which keys one of `_LISTS_KEYS` lists, at most."""
    name = args[0].upper()
    if name == b"KEYS":
        return args[1]
    if name == b"COMITY.RANGE":
        return _within(args[1], args[2])
    pairs = zip(args[2::2], args[3::2], strict=False)
    return next((value for option, value in reversed([*pairs]) if option.upper() == b"MATCH"), b"*")


def _within(start: bytes, end: bytes) -> bytes:
    """A pattern that every key matches which is not below the one and below the other."""
    pairs = zip(start[:_LONGEST], end[:_LONGEST], strict=False)
    size = next((at for at, pair in enumerate(pairs) if pair[0] != pair[1]), None)
    if size is None:
        size = min(len(start), len(end), _LONGEST)
    elif size + 1 == len(end) and start[size] + 1 == end[size]:
        size += 1  # As from `orders:` to `orders;`.
    return b"".join([b"\\%c" % byte if byte in _SPECIAL else b"%c" % byte for byte in start[:size]]) + b"*"


def _literal(pattern: bytes) -> bytes:
    """What every key that matches begins with."""
    end = next((at for at, byte in enumerate(pattern) if byte in _SPECIAL), len(pattern))
    return pattern[:end]
