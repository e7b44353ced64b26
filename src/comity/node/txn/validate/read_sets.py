"""The keys that an execution has read or watched, with their versions. A group applies the execution's writes
only if none of them has changed.
"""

from itertools import starmap

from comity.node.groups.base import GroupHandle
from comity.node.groups.router import KeyRouter
from comity.node.txn.commit.one_group import ConflictSet
from comity.node.txn.commit.plans import Parts
from comity.node.txn.transaction import Transaction
from comity.store.commands.reports import encode_report
from comity.store.commands.transfers import DEPART
from comity.store.scripts.database_overlay import DatabaseOverlay
from comity.store.scripts.effects import ANY_DELETION, Read, with_format_check
from comity.store.scripts.fetched_keys import FetchedDatabases, FetchedKeys, Outcome
from comity.store.scripts.listings import as_read
from comity.store.scripts.overlay import Overlay


def has_swapped_watches(router: KeyRouter, txn: Transaction) -> bool:
    """Return whether SWAPDB has replaced the database of a watched key."""
    epoch = txn.request.connection.multi.watch_epoch
    return any(router.swap_epochs.get(database, 0) > epoch for database, _ in txn.watches)


def has_migrated_watches(router: KeyRouter, txn: Transaction) -> bool:
    """Return whether a watched key is now in another group, whose versions are not comparable."""
    return txn.multi is not None and not all(starmap(router.still_owns, txn.multi[1]))


def watches_writes(txn: Transaction, overlay: Overlay) -> bool:
    """Return whether the earlier transactions of a batch may have written a key that this one watches. It
    must then wait for their commit, because WATCH compares the versions in the replica.
    """
    return any(
        overlay.all_keys_deleted or key in overlay.dirty or key in overlay.drafts
        for _, (key, _, _) in txn.watches
    )


def of_batch(overlay: Overlay, conflict_set: ConflictSet) -> list[Read]:
    """Return the read set of transactions that have run on a replica."""
    watches = [read for txn in conflict_set.items.values() for _, read in txn.watches]
    return [*watches, *overlay.reads_to_validate(conflict_set.footprint)]


def _read_for(watch: Read, fetched: FetchedKeys) -> Read:
    """Return the read that validates a watched key. An external backend fetches a missing key without its
    last deletion, so only the watch itself would notice one.
    """
    version, deleted = fetched.version(watch[0])
    return watch if deleted == ANY_DELETION else (watch[0], version, deleted)


def of_fetched_keys(
    router: KeyRouter,
    txns: list[Transaction],
    fetched: FetchedDatabases,
    overlay: DatabaseOverlay,
    outcomes: dict[int, Outcome],
) -> tuple[Parts, list[GroupHandle]]:
    """Return each group's reads and writes after a run on fetched keys, and the groups that would grow."""
    parts, growing = Parts(), []
    for number, report in overlay.reports.items():
        if not (group := router.serving_handle(number)).is_external:
            parts.of(group).commands.append(encode_report(report))
    for number in sorted(overlay.flushed_groups):
        parts.of(router.serving_handle(number)).commands.append([b"FLUSHDB"])
    # The watched keys are validated at the commit too, even if no command has read them.
    accesses = [
        (database, watch[0], _read_for(watch, fetched[database]), list[list[bytes]]())
        for database, watch in txns[0].watches
    ]
    accesses += [(database, *access) for database, outcome in outcomes.items() for access in outcome]
    needs_memory = overlay.needs_memory
    for database, key, read, commands in accesses:
        part = parts.of(router.tables[database].route_key(key))
        part.watches.append(read)
        part.commands += commands
        if needs_memory and commands and commands[0][0] not in (b"DEL", DEPART):
            growing.append(part.group)
    for keys in fetched.values():
        for listing, results in keys.listings.items():
            for number, result in results.items():
                part = parts.of(router.serving_handle(number))
                part.watches.append(as_read(listing, result.digest, result.stamp))
                part.commands.append([b"DBSIZE"])  # It locks the whole group until the commit.
    for txn in txns:
        parts.add_receipt(router, txn)
    for part in parts.values():
        if part.commands:
            part.watches = with_format_check(part.watches, overlay.format, not needs_memory)
    return parts, growing
