"""Replaces the writes that a batch of scripts has deferred with fewer commands that have the same result.

Every replica executes each logged command, so a job queue's 64 pushes to one list are cheaper as one. The
deferred writes of a key (`Draft.writes`) can move to the end of the batch: any later command that ran a
handler on that key would have settled them. Keyspace notifications and change feeds name each command, so
they need the original writes.
"""

from collections.abc import Mapping
from operator import itemgetter

from comity.store.command_table import TABLE
from comity.store.script_forms import Commands, Draft

MIN_MERGED_COMMANDS = 8
"""Shorter lists of commands are not worth merging."""

_name_of = itemgetter(0)


_MERGES = {
    spelling: command.script.merge for name, command in TABLE.items() for spelling in (name, name.lower())
}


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
