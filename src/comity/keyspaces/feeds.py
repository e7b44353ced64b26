"""Change feeds in the catalogue: which keyspaces have one, and which groups a reader must visit.

`Catalogue.feeds` follows from the settings and the shard maps, and `with_feeds_updated` derives it anew for
every update. A feed gets a new epoch, which ends all its cursors, whenever its keyspace gains or loses keys
without events.

A migration keeps the epoch. Its targets record nothing while they receive copies. When the copy is final, the
controller arms the feed, waits until the targets record, and only then cuts over. The sources stay in the
catalogue without keys until their events have expired. A reader finishes all of them before it starts any
target, which keeps the events of each key in order.
"""

from collections.abc import Callable, Mapping
from itertools import dropwhile
from typing import Any

from msgspec.structs import replace

from comity.formats.keyspace_names import is_database_keyspace
from comity.keyspaces import databases
from comity.keyspaces.catalogue import (
    DEFAULT,
    Catalogue,
    DesiredState,
    Feed,
    GroupSpec,
    Handover,
    KeyspaceError,
    Migration,
    without_groups,
)
from comity.keyspaces.migrations import CLEARING, METADATA_SHARDS
from comity.keyspaces.options import AnyProtocol, guarantees_of, is_chartered, is_log_replicated
from comity.placement import Shards
from comity.replica import LINEARIZABLE

SWITCH = "comity-changes"
RETENTION = "comity-changes-retention"
MAX_BYTES = "comity-changes-max-bytes"
DEFAULT_LIMITS = {RETENTION: 3600, MAX_BYTES: 256 << 20}
"""In seconds and in bytes."""
MAX_HANDOVERS = 64
"""The number of migrations that a cursor can lag behind."""


def setting_name(keyspace: str, setting: str = SWITCH) -> str:
    """Return the name of a keyspace's own value of a setting. That of `default` has no prefix."""
    return setting if keyspace == DEFAULT else f"{keyspace}:{setting}"


def switched_on(catalogue: Catalogue) -> list[str]:
    """Return the keyspaces whose feed is turned on. A database among them may not exist yet."""
    names = [name for name, value in catalogue.settings.items() if value == "yes" and name.endswith(SWITCH)]
    return [name.rpartition(":")[0] or DEFAULT for name in names]


def shards_of(catalogue: Catalogue, name: str) -> Shards | None:
    """Return the shard map of a keyspace, or None if it does not exist."""
    if name == DEFAULT:
        return catalogue.shard_maps().get(DEFAULT, METADATA_SHARDS)
    return catalogue.shard_maps()[name] if catalogue.has_keyspace(name) else None


def named_keyspaces(catalogue: Catalogue) -> set[str]:
    """Return the keyspaces that take the keys with their prefix out of `default`."""
    return {name for name in catalogue.shard_maps() if name != DEFAULT and not is_database_keyspace(name)}


# -- validation


def check_feeds(before: Catalogue, after: Catalogue, protocols: Mapping[str, AnyProtocol]) -> None:
    """Raise `KeyspaceError` if an update leaves a feed on for a keyspace that cannot have one, now or after a
    migration. An objection that this node already had to `before` does not block the update.
    """
    known = {name: _unsupported_reason(before, name, protocols) for name in switched_on(before)}
    for name in switched_on(after):
        if (reason := _unsupported_reason(after, name, protocols)) and reason != known.get(name):
            raise KeyspaceError(
                f"keyspace {name!r} cannot have a change feed ({setting_name(name)}) {reason}"
            )


def _unsupported_reason(catalogue: Catalogue, name: str, protocols: Mapping[str, AnyProtocol]) -> str:
    if shards_of(catalogue, name) is None and not is_database_keyspace(name):
        return "unless KEYSPACE CREATE has created it"
    if name.isdigit():
        return "because COMITY.CHANGES would read its name as a database number"
    changes = [*catalogue.desired.values(), *(move.desired for move in catalogue.migrations.values())]
    if name == DEFAULT and (catalogue.dropped_with_keys or any(change.keep_keys for change in changes)):
        return "together with a keyspace that is dropped with KEEP"
    move, wanted = catalogue.migrations.get(name), catalogue.desired.get(name)
    if move and move.desired.drop and move.stage == CLEARING and catalogue.has_keyspace(name):
        move = None  # That is the drop of an earlier database with this name.
    modes: list[GroupSpec | DesiredState | None] = [wanted, move.desired if move else None]
    modes += catalogue.groups_of(name)[:1]
    for mode in modes:
        if mode is None:
            continue
        protocol = protocols.get(mode.replication)
        if protocol is None:
            return f"while {mode.replication} is not installed on this node"
        if not _keeps_one_history(protocol, mode.options, mode.replicas):
            return (
                f"with this configuration of {mode.replication}: a feed needs raft, chain or synchronous "
                "primary-backup"
            )
    return ""


def _keeps_one_history(protocol: AnyProtocol, options: Mapping[str, Any], replicas: int) -> bool:
    """Return whether a protocol orders all writes, and never takes back one that a replica has applied."""
    if not is_log_replicated(protocol) or is_chartered(protocol):
        return False
    promise = guarantees_of(protocol, options, replicas)
    return promise is None or (LINEARIZABLE in promise.levels and not promise.loses)


# -- migrations


def followed_migration(catalogue: Catalogue, name: str) -> Migration | None:
    """Return the keyspace's migration if it has yet to cut over, and cursors are to follow it. They cannot
    follow one that began before the feed's epoch, because its targets were not prepared.
    """
    feed, move = (catalogue.feeds or {}).get(name), catalogue.migrations.get(name)
    if feed is None or move is None or move.stage == CLEARING or not move.targets:
        return None
    first = next(group for group in catalogue.keyspaces.values() if group.number == move.targets[0])
    return move if first.since > feed.since else None


def is_armed(catalogue: Catalogue, name: str) -> bool:
    """Return whether the targets of the keyspace's migration may be recording, and so can take no copies."""
    move = followed_migration(catalogue, name)
    return move is not None and (catalogue.feeds or {})[name].armed_target == move.targets[0]


def arm(catalogue: Catalogue, name: str) -> Catalogue:
    """Let the targets of the keyspace's `followed_migration` record. Its copy must be final."""
    feeds = catalogue.feeds or {}
    armed = replace(feeds[name], armed_target=catalogue.migrations[name].targets[0])
    return replace(catalogue, feeds={**feeds, name: armed})


# -- updates


def with_feeds_updated(
    before: Catalogue, after: Catalogue, wall_ms: int, new_epoch: Callable[[], int]
) -> Catalogue:
    """Return `after`, which is to replace `before`, with the feeds that follow from it, and without the
    retired groups that no feed needs any more. Return the same object if that changes nothing.

    `new_epoch` draws a random number.
    """
    old, feeds = after.feeds or {}, {}
    for name in switched_on(after):
        if (shards := shards_of(after, name)) is None:
            continue
        feed = _continued(old[name], before, after, name, wall_ms) if name in old else None
        if feed is not None:
            feed = _with_tokens(feed, shards_of(before, name) or shards, shards, new_epoch)
        feeds[name] = feed or Feed(new_epoch(), before.version + 1)
    if feeds == old:
        return after
    updated = replace(after, feeds=feeds)
    clearing = {source for move in after.migrations.values() for source in move.sources}
    return without_groups(updated, after.retired_groups() - updated.retired_groups() - clearing)


def _continued(feed: Feed, before: Catalogue, after: Catalogue, name: str, wall_ms: int) -> Feed | None:
    """Return the feed with its handovers up to date, or None if its cursors cannot continue."""
    if databases.database_of(before, name) != databases.database_of(after, name):
        return None
    if name == DEFAULT and named_keyspaces(after) - named_keyspaces(before):
        return None
    handovers, shards = feed.handovers, shards_of(before, name)
    if shards != shards_of(after, name):
        if shards is None or not is_armed(before, name):
            return None
        move = before.migrations[name]
        handovers = (*handovers, Handover(wall_ms, shards, move.sources, move.targets))[-MAX_HANDOVERS:]
    # After the clocks were wrongly ahead, the retention counts from their correction.
    handovers = tuple(replace(each, at_ms=min(each.at_ms, wall_ms)) for each in handovers)
    oldest_ms = wall_ms - 1000 * limit_of(after, name, RETENTION)
    return replace(feed, handovers=tuple(dropwhile(lambda each: each.at_ms < oldest_ms, handovers)))


def _with_tokens(feed: Feed, before: Shards, after: Shards, draw: Callable[[], int]) -> Feed:
    """Give each new shard a token, and forget those of the groups that have left the feed."""
    groups = set(after.groups).union(*(each.sources for each in feed.handovers))
    kept = {number: token for number, token in feed.tokens.items() if number in groups}
    new = {number: draw() for number in after.groups if number not in before.groups}
    return replace(feed, tokens=kept | new)


def limit_of(catalogue: Catalogue, name: str, setting: str) -> int:
    """Return a keyspace's value of `RETENTION` or `MAX_BYTES`. A database inherits that without a prefix."""
    default = DEFAULT_LIMITS[setting]
    inherited = catalogue.settings.get(setting, default) if is_database_keyspace(name) else default
    return int(catalogue.settings.get(setting_name(name, setting), inherited))
