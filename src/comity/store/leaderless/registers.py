"""Single-key commands as functions from old value to new value, for protocols that replicate registers.

The state machine's command handlers run here on a context with one key. A register is encoded as `kind u8 |
changed_ms u64 | expires_ms u64 | data`. Storing the time of the last change keeps a key's time from going
backwards when another node changes it. Only in an external backend can a collection have B-tree nodes outside
its register, and 128 is then added to its `kind`.

Only values are replicated. A payload stays on the node that received the request, so it is never encoded.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from struct import Struct

import msgspec
from xxhash import xxh3_64_intdigest

from comity.formats.resp import OK, bulk
from comity.formats.versions import SUPPORTED
from comity.store.commands.absolute_times import KEY_TIME_AHEAD, has_passed_time
from comity.store.engines.layout import ABSENT, Cell
from comity.store.engines.memory import MemoryEngine
from comity.store.errors import CommandError
from comity.store.execution import execute_guarded, execute_nested
from comity.store.limits import ENCODING_LIMITS, ReplicatedLimits
from comity.store.payloads.reclaim import Reclaim
from comity.store.sessions.client_sessions import SessionTable
from comity.store.sessions.expired_sessions import ExpiredSessions
from comity.store.state.context import CommandContext
from comity.store.state.created_keys import CreatedKeys
from comity.store.state.expiry import ExpiryIndex
from comity.store.types.write_options import READING_SET_OPTIONS
from comity.store.values.field_ttl import drop_expired, first_expiry_ms, last_expiry_ms
from comity.store.values.records import KIND_STRING
from comity.store.values.rows import Rows
from comity.store.values.value import KINDS, Value, decode_collection

_HEADER = Struct(">BQQ")
"""A register's type number, the time of its last change, and its expiry time."""
HEADER_BYTES = _HEADER.size
_BLIND_SET_COMMANDS = frozenset({b"SETEX", b"PSETEX", b"MSET"})
"""The commands besides SET that overwrite a key without depending on its old value."""
_WITH_FIELD_TTLS = frozenset(bytes((number,)) for number, kind in KINDS.items() if kind.has_field_ttls)
PREVIEW_BYTES = _HEADER.size + 16
"""This much of a register has its header, and a collection's ID, last row number and number of trees."""
_INTEGER_BYTES = {b"\xcc": 2, b"\xcd": 3, b"\xce": 5, b"\xcf": 9}
"""The length of an unsigned integer in MessagePack by its first byte, unless that is its only one."""
_ARRAY_OF_ONE = b"\x91"
_HAS_ROWS = 128
KINDS_WITH_FIELD_TTLS = _WITH_FIELD_TTLS | {bytes((kind[0] | _HAS_ROWS,)) for kind in _WITH_FIELD_TTLS}
_METADATA = 3
"""The position of `Value.metadata` in `Value.record`."""
_decode_parts = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_number: Callable[[msgspec.Raw], int | None] = msgspec.msgpack.Decoder(int | None).decode

MAX_REGISTER_BYTES = 16 << 20
"""The size limit of a register, which is replicated in full on every change."""

TOO_LARGE = (
    b"-ERR the value would exceed %d bytes, the limit in a leaderless keyspace; use a raft, chain "
    b"or primary-backup keyspace\r\n" % MAX_REGISTER_BYTES
)

_OTHER_KEY = b"ERR a leaderless keyspace executes each command on one key"
_OFFSET_DIGITS = 10
_MAX_VALUE_BYTES = 1 << 62


def padded_length(args: Sequence[bytes]) -> int:
    """Return the length to which a SETRANGE pads its value, the offset of the byte that a SETBIT changes, or
    0 for other commands.
    """
    name = args[0].upper()
    if len(args) != 4 or name not in (b"SETRANGE", b"SETBIT") or not args[3]:
        return 0
    offset = int(args[2]) if len(args[2]) <= _OFFSET_DIGITS and args[2].isdigit() else 0
    return offset + len(args[3]) if name == b"SETRANGE" else offset // 8


Payload = tuple[int, Sequence[list[bytes]], bytes]
"""(RESP version of the replies, commands on one key, that key)."""


def payload_of(protocol: int, commands: Sequence[list[bytes]], key: bytes) -> Payload:
    """Pack commands on one key and the RESP version of their replies into one operation for a register
    protocol, which runs them in order and atomically.
    """
    return protocol, commands, key


def client_data(value: bytes) -> bytes:
    """Return the data of a register without its header."""
    return value[_HEADER.size :]


def type_of(value: bytes) -> bytes:
    """Return the type of a register's value, as TYPE reports it."""
    kind = KINDS.get(value[0] & ~_HAS_ROWS) if value else None
    return b"string" if kind is None else kind.name


def has_rows(value: bytes | None) -> bool:
    """Return whether a register is a collection whose B-tree nodes are stored apart from it."""
    return bool(value and value[0] & _HAS_ROWS)


def collection_id(value: bytes | None) -> int:
    """Return the ID under which the B-tree nodes of a register are stored, or 0 if it has none."""
    if value and has_rows(value):
        with suppress(IndexError, RecursionError, msgspec.MsgspecError):
            return _decode_number(_decode_parts(memoryview(value)[_HEADER.size :])[0]) or 0
    return 0


def expires_ms(value: bytes | None) -> int:
    """Return a register's expiry time in Unix milliseconds, or 0 for never."""
    expires: int = _HEADER.unpack_from(value)[2] if value and len(value) >= _HEADER.size else 0
    return expires


def may_have_field_ttls(preview: bytes) -> bool:
    """Return False if the first `PREVIEW_BYTES` of a register show that only its header can have a TTL. A
    hash has one tree until its first field TTL.
    """
    if preview[:1] not in KINDS_WITH_FIELD_TTLS:
        return False
    at = _HEADER.size + 1
    for _ in range(2):  # In `Value.record`, two integers precede the roots.
        at += _INTEGER_BYTES.get(preview[at : at + 1], 1)
    return preview[at : at + 1] != _ARRAY_OF_ONE


def first_deadline(value: bytes) -> int:
    """Return the earliest expiry of a register or its hash fields (0 for never), without decoding
    the fields.
    """
    expires = expires_ms(value)
    if value[:1] not in KINDS_WITH_FIELD_TTLS:
        return expires
    try:
        field_ms = _decode_number(_decode_parts(memoryview(value)[_HEADER.size :])[_METADATA])
    except IndexError, RecursionError, msgspec.MsgspecError:
        return expires
    return min(expires, field_ms) if expires and field_ms else expires or field_ms or 0


class _NullExpiryIndex(ExpiryIndex):
    """A no-op expiry index, because a register stores its own expiry time."""

    def __init__(self) -> None:
        super().__init__(MemoryEngine(), b"")

    def add(self, expires_ms: int, key: bytes) -> None:
        """Ignore the entry."""

    def remove(self, expires_ms: int, key: bytes) -> None:
        """Ignore the removal."""


class _NullCreatedKeys(CreatedKeys):
    """A no-op index of created keys, because a register's context is never scanned."""

    def add(self, key: bytes) -> None:
        """Ignore the key."""

    def add_all(self, keys: Iterable[bytes], hashes: Iterable[bytes]) -> None:
        """Ignore the keys."""


class RegisterContext(CommandContext):
    """A context whose only key is the one in `dirty`."""

    __slots__ = ("_draws",)

    def __init__(self, encodings: Mapping[str, int], limits: ReplicatedLimits) -> None:
        engine = MemoryEngine()
        super().__init__(engine, b"", 0, SessionTable(limits, ExpiredSessions(engine, b"", limits)))
        self.expiry = self.field_expiry = _NullExpiryIndex()
        self.created_keys = _NullCreatedKeys()
        self.execute, self.encoding_limits = execute_nested, encodings
        self.rows.set_inline_limit(0)
        self.index = 1
        self._draws = 0

    @property
    def has_log(self) -> bool:
        return False

    def load(self, key: bytes) -> Cell:
        """Fail the command, because any other key would wrongly look absent."""
        raise CommandError(_OTHER_KEY)

    def random_word(self) -> int:
        """Return a new 64-bit pseudo-random number. Replicas need not agree: they receive the result."""
        self._draws += 1
        return xxh3_64_intdigest(b"%d %d" % (self.now_ms, self._draws))


class Registers:
    """Implements `replica.RegisterSemantics` with the Redis commands. Not thread-safe."""

    def __init__(
        self,
        cluster_format: Callable[[], int] = lambda: SUPPORTED.newest,
        encodings: Mapping[str, int] = ENCODING_LIMITS,
    ) -> None:
        self._cluster_format = cluster_format
        self._context = RegisterContext(encodings, ReplicatedLimits())
        self.made_deadline = False
        """Whether a command has ever left a key or a hash field with a TTL."""

    def change(
        self, payload: Payload | Reclaim, value: bytes | None, now_ms: int
    ) -> tuple[bytes | None, bytes]:
        """Run an operation on a register's stored value and return (new value, reply); see
        `replica.RegisterSemantics.change`. Raise `ValueError` for a corrupt value.
        """
        if isinstance(payload, Reclaim):
            return value and self.unexpired(value, payload.before_ms), OK
        protocol, commands, key = payload
        if len(commands) == 1:
            done = _fast_path(commands[0], key, value, now_ms)
            if done is not None:
                return done
        context = self._context
        changed_ms, before = decode_register(value, context.rows)
        context.now_ms = max(now_ms, changed_ms)
        context.format = self._cluster_format()
        context.reset_work_counters()
        context.set_protocol(protocol)
        context.dirty = {key: before}
        replies = [
            KEY_TIME_AHEAD
            if changed_ms > now_ms and has_passed_time(args, now_ms, changed_ms)
            else execute_guarded(context, args)
            for args in commands
        ]
        after = context.dirty[key]
        if len(context.dirty) > 1:
            raise ValueError(f"a payload for {key!r} changes other keys")
        reply = replies[0] if len(replies) == 1 else b"".join(replies)
        if after is before:
            return value, reply
        data, _, expires_ms = after
        if data is None:
            return None, reply
        if expires_ms or (data.__class__ is Value and data.kind.has_field_ttls and data.metadata):
            self.made_deadline = True
        encoded = encode_register(data, context.now_ms, expires_ms)
        return (value, TOO_LARGE) if len(encoded) - _HEADER.size > MAX_REGISTER_BYTES else (encoded, reply)

    def unexpired(self, value: bytes, before_ms: int) -> bytes | None:
        """Return a register without the data that expired at or before `before_ms`, or None if nothing
        remains.
        """
        if not 0 < first_deadline(value) <= before_ms:
            return value
        if 0 < self.expiry(value)[1] <= before_ms:
            return None
        changed_ms, (held, _, expires) = decode_register(value, self._context.rows)
        held = held.writable()
        drop_expired(held, before_ms, len(held.trees[0]))
        held.metadata = first_expiry_ms(held)
        return encode_register(held, max(changed_ms, before_ms), expires)

    def expiry(self, value: bytes | None) -> tuple[int, int]:
        """Return when a value first loses data to expiry (the key or a hash field), and when all of it has
        expired. Each is 0 for never.
        """
        first = last = expires_ms(value)
        if value and value[:1] in _WITH_FIELD_TTLS:
            with suppress(ValueError, TypeError, IndexError):
                held = decode_register(value, self._context.rows)[1][0]
                first = min(filter(None, (first, first_expiry_ms(held))), default=0)
                last = min(filter(None, (last, last_expiry_ms(held))), default=0)
        return first, last

    def blind(self, payload: Payload) -> bool:
        """Return True if the operation is a blind write: neither the new value nor the reply depends on the
        old value.
        """
        commands = payload[1]
        return _is_blind(commands[0]) if len(commands) == 1 else all(map(_is_blind, commands))


def _fast_path(
    args: list[bytes], key: bytes, value: bytes | None, now_ms: int
) -> tuple[bytes | None, bytes] | None:
    """Execute a plain GET or SET directly and return (new value, reply). Return None to use the
    general path.
    """
    name = args[0]
    if len(args) < 2 or args[1] != key:
        return None
    if name in (b"GET", b"get") and len(args) == 2 and value is not None and len(value) >= _HEADER.size:
        kind, changed_ms, expires_ms = _HEADER.unpack_from(value)
        if kind == KIND_STRING and not 0 < expires_ms <= max(now_ms, changed_ms):
            return value, bulk(value[_HEADER.size :])
    elif name in (b"SET", b"set") and len(args) == 3 and len(args[2]) <= MAX_REGISTER_BYTES:
        if value is None:
            return _HEADER.pack(KIND_STRING, now_ms, 0) + args[2], OK
        if len(value) >= _HEADER.size:
            changed_ms = _HEADER.unpack_from(value)[1]
            return _HEADER.pack(KIND_STRING, max(now_ms, changed_ms), 0) + args[2], OK
    return None


def encode_register(data: bytes | Value, changed_ms: int, expires_ms: int) -> bytes:
    """Return the register of a string or collection."""
    if isinstance(data, bytes):
        return _HEADER.pack(KIND_STRING, changed_ms, expires_ms) + data
    kind = data.kind.number | (_HAS_ROWS if data.rows.collection_id else 0)
    return _HEADER.pack(kind, changed_ms, expires_ms) + data.record()


def decode_register(value: bytes | None, rows: Rows) -> tuple[int, Cell]:
    """Return the time of a register's last change, and its (value, 0, expiry time)."""
    if value is None:
        return 0, ABSENT
    if len(value) < _HEADER.size:
        raise ValueError(f"a register of {len(value)} bytes is too short")
    kind, changed_ms, expires_ms = _HEADER.unpack_from(value)
    data = value[_HEADER.size :]
    try:
        if kind == KIND_STRING:
            return changed_ms, (data, 0, expires_ms)
        collection = decode_collection(kind & ~_HAS_ROWS, data, rows)
        return changed_ms, (_checked(collection, has_rows(value)), 0, expires_ms)
    except (KeyError, IndexError, TypeError, RecursionError, msgspec.MsgspecError) as error:
        raise ValueError(f"a register of kind {kind} cannot be decoded: {error}") from None


def _checked(value: Value, is_divided: bool) -> Value:
    """Return `value`, or raise `ValueError` if it is malformed. Other programs can write to a backend."""
    if is_divided != bool(value.rows.collection_id):
        raise ValueError(f"the stored {value.kind.name.decode()} is incomplete")
    for tree in value.trees:
        root = tree.root
        lacks_values = tree.has_values and root.keys and len(root.keys) != len(root.values)
        if lacks_values or (root.counts is not None and not is_divided):
            raise ValueError(f"the stored {value.kind.name.decode()} is incomplete")
    if value.rows.content_bytes > _MAX_VALUE_BYTES:
        raise ValueError(f"a {value.kind.name.decode()} of {value.rows.content_bytes} bytes")
    return value


def _is_blind(args: list[bytes]) -> bool:
    """Return True if a command overwrites its key and its reply does not depend on the old value."""
    name = args[0].upper() if args else b""
    if name == b"SET":
        if len(args) == 3:
            return True
        return len(args) > 3 and not any(option.upper() in READING_SET_OPTIONS for option in args[3:])
    return name in _BLIND_SET_COMMANDS


__all__ = ["Payload", "Registers", "client_data", "expires_ms", "payload_of"]
