"""Derives Redis keyspace notification events from key changes.

https://valkey.io/topics/notifications/ lists the events. An event is named after its command, unless a table
below overrides that.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile

from comity.store.command_table import find
from comity.store.commands.migration import DELETE_MIGRATED
from comity.store.commands.transfers import ARRIVE, DEPART
from comity.store.engines.layout import Cell
from comity.store.state.change_feed import EXPIRED, Touched
from comity.store.types.write_options import EXPIRY_OPTIONS

Event = tuple[str, str, bytes]
"""(event class as in `notify-keyspace-events`, event name, key)."""

EVENT_CLASS_BY_GROUP = {
    "string": "$",
    "bitmap": "$",
    "hyperloglog": "$",
    "list": "l",
    "set": "s",
    "hash": "h",
    "sorted-set": "z",
    "geo": "z",
    "stream": "t",
}
"""The event class of each command group. Other groups have the class `g`."""

_COMMANDS_BY_EVENT = {
    "set": "SET SETNX SETEX PSETEX GETSET MSET MSETNX MSETEX BITOP",
    "incrby": "INCR DECR INCRBY DECRBY INCREX",
    "setbit": "SETBIT BITFIELD",
    "pfadd": "PFADD PFMERGE",
    "del": "DEL UNLINK GETDEL DELEX DELIFEQ",
    "expire": "EXPIRE PEXPIRE EXPIREAT PEXPIREAT GETEX",
    "copy_to": "COPY",
    "sortstore": "SORT",
    "georadiusstore": "GEORADIUS GEORADIUSBYMEMBER",
    "lpush": "LPUSH LPUSHX",
    "rpush": "RPUSH RPUSHX",
    "lpop": "LPOP BLPOP",
    "rpop": "RPOP BRPOP",
    "zpopmin": "ZPOPMIN BZPOPMIN",
    "zpopmax": "ZPOPMAX BZPOPMAX",
    "hset": "HSET HSETNX HMSET HSETEX",
    "hdel": "HGETDEL",
    "xdel": "XDELEX XACKDEL",
    "hexpire": "HEXPIRE HPEXPIRE HEXPIREAT HPEXPIREAT HGETEX",
    "zadd": "ZADD GEOADD",
    "zincr": "ZINCRBY",
    # A cross-shard command is logged as the values that it produces, like a migrated key in Redis.
    "restore": "COMITY.TAKE COMITY.PATCH",
}
EVENT_BY_COMMAND = {
    command.encode(): event for event, commands in _COMMANDS_BY_EVENT.items() for command in commands.split()
}

SOURCE_AND_DESTINATION_EVENTS = {
    b"RENAME": ("rename_from", "rename_to"),
    b"RENAMENX": ("rename_from", "rename_to"),
    b"SMOVE": ("srem", "sadd"),
    b"RPOPLPUSH": ("rpop", "lpush"),
    b"BRPOPLPUSH": ("rpop", "lpush"),
}
"""The events for the source and the destination key of commands that move data."""

EVENT_BY_DIRECTION = {b"LEFT": "lpop", b"RIGHT": "rpop", b"MIN": "zpopmin", b"MAX": "zpopmax"}
"""The event for each direction argument of LMPOP, ZMPOP and their blocking variants."""

COMMANDS_WITHOUT_EVENTS = frozenset(
    {b"XREADGROUP", b"XACK", b"XCLAIM", b"XAUTOCLAIM", b"PFDEBUG", DELETE_MIGRATED}
)
"""Commands without events: PFDEBUG, and those that change only consumer group state or remove
migrated keys.
"""

EVENTS_REPLACED_BY_DEL = frozenset({"set", "del", "expire"})
"""Events that are reported only as `del` if the key no longer exists afterwards."""


def events_of(args: list[bytes], touched: Touched) -> Iterator[Event]:
    """Yield the notification events for the keys that a command changed."""
    name = args[0].upper()
    if name in COMMANDS_WITHOUT_EVENTS:
        return
    command = find(name)
    kind = EVENT_CLASS_BY_GROUP.get(command.group, "g") if command is not None else "g"
    for key, (before, now) in touched.items():
        if args is EXPIRED:
            yield ("x", "expired", key) if now[0] is None else ("h", "hexpired", key)
            continue
        if name == b"COMITY.EVICT":
            yield "e", "evicted", key
            continue
        if before[0] is None and now[0] is not None:
            yield "n", "new", key
        if name in (ARRIVE, DEPART):
            if event := "move_from" if name == DEPART else args[5].decode("latin-1"):
                yield "g", event, key
            continue
        event = _event(name, args, key, now)
        if event in ("expire", "persist", "copy_to", "del") or name in (b"RENAME", b"RENAMENX"):
            kind = "g"
        if now[0] is not None or not (event in EVENTS_REPLACED_BY_DEL or event.endswith("store")):
            yield kind, event, key
        if now[0] is None and before[0] is not None and event != "rename_from":
            yield "g", "del", key
        if event == "set" and now[2]:
            yield "g", "expire", key
        if name == b"HSETEX" and now[0] is not None and not EXPIRY_OPTIONS.isdisjoint(_field_options(args)):
            yield kind, "hexpire", key
        if name == b"INCREX" and now[0] is not None and now[2] != before[2]:
            yield "g", "expire" if now[2] else "persist", key


def _field_options(args: list[bytes]) -> Iterator[bytes]:
    """Return the upper-case words between the key and FIELDS."""
    return takewhile(b"FIELDS".__ne__, (word.upper() for word in args[2:]))


def _event(name: bytes, args: list[bytes], key: bytes, now: Cell) -> str:
    if name in SOURCE_AND_DESTINATION_EVENTS:
        return SOURCE_AND_DESTINATION_EVENTS[name][key != args[1]]
    if name in (b"LMOVE", b"BLMOVE"):
        side = args[3 if key == args[1] else 4].lower()[:1].decode()
        return f"{side}{'pop' if key == args[1] else 'push'}"
    if name in (b"LMPOP", b"BLMPOP", b"ZMPOP", b"BZMPOP"):
        return next(
            EVENT_BY_DIRECTION[word.upper()] for word in reversed(args) if word.upper() in EVENT_BY_DIRECTION
        )
    if name == b"XGROUP":
        return f"xgroup-{args[1].decode('latin-1').lower()}"
    if name == b"GETEX" and not now[2]:
        return "persist"
    if name == b"HGETEX" and b"PERSIST" in _field_options(args):
        return "hpersist"
    if name == b"INCREX" and any(word.upper() == b"BYFLOAT" for word in args[2:]):
        return "incrbyfloat"
    if name == b"ZADD" and any(word.upper() == b"INCR" for word in args[2:7]):
        return "zincr"
    return EVENT_BY_COMMAND.get(name) or name.decode("latin-1").lower()
