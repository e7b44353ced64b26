"""Finds the commands whose absolute time is still to come by the clock, but has passed for their key.

The time of a log never goes back by itself, and nor does that of a key in a mode without a log. After clocks
that were ahead have been corrected, `EXPIREAT now+600` would therefore delete its key. Such a command is
rejected. Shifting its time instead would make the key outlive it once the log's time is reset.

Every path asks `has_passed_time`. Busy paths ask only while a log is ahead. What a node cannot know
in advance is left to `machine.passed_times`.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial

from comity.store.bulk.blocks import LOAD, records_in
from comity.store.commands import migration, patches
from comity.store.commands.dumps import DUMPS, RESTORE_BLOCK
from comity.store.commands.one_phase import COMMIT
from comity.store.commands.transactions import decode_exec
from comity.store.commands.transfers import ARRIVE, is_part
from comity.store.commands.two_phase import PREPARE, decode_prepare
from comity.store.compat.arguments import integer
from comity.store.rdb.payloads import FOOTER_BYTES
from comity.store.scripts.effects import EFFECTS, decode_effects
from comity.store.types.data_type import RdbValue
from comity.store.types.registry import open_payload
from comity.store.types.write_options import COMPARISONS, EXPIRY_OPTIONS
from comity.store.values.records import split_record

MAX_SKEW_MS = 5_000
"""How far the time of a log or a key may be ahead of this node's clock and still count as ordinary skew."""

LOG_TIME_AHEAD = (
    b"-MISCONF this time has already passed in the shard's log, whose clock is ahead of the nodes' clocks: "
    b"nothing was done; run `comity fix-clock`\r\n"
)
KEY_TIME_AHEAD = (
    b"-ERR this time has already passed for a key that was written while the clocks were ahead: nothing was "
    b"done; delete the key first, because `comity fix-clock` does not reset this replication mode\r\n"
)

_UNIT_MS_BY_OPTION = {b"EXAT": 1000, b"PXAT": 1, b"TIME": 1}
_OPTIONS_WITH_ARGUMENT = EXPIRY_OPTIONS | COMPARISONS | {b"TIME"}


def has_passed_time(args: Sequence[bytes], clock_ms: int, key_ms: int) -> bool:
    """Return whether a command has a time after `clock_ms` that has passed at `key_ms`, the time at which it
    would run, and whether that is more than ordinary skew. A malformed command is left to its handler.
    """
    return key_ms - clock_ms > MAX_SKEW_MS and any(clock_ms < at_ms <= key_ms for at_ms in _times_ms(args))


def max_untimed_args(name: bytes, max_args: int) -> int:
    """Return the most arguments, up to `max_args`, with which a command cannot have an absolute time."""
    if name == b"SET":
        return 4
    return 0 if name in _FINDERS else max_args


def _times_ms(args: Sequence[bytes]) -> Iterator[int]:
    if args and (find := _FINDERS.get(args[0].upper())):
        try:
            yield from find(args)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001 - a malformed command that stopped one replica would stop all
            return


def _second_argument(unit_ms: int, args: Sequence[bytes]) -> Iterator[int]:
    yield integer(args[2]) * unit_ms


def _option(start: int, args: Sequence[bytes]) -> Iterator[int]:
    """Yield the time among the options from position `start` to the fields. The last one counts."""
    words, found = iter(args[start:]), None
    while (option := next(words, b"FIELDS").upper()) != b"FIELDS":
        argument = next(words, b"") if option in _OPTIONS_WITH_ARGUMENT else b""
        if option in _UNIT_MS_BY_OPTION:
            found = argument, _UNIT_MS_BY_OPTION[option]
    if found is not None:
        yield integer(found[0]) * found[1]


def _msetex(args: Sequence[bytes]) -> Iterator[int]:
    return _option(2 + 2 * integer(args[1]), args)


def _restore(args: Sequence[bytes]) -> Iterator[int]:
    if b"ABSTTL" in map(bytes.upper, args[4:]):
        yield integer(args[2])
    yield from _fields_of_payload(args[3])


def _restore_block(args: Sequence[bytes]) -> Iterator[int]:
    yield from map(integer, args[3::3])
    for payload in args[4::3] if args[1].upper() == DUMPS else ():
        yield from _fields_of_payload(payload)


def _fields_of_payload(payload: bytes) -> Iterator[int]:
    """Yield the expiry times of the hash fields in the output of DUMP."""
    data_type, codec, reader = open_payload(payload)
    if codec.route == "commands" and data_type.kind and data_type.kind.has_field_ttls:
        version = payload[-FOOTER_BYTES:][:2]
        yield from _nested(codec.commands(RdbValue(b"", reader, version, 0, iter)))


def _copied_part(args: Sequence[bytes]) -> Iterator[int]:
    yield integer(args[2])
    if args[0] != ARRIVE or is_part(args):
        yield from migration.field_deadlines_ms(args[3])


def _patch(args: Sequence[bytes]) -> Iterator[int]:
    yield integer(args[2])
    yield from patches.field_deadlines_ms(args[3])


def _loaded(args: Sequence[bytes]) -> Iterator[int]:
    for record in records_in(list(args)):
        yield split_record(record)[1]


def _nested(commands: Iterable[Sequence[bytes]]) -> Iterator[int]:
    for args in commands:
        if args and args[0].upper() not in _CONTAINERS:  # They cannot be nested.
            yield from _times_ms(args)


def _prepared(args: Sequence[bytes]) -> Iterator[int]:
    prepared = decode_prepare(list(args))
    return _nested(prepared[2] if prepared else ())


def _once(args: Sequence[bytes]) -> Iterator[int]:
    if args[1].upper() == b"ONCE" and args[4].upper() in _CLIENT_FINDERS:
        yield from _times_ms(args[4:])


_CLIENT_FINDERS: dict[bytes, Callable[[Sequence[bytes]], Iterator[int]]] = {
    **dict.fromkeys((b"EXPIREAT", b"HEXPIREAT"), partial(_second_argument, 1000)),
    **dict.fromkeys((b"PEXPIREAT", b"HPEXPIREAT"), partial(_second_argument, 1)),
    **dict.fromkeys((b"GETEX", b"HGETEX", b"HSETEX", b"INCREX"), partial(_option, 2)),
    b"SET": partial(_option, 3),
    b"XCLAIM": partial(_option, 5),
    b"MSETEX": _msetex,
    b"RESTORE": _restore,
    RESTORE_BLOCK: _restore_block,
}
"""For each command of clients that may have absolute times, what yields them in Unix milliseconds."""
_CONTAINERS: dict[bytes, Callable[[Sequence[bytes]], Iterator[int]]] = {
    b"CLIENT": _once,
    b"EXEC": lambda args: _nested(decode_exec(list(args))[1]),
    EFFECTS: lambda args: _nested(decode_effects(list(args))[1]),
    **dict.fromkeys((PREPARE, COMMIT), _prepared),
}
_FINDERS = {
    **_CLIENT_FINDERS,
    **_CONTAINERS,
    LOAD: _loaded,
    # A command on keys of several shards runs by the node's clock, and sends each shard the result as these.
    **dict.fromkeys((migration.IMPORT_PART, ARRIVE), _copied_part),
    patches.PATCH: _patch,
}
