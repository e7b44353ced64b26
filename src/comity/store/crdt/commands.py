"""Runs the store's ordinary command handlers on one CRDT key, and rejects commands that cannot merge."""

from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from types import MappingProxyType
from typing import Any, cast

from xxhash import xxh3_64_intdigest

from comity.formats.resp import OK
from comity.formats.versions import FIRST
from comity.store.command_table import INTERNAL, TABLE, arity_fits, unknown_command, wrong_arity
from comity.store.commands.migration import EXPORT_KEY, IMPORT_PART, as_element_commands
from comity.store.compat import replies
from comity.store.crdt.cell import MAX_LATTICE_BYTES, TOO_LARGE_FOR_LATTICES
from comity.store.crdt.cell_change import Change
from comity.store.crdt.cells import ENTRY_BYTES, NO_ROWS, OWN_CELL_NAME
from comity.store.crdt.changes import Changes
from comity.store.crdt.elements import ADD_HANDLERS, REMOVE_HANDLERS, remove_elements
from comity.store.engines.layout import VALUE, Cell
from comity.store.errors import CommandError
from comity.store.execution import ENVIRONMENT_ERRORS, INTERNAL_ERROR
from comity.store.limits import ENCODING_LIMITS, MAX_ELEMENTS, ReplicatedLimits
from comity.store.old_formats import WITH_SHORT_CURSORS
from comity.store.state.context import WRONG_TYPE, CommandContext, check_length
from comity.store.types.registry import TYPE_BY_GROUP
from comity.store.types.sorted_sets.order import BY_LEX, BY_RANK, BY_SCORE, SCORE_BYTES, find_ranks
from comity.store.types.write_options import COMPARISONS
from comity.store.values.value import SORTED_SET, Kind, Value

Write = Callable[[Change, bytes | None, bytes, int], None]
"""Applies a handler's `put` to a CRDT, given (change, old string, new string, new expiry time)."""

_MULTIPLE_KEYS_ERROR = b"ERR a gossip keyspace executes multi-key commands one key at a time"
_UNSUPPORTED_ERROR = b"ERR %b is not supported in a gossip keyspace: %b"
_NOT_A_READ_ERROR = b"ERR '%b' is not a read"


def _overwrite(change: Change, before: bytes | None, data: bytes, expires_ms: int) -> None:
    """Replaces or removes the writes that this replica has seen. Of concurrent SETs, the last by timestamp
    and node ID wins, with its TTL. A SET or INCR survives a concurrent removal."""
    check_length(len(data))
    change.overwrite(data, expires_ms)


def _expire(change: Change, before: bytes | None, data: bytes, expires_ms: int) -> None:
    """The expiration time that was set last wins. Each replica checks it against its own clock. NX, XX, GT
    and LT compare with the expiration time on this replica."""
    change.expire(expires_ms)


def _increment(change: Change, before: bytes | None, data: bytes, expires_ms: int) -> None:
    """Concurrent increments add up. A SET or DEL cancels only the increments that it has seen."""
    change.increment(int(data) - int(before or b"0"))


_WRITES: dict[bytes, Write] = {
    **dict.fromkeys(
        (b"SET", b"GETSET", b"MSET", b"SETEX", b"PSETEX", b"GETDEL", b"DEL", b"UNLINK"), _overwrite
    ),
    **dict.fromkeys((b"EXPIRE", b"PEXPIRE", b"EXPIREAT", b"PEXPIREAT", b"PERSIST", b"GETEX"), _expire),
    **dict.fromkeys((b"INCR", b"DECR", b"INCRBY", b"DECRBY"), _increment),
}
"""The CRDT operation behind each supported string or generic write. `merge_rule` publishes their
docstrings.
"""

_CONDITIONAL_REASON = "replicas could evaluate its condition differently at the same time"
_WHOLE_VALUE_REASON = "it rewrites the whole value, so one of two concurrent updates would be lost"
_TWO_KEYS_REASON = "it changes two keys, which cannot be done atomically"
_FLOAT_SUM_REASON = "floating-point sums depend on the order of the additions"
_POP_REASON = "two replicas could pop the same element"
_MULTI_KEY_READ_REASON = "it needs a consistent snapshot of several keys"
_FLUSH_REASON = "it could remove only the keys that one replica has seen"
_FIELD_EXPIRY_REASON = "only whole keys can expire"

_RANGE_REMOVES = {b"ZREMRANGEBYRANK": BY_RANK, b"ZREMRANGEBYSCORE": BY_SCORE, b"ZREMRANGEBYLEX": BY_LEX}
_REMOVES = frozenset({*REMOVE_HANDLERS, *_RANGE_REMOVES})
"""Commands that remove elements. A range is evaluated against this replica's state."""

_UNSUPPORTED_COMMANDS: Mapping[bytes, tuple[str, str]] = MappingProxyType(
    {
        b"SETNX": (_CONDITIONAL_REASON, "use SET"),
        b"MSETNX": (_CONDITIONAL_REASON, "use MSET"),
        b"MSETEX": (_CONDITIONAL_REASON, "use SET"),
        **dict.fromkeys((b"DELEX", b"DELIFEQ"), (_CONDITIONAL_REASON, "use DEL")),
        b"INCREX": (_CONDITIONAL_REASON, "use INCRBY and EXPIRE"),
        b"HGETDEL": (_POP_REASON, "use HMGET and HDEL"),
        b"APPEND": (_WHOLE_VALUE_REASON, "write to separate keys and combine them when you read"),
        b"SETRANGE": (_WHOLE_VALUE_REASON, ""),
        b"INCRBYFLOAT": (_FLOAT_SUM_REASON, "count in a smaller unit with INCRBY"),
        b"HINCRBYFLOAT": (_FLOAT_SUM_REASON, "count in a smaller unit with HINCRBY"),
        b"ZINCRBY": (_FLOAT_SUM_REASON, "count with HINCRBY"),
        b"HSETNX": (_CONDITIONAL_REASON, "use HSET"),
        **dict.fromkeys((b"SPOP", b"ZPOPMIN", b"ZPOPMAX", b"ZMPOP"), (_POP_REASON, "")),
        **dict.fromkeys(
            (b"SETBIT", b"BITFIELD"),
            (_WHOLE_VALUE_REASON, "keep the numbers in a set"),
        ),
        **dict.fromkeys(
            (b"PFADD", b"PFMERGE", b"PFDEBUG"),
            (_WHOLE_VALUE_REASON, "use SADD and SCARD"),
        ),
        **dict.fromkeys(
            (b"HEXPIRE", b"HPEXPIRE", b"HEXPIREAT", b"HPEXPIREAT", b"HPERSIST", b"HGETEX", b"HSETEX"),
            (_FIELD_EXPIRY_REASON, "use a separate key for each value that expires"),
        ),
        b"RENAME": (_TWO_KEYS_REASON, "use GET, SET and DEL"),
        b"RENAMENX": (_TWO_KEYS_REASON, ""),
        b"COPY": (_TWO_KEYS_REASON, "use GET and SET"),
        **dict.fromkeys(
            (b"FLUSHALL", b"FLUSHDB"), (_FLUSH_REASON, "use KEYSPACE DROP, or delete the keys with DEL")
        ),
        b"WATCH": (_CONDITIONAL_REASON, ""),
        b"COMITY.RANGE": ("the keys are not stored in order", ""),
    }
)

_ZADD_OPTIONS = frozenset({b"NX", b"XX", b"GT", b"LT", b"INCR", b"CH"})


def rejection(name: bytes, args: Sequence[bytes] = ()) -> tuple[str, str] | None:
    """Return why a gossip keyspace rejects a command and what to do there instead, which may be empty, or
    None if it is supported. With the whole command as `args`, its options count too.
    """
    name = name.upper()
    if name == b"SET" and _has_condition(args):
        return _CONDITIONAL_REASON, "use SET without a condition"
    if name in (b"ZADD", b"GEOADD"):
        options = set(takewhile(_ZADD_OPTIONS.__contains__, map(bytes.upper, args[2:]))) - {b"CH"}
        if options:
            return _FLOAT_SUM_REASON if b"INCR" in options else _CONDITIONAL_REASON, "use no option but CH"
    if (
        name in _WRITES
        or name in ADD_HANDLERS
        or name in _REMOVES
        or name in (EXPORT_KEY, IMPORT_PART, b"PFCOUNT")
    ):
        return None
    entry = TABLE.get(name)
    found = _UNSUPPORTED_COMMANDS.get(name)
    data_type = TYPE_BY_GROUP.get(entry.group) if entry else None
    if found is None and data_type and data_type.gossip_rejection:
        reason, instead = data_type.gossip_rejection
        found = reason, f"use {instead}"
    if found is None and entry is not None and entry.first_key and "readonly" in entry.flags:
        has_one_key = len(entry.key_access) == 1 and entry.last_key == entry.first_key
        if has_one_key or name in (b"MGET", b"EXISTS", b"TOUCH"):
            return None
        found = _MULTI_KEY_READ_REASON, "read each key separately"
    return found or ("it needs a total order of writes", "")


def merge_rule(name: bytes) -> str:
    """Return the reference text on how a write command merges in a gossip keyspace."""
    write = (
        _WRITES.get(name)
        or ADD_HANDLERS.get(name)
        or (REMOVE_HANDLERS[b"ZREM"] if name in _REMOVES else None)
    )
    if write is not None:
        return " ".join((write.__doc__ or "").split())
    return "Not supported."


_READS = frozenset(name for name, entry in TABLE.items() if "readonly" in entry.flags)

LIMITS = ReplicatedLimits()


class CrdtContext:
    """Presents one key of a gossip keyspace to command handlers, by implementing the part of `CommandContext`
    that they use.
    """

    has_fixed_format = False
    encoding_limits = ENCODING_LIMITS
    max_elements = MAX_ELEMENTS
    made_deadline = False
    """Whether a command has given the key a TTL."""
    format = FIRST
    """The cluster format whose rules handlers follow. Gossip has no log entries that could carry one, so this
    is the format that the node currently knows.
    """

    def __init__(
        self, changes: Changes, protocol: int, held_bytes: int | None, cluster_format: int, *, writable: bool
    ) -> None:
        self.format = cluster_format
        self.changes = changes
        self.state_bytes = held_bytes
        """The approximate size of the key's encoded state, or None if it can be paged and so has no limit."""
        self.key_change = changes.change_for(OWN_CELL_NAME)
        self.protocol = protocol
        self.now_ms = changes.now_ms
        self.limits = LIMITS
        self.null = b"_\r\n" if protocol == 3 else b"$-1\r\n"
        self.null_array = b"_\r\n" if protocol == 3 else b"*-1\r\n"
        self._writable = writable
        self._command_name = b""
        self._key: bytes | None = None
        self.random_counter = 0
        self._cached_visible_value: tuple[tuple[Any, int] | None] | None = None
        """The key's value and expiry time as clients see them, cached until the next write."""

    def run(self, args: list[bytes]) -> bytes:
        """Execute a command and return its reply, which may be an error."""
        if not args:
            return b"-ERR empty command\r\n"
        name = args[0].upper()
        entry = TABLE.get(name) or INTERNAL.get(name)
        if entry is None:
            return unknown_command(args)
        if rejected := rejection(name, args):
            return replies.error(_UNSUPPORTED_ERROR % (name, rejected[0].encode()))
        if not arity_fits(entry, len(args)):
            return wrong_arity(entry)
        if "write" in entry.flags and not self._writable:
            return replies.error(_NOT_A_READ_ERROR % name)
        self._command_name = name
        write = ADD_HANDLERS.get(name) or REMOVE_HANDLERS.get(name)
        try:
            if name in _RANGE_REMOVES:
                return self._remove_range(_RANGE_REMOVES[name], args)
            if name == IMPORT_PART:
                return self._copy_elements(args)
            if write is None:
                return entry.apply(cast(CommandContext, self), args)
            if name in ADD_HANDLERS and self.state_bytes is not None:
                self.state_bytes += sum([len(each) + ENTRY_BYTES for each in args])
                if self.state_bytes > MAX_LATTICE_BYTES:
                    return TOO_LARGE_FOR_LATTICES
            return write(self.changes, args)
        except CommandError as error:
            return replies.error(error.text)
        except ENVIRONMENT_ERRORS:
            raise
        except Exception:  # noqa: BLE001 - one command is no reason to stop
            return INTERNAL_ERROR
        finally:
            if name not in _READS:
                self._cached_visible_value = None

    def _copy_elements(self, args: list[bytes]) -> bytes:
        self.changes.is_copy, self.state_bytes = True, None
        return next((reply for reply in map(self.run, as_element_commands(args)) if reply[:1] == b"-"), OK)

    def _remove_range(self, by: bytes, args: list[bytes]) -> bytes:
        order, start, stop = find_ranks(cast(CommandContext, self), by, *args[1:])
        places = order.span_keys(start, stop) if order is not None and start < stop else []
        return remove_elements(self.changes, SORTED_SET, [place[SCORE_BYTES:] for place in places])

    # -- the `CommandContext` interface

    can_page_strings = False
    inside_effects = False
    rows = NO_ROWS

    @property
    def short_cursors(self) -> bool:
        """Whether the SCAN family uses short cursors."""
        return self.format >= WITH_SHORT_CURSORS

    def charge_bytes(self, size: int, overhead_bytes: int = 0) -> None:
        """Ignore generated bytes, because the key's total size is limited instead."""

    def charge_visits(self, count: int) -> None:
        """Ignore scan work, because the key's total size is limited instead."""

    def charge_local_visits(self, count: int) -> None:
        """Ignore scan work, as `charge_visits` does."""

    def add_finished_work(self, generated_bytes: int, scanned_count: int) -> None:
        """Ignore the work, as `charge_visits` does."""

    def prefetch(self, wanted: list[bytes]) -> None:
        """Do nothing, because the only key is already loaded."""

    def random_word(self) -> int:
        """Return a 64-bit pseudo-random number determined by the time, the operation's timestamp, the key and
        the number of earlier calls.
        """
        self.random_counter += 1
        return xxh3_64_intdigest(
            b"%d %d %b" % (self.key_change.stamp, self.random_counter, self._key or b""), self.now_ms
        )

    def cell(self, key: bytes) -> Cell | None:
        """Return the key's (value, 0, expiry time) as clients see it now, or None if it is missing. Raise
        `CommandError` if the command has already accessed another key.
        """
        if self._key is None:
            self._key = key
        elif key != self._key:
            raise CommandError(_MULTIPLE_KEYS_ERROR)
        if self._cached_visible_value is None:
            self._cached_visible_value = (self.changes.visible(),)
        seen = self._cached_visible_value[0]
        return None if seen is None else (seen[0], 0, seen[1])

    def string(self, key: bytes) -> Cell | None:
        """Return a string key's (value, 0, expiry time), or None if it is missing. Raise WRONGTYPE for other
        types.
        """
        cell = self.cell(key)
        if cell is not None and cell[VALUE].__class__ is not bytes:
            raise CommandError(WRONG_TYPE)
        return cell

    def get(self, key: bytes) -> bytes | None:
        """Return the string at the key, or None if it is missing."""
        cell = self.string(key)
        return None if cell is None else cell[VALUE]

    def value(self, key: bytes, kind: Kind) -> Value | None:
        """Return the collection at the key, or None if it is missing. Raise WRONGTYPE for another kind."""
        cell = self.cell(key)
        if cell is None:
            return None
        if cell[VALUE].__class__ is not Value or cell[VALUE].kind is not kind:
            raise CommandError(WRONG_TYPE)
        value: Value = cell[VALUE]
        return value

    def put(self, key: bytes, data: Any, expires_ms: int = 0) -> None:
        """Translate a handler's write into the current command's CRDT operation: overwrite, expire or
        increment.
        """
        write = _WRITES[self._command_name]
        self._key = self._key or key
        before = self.get(key) if write is _increment or key != self._key else None
        if 0 < expires_ms <= self.now_ms:
            self.changes.remove()
            return
        if write is _overwrite or (write is _increment and before is None):
            self.changes.remove_elements()
        if expires_ms:
            self.made_deadline = True
        write(self.key_change, before, data, expires_ms)

    def delete(self, key: bytes) -> bool:
        """Remove all observed writes, and return True if the key existed."""
        existed = self.cell(key) is not None
        self.changes.remove()
        return existed


def _has_condition(args: Sequence[bytes]) -> bool:
    """Return whether a SET has NX, XX or a comparison option such as IFEQ."""
    position = 3
    while position < len(args):
        option = args[position].upper()
        if option in (b"NX", b"XX") or option in COMPARISONS:
            return True
        position += 2 if option in (b"EX", b"PX", b"EXAT", b"PXAT") else 1
    return False
