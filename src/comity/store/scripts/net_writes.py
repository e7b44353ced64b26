"""Replaces the writes that a batch of scripts has deferred with fewer commands that have the same result.

Every replica executes each logged command, so a job queue's 64 pushes to one list are cheaper as one. The
deferred writes of a key (`Draft.writes`) can move to the end of the batch: any later command that ran a
handler on that key would have settled them. Keyspace notifications name each command, so they need the
original writes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import chain
from operator import itemgetter

from comity.store.scripts.list_shortcuts import net_list_writes
from comity.store.scripts.overlay import Draft

Commands = list[list[bytes]]

MIN_MERGED_COMMANDS = 32
"""Shorter lists of commands are not worth merging."""

_name_of = itemgetter(0)


def _hash_writes(key: bytes, draft: Draft) -> Commands:
    names: list[bytes] = []
    for args in draft.writes:
        names += args[2::2]  # This is the field of HINCRBY too.
    command, fields = [b"HSET", key], draft.content
    for name in dict.fromkeys(names):
        command += name, fields[name]
    return [command]


def _counter_writes(key: bytes, draft: Draft) -> Commands:
    return [[b"INCRBY", key, b"%d" % len(draft.writes)]]


def _sorted_set_writes(key: bytes, draft: Draft) -> Commands:
    return [[b"ZADD", key, *chain.from_iterable(map(itemgetter(2, 3), draft.writes))]]


_Merge = Callable[[bytes, Draft], Commands]
_FAMILIES: dict[bytes, _Merge] = {
    b"HSET HMSET HINCRBY": _hash_writes,
    b"INCR": _counter_writes,
    b"ZADD": _sorted_set_writes,
    b"LPUSH RPUSH LPOP RPOP LREM": net_list_writes,
}
_MERGES: dict[bytes, _Merge] = {
    spelling: merge
    for names, merge in _FAMILIES.items()
    for spelling in (*names.split(), *names.lower().split())
}
"""The function that merges a key's writes, if they all belong to its family, by command name."""


def net_writes(commands: Commands, drafts: Mapping[bytes, Draft]) -> Commands:
    """Return commands with the same result as `commands`, which must be all the writes to the overlay that
    has these `drafts`. They write the same keys.
    """
    merged: Commands = []
    deferred_count = 0
    for key, draft in drafts.items():
        if writes := draft.writes:
            deferred_count += len(writes)
            merge = _MERGES.get(writes[0][0]) if len(writes) > 1 else None
            if merge and {*map(_MERGES.get, map(_name_of, writes))} == {merge}:
                writes = merge(key, draft)
            merged += writes
    if deferred_count == len(commands):
        return merged
    deferred = {id(args) for draft in drafts.values() for args in draft.writes}
    return [args for args in commands if id(args) not in deferred] + merged
