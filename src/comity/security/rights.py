"""ACL permission checks. They run for every command, so the common case is cached."""

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

from comity.formats.keyspace_names import is_database_keyspace
from comity.security.databases import denied_database, writes_keyspace
from comity.security.names import SUBCOMMANDS, name_of
from comity.security.users import READ_WRITE, READS, WRITES, Selector, User
from comity.store.command import Command
from comity.store.command_table import arity_fits, find, keys_of, nested_command
from comity.store.compat.glob import matcher
from comity.store.types.write_options import COMPARISONS

DATABASE, COMMAND, KEY, CHANNEL = "database", "command", "key", "channel"
"""The kinds of denial, from least to most specific."""

_SUBSCRIBE_COMMANDS = {b"SUBSCRIBE": False, b"SSUBSCRIBE": False, b"PSUBSCRIBE": True}
"""Commands that name channels, and whether they name patterns."""
_ALL_KEY_COMMANDS = {
    b"FLUSHALL": WRITES,
    b"FLUSHDB": WRITES,
    b"RANDOMKEY": 0,
    b"COMITY.BACKUP": READS,
    b"COMITY.DIGEST": READS,
    b"SYNC": READS,
    b"PSYNC": READS,
    b"SWAPDB": READ_WRITE,
}
"""Commands that implicitly access all keys, with the key permission that they need (0 if any suffices)."""
_KEY_LISTING_COMMANDS = frozenset({b"KEYS", b"SCAN", b"COMITY.RANGE"})
"""Commands that list key names, and so must stay within the user's key patterns."""
_SORT_COMMANDS = (b"SORT", b"SORT_RO")
_IMPLICIT_KEY_COMMANDS = frozenset(
    {*_ALL_KEY_COMMANDS, *_KEY_LISTING_COMMANDS, *_SORT_COMMANDS, b"KEYSPACE", b"COMITY.CHANGES"}
)
"""Commands that may read or change keys without naming them."""
_DATABASE_DENIED = "NOPERM No permissions to access database"
SORT_DENIED = "ERR %s option of SORT denied due to insufficient ACL permissions."
_GLOB_CHARACTERS = b"*?[\\"
_MAX_COMPARED_BYTES = 1024
"""Only this many bytes of a range's bounds are compared."""
_BITFIELD_WRITES = frozenset({b"SET", b"INCRBY"})


class Denial(NamedTuple):
    """The reason why an ACL check failed. `missing` is the kind of permission that the user lacks:
    `DATABASE`, `COMMAND`, `KEY` or `CHANNEL`.
    """

    missing: str
    name: bytes
    """The denied command, key, key pattern, channel or database number."""
    text: str = ""
    """An error message that replaces the default one."""


KeyAccesses = list[tuple[bytes, int]]
"""A command's keys, each with its access: READS, WRITES, both, or 0 for an existence check."""


class _CompiledSelector:
    """An ACL selector with its patterns compiled."""

    def __init__(self, selector: Selector) -> None:
        self.allowed_commands = selector.allowed_commands()
        self.allowed_first_arguments = selector.allowed_first_arguments()
        self.databases = selector.databases
        self.all_keys = selector.all_keys
        self.all_channels = selector.all_channels
        self.channels = selector.channels
        self._channel_matchers = [matcher(channel) for channel in selector.channels]
        self.keys = selector.keys
        """The key patterns, each as (granted access bits, pattern)."""
        self._key_matchers: list[tuple[int, Callable[[bytes], object | None]]] = [
            (may, matcher(pattern)) for may, pattern in selector.keys
        ]
        full = [pattern for may, pattern in selector.keys if may == READ_WRITE]
        self.open_prefixes = tuple([each[:-1] for each in full if each == _literal_prefix(each) + b"*"])
        """The prefixes of the keys that may be both read and written."""

    def denial(
        self, command: Command, name: str, args: list[bytes], touched: KeyAccesses, database: int
    ) -> Denial | None:
        """Return why this selector denies a command in the selected `database`, or None if it allows it."""
        if self.databases is not None and (
            denied := denied_database(self.databases, command, args, database)
        ):
            return Denial(DATABASE, denied, _DATABASE_DENIED)
        if name not in self.allowed_commands and "no_auth" not in command.flags:
            argument = args[1].decode("latin-1").lower() if len(args) > 1 else ""
            if f"{name}|{argument}" not in self.allowed_first_arguments:
                return Denial(COMMAND, name.encode())
        if name == "comity.restore" and "restore" not in self.allowed_commands:
            return Denial(COMMAND, b"restore")  # It can do all that RESTORE does.
        if not self.all_keys:
            for key, does in touched:
                if not self.allows_key(key, does):
                    return Denial(KEY, key)
            if command.name in _IMPLICIT_KEY_COMMANDS and (
                problem := self._implicit_key_denial(command, args)
            ):
                return problem
        if not self.all_channels and _names_channels(command):
            return self._channel_denial(command, args)
        return None

    def allows_key(self, key: bytes, does: int) -> bool:
        """Return True if one of this selector's key patterns matches `key` and grants the access bits in
        `does`.
        """
        return any((may & does) == does and matches(key) for may, matches in self._key_matchers)

    def _implicit_key_denial(self, command: Command, args: list[bytes]) -> Denial | None:
        """Return the denial, if any, for one of the `_IMPLICIT_KEY_COMMANDS`."""
        name = command.name
        if name in _ALL_KEY_COMMANDS and not self.allows_all_keys(_ALL_KEY_COMMANDS[name]):
            return Denial(KEY, b"*")
        if writes_keyspace(command, args):
            dropped = b"*" if is_database_keyspace(args[2].decode("latin-1")) else args[2] + b":*"
            return None if self._covers_pattern(dropped, WRITES) else Denial(KEY, dropped)
        if name == b"COMITY.CHANGES" and not self._covers_pattern(_feed_pattern(args), READS):
            return Denial(
                KEY,
                _feed_pattern(args),
                "NOPERM this feed could show keys that your ACL key patterns do not let you read; use a "
                "narrower PREFIX",
            )
        if name in _KEY_LISTING_COMMANDS and not self._covers_pattern(_pattern_of(args)):
            return Denial(
                KEY,
                _pattern_of(args),
                "NOPERM this command could list keys outside your ACL key patterns; use a narrower pattern",
            )
        if name in _SORT_COMMANDS and not self.allows_all_keys(READS):
            for word, value in pairwise(args[2:]):
                option = word.upper()
                if option == b"GET" or (option == b"BY" and b"*" in value):
                    return Denial(KEY, b"*", SORT_DENIED % option.decode())
        return None

    def uncovered_prefix(self, prefixes: Sequence[bytes], does: int) -> bytes | None:
        """Return the pattern of the first prefix whose keys may lack one of the access bits in `does`."""
        patterns = [] if self.all_keys else [_prefix_pattern(each[:_MAX_COMPARED_BYTES]) for each in prefixes]
        return next((each for each in patterns if not self._covers_pattern(each, does)), None)

    def allows_all_keys(self, does: int) -> bool:
        """Return True if the pattern `*` grants the access bits in `does`."""
        return any((may & does) == does and pattern == b"*" for may, pattern in self.keys)

    def _covers_pattern(self, wanted: bytes, does: int = 0) -> bool:
        """Return True if the access bits in `does` are certainly granted for every key that matches the glob
        pattern `wanted`.
        """
        literal = _literal_prefix(wanted)
        for pattern in [pattern for may, pattern in self.keys if (may & does) == does]:
            if pattern in (b"*", wanted):
                return True
            prefix = _literal_prefix(pattern)
            if pattern == prefix + b"*" and literal.startswith(prefix):
                return True
        return False

    def _channel_denial(self, command: Command, args: list[bytes]) -> Denial | None:
        """Return a denial for the first channel of the command that this selector does not allow."""
        if "publishes" in command.flags:
            channels, as_written = args[1:2], False
        else:
            channels, as_written = args[1:], _SUBSCRIBE_COMMANDS[command.name]
        for channel in channels:
            if not self.allows_channel(channel, as_written):
                return Denial(CHANNEL, channel)
        return None

    def allows_channel(self, channel: bytes, as_written: bool) -> bool:
        """Return True if a channel is allowed.

        With `as_written`, `channel` is a PSUBSCRIBE pattern, which must equal one of the selector's patterns.
        """
        if self.all_channels:
            return True
        if as_written:
            return channel in self.channels
        return any(matches(channel) for matches in self._channel_matchers)


class Permissions:
    """The compiled permissions of one ACL user."""

    __slots__ = (
        "_allowed_prefixes",
        "_always_allowed",
        "_prefixes_of_all_keys",
        "_selectors",
        "name",
        "needs_checks",
        "reads_all_keys",
        "unreadable_prefixes",
        "unrestricted",
        "user",
    )

    def __init__(self, name: bytes, user: User) -> None:
        self.name = name
        self.user = user
        self._selectors = [_CompiledSelector(selector) for selector in (user.root, *user.selectors)]
        root = user.root
        all_data = root.all_keys and root.all_channels and root.databases is None
        self.unrestricted = root.everything and not root.commands and all_data
        """Whether the user's rules allow everything."""
        self.needs_checks = not self.unrestricted
        """Whether `denial` can deny anything."""
        self.unreadable_prefixes: tuple[bytes, ...] = ()
        """The prefixes of the reserved keyspaces that the user may not read, even if it `reads_all_keys`."""
        self.reads_all_keys = any(
            scope.databases is None and (scope.all_keys or scope.allows_all_keys(READS))
            for scope in self._selectors
        )
        """Whether the user may read every key of every database, and so may see other clients' commands."""
        self._always_allowed: set[bytes] = set()
        """A cache of the commands that the user may run with any arguments."""
        self._allowed_prefixes: dict[bytes, tuple[bytes, ...]] = {}
        """A cache of the key prefixes for which each single-key command is allowed."""
        self._prefixes_of_all_keys: dict[bytes, tuple[bytes, ...]] = {}
        """The same for the other commands, each of whose keys must have one of the prefixes."""

    def for_copying(self) -> Permissions:
        """Return the permissions of a connection after REV.COPYING; see `comity.security.reserved`."""
        return self

    def is_cached_as_allowed(self, args: list[bytes]) -> bool:
        """Return True if `denial` is known to allow a command, which need not be a valid one. False means
        only that it has to be asked.
        """
        name = args[0].upper()
        if (prefixes := self._allowed_prefixes.get(name)) is None:
            return name in self._always_allowed
        return len(args) > 1 and args[1].startswith(prefixes)

    def denial(self, command: Command, args: list[bytes], database: int = 0) -> Denial | None:
        """Return why the user may not run a command in the selected `database`, or None if it is allowed."""
        name = command.name
        if name in self._always_allowed:
            return None
        prefixes = self._allowed_prefixes.get(name)
        if prefixes is not None and args[1].startswith(prefixes):
            return None
        prefixes = self._prefixes_of_all_keys.get(name)
        if prefixes and all(key.startswith(prefixes) for key in _named_keys(command, args)):
            return None
        return self._evaluate(command, args, database)

    def _evaluate(self, command: Command, args: list[bytes], database: int) -> Denial | None:
        inner = nested_command(args)
        entry = find(inner[0]) if inner and not nested_command(inner) else None
        if entry is not None and arity_fits(entry, len(inner)):
            denied = self.denial(entry, inner, database)
            if denied is not None:
                return denied
        name = name_of(command, args)
        if command.subcommands and len(args) > 1 and "|" not in name:
            return None  # An unknown subcommand executes nothing and gets its own error.
        touched = key_accesses_of(command, args)
        worst: Denial | None = None
        for scope in self._selectors:
            denied = scope.denial(command, name, args, touched, database)
            if denied is None:
                self._cache_decision(command, scope)
                return None
            if worst is None or _denial_rank(denied, args) > _denial_rank(worst, args):
                worst = denied
        return worst

    def allows(self, command: Command, args: list[bytes], database: int, accesses: KeyAccesses) -> bool:
        """Return whether one selector allows a command together with these accesses."""
        name = name_of(command, args)
        return any(not scope.denial(command, name, args, accesses, database) for scope in self._selectors)

    def keyspace_denial(self, command: Command, args: list[bytes], database: int) -> Denial | None:
        """Return why the user may not run a command that names a keyspace of `database`, or None. One
        selector must allow both.
        """
        name = name_of(command, args)
        if any(not scope.denial(command, name, args, [], database) for scope in self._selectors_of(database)):
            return None
        return Denial(DATABASE, b"%d" % database, _DATABASE_DENIED)

    def index_denial(
        self, command: Command, args: list[bytes], database: int, prefixes: Sequence[bytes]
    ) -> Denial | None:
        """Return why the user may not run a command on a search index with these prefixes, or None. One
        selector must allow the command, and let it read every key that the index can have. DD also writes.
        """
        does = READ_WRITE if command.name == b"FT.DROPINDEX" and any(args[2:]) else READS
        name, uncovered = name_of(command, args), b"*"
        for scope in self._selectors:
            if scope.denial(command, name, args, [], database) is None:
                if (pattern := scope.uncovered_prefix(prefixes, does)) is None:
                    return None
                uncovered = pattern
        verb = "read and write" if does & WRITES else "read"
        return Denial(
            KEY, uncovered, f"NOPERM this index can have keys that your ACL does not let you {verb}"
        )

    def _cache_decision(self, command: Command, scope: _CompiledSelector) -> None:
        """After a selector has allowed a command, cache whether it does so for any arguments or for certain
        key prefixes, so that later checks can be skipped.
        """
        whole = command.name.decode().lower() in scope.allowed_commands and not command.subcommands
        # These two commands wrap another command, which must be checked every time.
        if not whole or command.name in (b"CLIENT", b"COMITY.AT") or scope.databases is not None:
            return
        has_only_channels = _names_channels(command) and not command.first_key
        if ((scope.all_keys or has_only_channels) and scope.all_channels) or command.arity == 1:
            self._always_allowed.add(command.name)
        elif _needs_only_named_keys(command):
            has_one_key = (command.first_key, command.last_key, command.numkeys_at) == (1, 1, 0)
            if scope.all_keys or not command.first_key:
                self._always_allowed.add(command.name)
            elif has_one_key and not command.flags & {"streams", "stores"}:
                self._allowed_prefixes[command.name] = scope.open_prefixes
            else:
                self._prefixes_of_all_keys[command.name] = scope.open_prefixes

    def allows_channel(self, channel: bytes, as_written: bool) -> bool:
        """Return True if the user may subscribe to `channel`, which is a pattern if `as_written` is set."""
        return any(scope.allows_channel(channel, as_written) for scope in self._selectors)

    def allows_key(self, key: bytes, database: int) -> bool:
        """Return True if the user may learn that a key exists in a database."""
        return self.unrestricted or any(
            scope.all_keys or scope.allows_key(key, 0) for scope in self._selectors_of(database)
        )

    def may_read(self, key: bytes) -> bool:
        """Return True if a key pattern lets the user read a key of database 0."""
        return any(scope.all_keys or scope.allows_key(key, READS) for scope in self._selectors_of(0))

    def allows_database(self, database: int) -> bool:
        """Return True if a selector of the user includes a database."""
        return bool(self._selectors_of(database))

    def key_prefixes(self, database: int) -> list[tuple[bytes, bool]]:
        """Return the literal start of each of the user's key patterns in a database, and whether wildcards
        follow it.
        """
        patterns = {pattern for scope in self._selectors_of(database) for _, pattern in scope.keys}
        return [(_literal_prefix(pattern), _literal_prefix(pattern) != pattern) for pattern in patterns]

    def _selectors_of(self, database: int) -> list[_CompiledSelector]:
        return [scope for scope in self._selectors if scope.databases is None or database in scope.databases]


def is_open(user: User) -> bool:
    """Return whether a user needs no password, and may read or write every key or change the users."""
    if not (user.enabled and user.nopass):
        return False
    return any(
        "acl|setuser" in (commands := selector.allowed_commands())
        or (
            (selector.all_keys or any(pattern == b"*" for _, pattern in selector.keys))
            and not commands.isdisjoint(("get", "set"))
        )
        for selector in (user.root, *user.selectors)
    )


def _denial_rank(denied: Denial, args: list[bytes]) -> tuple[int, int]:
    """Rank a denial. Of several selectors' denials, the one that passed the most checks is reported."""
    place = args.index(denied.name) if denied.name in args else 0
    return (DATABASE, COMMAND, KEY, CHANNEL).index(denied.missing), place


def _names_channels(command: Command) -> bool:
    return "publishes" in command.flags or command.name in _SUBSCRIBE_COMMANDS


def _needs_only_named_keys(command: Command) -> bool:
    """Return whether no argument but the keys decides if a selector that has the command allows it."""
    has_subcommands = command.name.decode().lower() in SUBCOMMANDS
    return not (has_subcommands or command.name in _IMPLICIT_KEY_COMMANDS or _names_channels(command))


def _named_keys(command: Command, args: list[bytes]) -> list[bytes]:
    return keys_of(command, args) if len(args) >= abs(command.arity) else []


def key_accesses_of(command: Command, args: list[bytes]) -> KeyAccesses:
    """Return the keys that a command names, each with the access that it needs."""
    keys = _named_keys(command, args)
    if not keys:
        return []
    if "variable_flags" in command.key_access[0]:
        return [(keys[0], _variable_access(command.name, args))]
    does = [_access_mask(access) for access in command.key_access] or [READ_WRITE]
    if "stores" in command.flags and len(does) == 1:
        does.append(WRITES)
    return [(key, does[min(place, len(does) - 1)]) for place, key in enumerate(keys)]


def _access_mask(access: str) -> int:
    """Convert a key specification's access flags to `READS` and `WRITES` bits."""
    flags = access.split()
    needed = READS if "access" in flags else 0
    if not {"insert", "update", "delete"}.isdisjoint(flags):
        needed |= WRITES
    return needed


def _variable_access(name: bytes, args: list[bytes]) -> int:
    """Return the access that SET, DELEX or BITFIELD needs, which depends on the options."""
    options = {word.upper() for word in args[3 if name == b"SET" else 2 :]}
    if name == b"SET":
        return WRITES | (READS if b"GET" in options or options & COMPARISONS else 0)
    if name == b"DELEX":
        return WRITES | (READS if options else 0)
    return READS | (0 if options.isdisjoint(_BITFIELD_WRITES) else WRITES)


def _pattern_of(args: list[bytes]) -> bytes:
    """Return a pattern that covers every key that KEYS, SCAN or COMITY.RANGE could list."""
    name = args[0].upper()
    if name == b"KEYS":
        return args[1]
    if name == b"COMITY.RANGE":
        return _range_pattern(args[1], args[2])
    pairs = zip(args[2::2], args[3::2], strict=False)
    return next((value for option, value in reversed([*pairs]) if option.upper() == b"MATCH"), b"*")


def _range_pattern(start: bytes, end: bytes) -> bytes:
    """Return a glob pattern that matches every key from `start` up to, but excluding, `end`."""
    pairs = zip(start[:_MAX_COMPARED_BYTES], end[:_MAX_COMPARED_BYTES], strict=False)
    size = next((at for at, pair in enumerate(pairs) if pair[0] != pair[1]), None)
    if size is None:
        size = min(len(start), len(end), _MAX_COMPARED_BYTES)
    elif size + 1 == len(end) and start[size] + 1 == end[size]:
        size += 1  # As from `orders:` to `orders;`.
    return _prefix_pattern(start[:size])


def _feed_pattern(args: list[bytes]) -> bytes:
    """Return a glob pattern that matches every key that COMITY.CHANGES could show."""
    keyspace = args[1] if len(args) > 1 else b"0"
    own = b"" if keyspace.isdigit() or keyspace == b"default" or keyspace[:1] == b":" else keyspace + b":"
    pairs = zip(args[3::2], args[4::2], strict=False)
    prefix = next((value for option, value in reversed([*pairs]) if option.upper() == b"PREFIX"), b"")
    return _prefix_pattern((prefix if prefix.startswith(own) else own)[:_MAX_COMPARED_BYTES])


def _prefix_pattern(prefix: bytes) -> bytes:
    """Return the glob pattern of the keys that begin with `prefix`."""
    return b"".join([b"\\%c" % byte if byte in _GLOB_CHARACTERS else b"%c" % byte for byte in prefix]) + b"*"


def _literal_prefix(pattern: bytes) -> bytes:
    """Return the part of a glob pattern before its first special character."""
    end = next((at for at, byte in enumerate(pattern) if byte in _GLOB_CHARACTERS), len(pattern))
    return pattern[:end]
