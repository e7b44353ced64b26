"""The commands that may need other groups, such as SELECT, FLUSHDB or KEYS, in a script on one group.

A script starts on the group that owns its keys. If it turns out to need another group, that attempt is
discarded, and `FetchedKeysExecutor` runs the script again.
"""

from functools import partial

from comity.formats import resp
from comity.node.clients.connection import Connection
from comity.node.dispatch.databases import Databases
from comity.node.dispatch.flushes.destructive import flush_target
from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter
from comity.node.txn.participants import groups_covered, groups_of_flush
from comity.store.commands.databases import names_database
from comity.store.scripts.database_overlay import parse_transfer
from comity.store.scripts.overlay import Overlay

DATABASE_COMMANDS = frozenset({b"SELECT", b"MOVE", b"COPY"})

NEEDS_OTHER_DATABASE = b"-ERR the script needs another database, and will run again\r\n"
"""The `Overlay.abort_reason` of a discarded attempt. No client sees it."""
NEEDS_CATALOGUE = b"-ERR the script needs the current catalogue, and will run again\r\n"
"""Likewise for an attempt that reached FLUSHALL or FCALL before this node had caught up on the catalogue."""
NEEDS_CURRENT_REPLICA = b"-ERR the script needs the current list of keys, and will run again\r\n"
"""Likewise for an attempt that listed keys on a replica that may lag, if the log cannot validate that."""
FLUSH_SPARES_SCRIPT = (
    b"-ERR the script runs in keyspace '%b', which its flush would spare while it empties others: nothing "
    b"was done; send the flush separately\r\n"
)


def call_on_one_group(
    databases: Databases, connection: Connection, selected: int, overlay: Overlay, args: list[bytes]
) -> bytes | None:
    """Return the reply to one of the `DATABASE_COMMANDS`, or None if the overlay can execute it."""
    name, parse_index = args[0].upper(), partial(databases.parse_index, connection)
    if name == b"SELECT":
        if isinstance(index := parse_index(args[1]), bytes):
            return index
        if index == selected:
            return resp.OK
    elif not names_database(args, selected):
        return None
    elif isinstance(error := parse_transfer(args, selected, parse_index), bytes):
        return error
    overlay.abort_reason = NEEDS_OTHER_DATABASE
    return NEEDS_OTHER_DATABASE


def list_on_one_group(
    databases: Databases, group: GroupHandle, overlay: Overlay, args: list[bytes]
) -> bytes | None:
    """Return None if `group` has all the keys that a command such as KEYS covers. Otherwise abort the run."""
    router = databases.router
    if router.common_group(groups_covered(databases, router.database_of(group.number), args)) is group:
        return None
    overlay.abort_reason = NEEDS_OTHER_DATABASE
    return NEEDS_OTHER_DATABASE


def flush_on_one_group(
    databases: Databases, group: GroupHandle, overlay: Overlay, name: bytes
) -> bytes | None:
    """Return None if `group` is all that FLUSHDB or FLUSHALL empties. Otherwise abort the run."""
    router, keyspace = databases.router, group.keyspace_name.encode()
    if router.tables[0].spares(keyspace, name == b"FLUSHALL"):
        overlay.abort_reason = FLUSH_SPARES_SCRIPT % keyspace
    elif list(groups_of_flush(router, router.database_of(group.number), name)) == [group.number]:
        return None
    else:
        overlay.abort_reason = NEEDS_OTHER_DATABASE
    return overlay.abort_reason


def note_flush(router: KeyRouter, group: GroupHandle, overlay: Overlay, args: list[bytes]) -> None:
    """Add a script's FLUSHDB or FLUSHALL to `Overlay.script_flushes`."""
    target = flush_target(args, overlay.selected_database(router.database_of(group.number)))
    if target is not None and target not in overlay.script_flushes:
        overlay.script_flushes += (target,)
