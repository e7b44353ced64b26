"""The migration state machine: moves keys to new groups while clients keep reading and writing them.

Creating a keyspace migrates its keys out of `default`. Changing its protocol or shard count migrates all its
keys to new groups. Dropping it is a migration without targets. Each of the three stages starts with an entry
in the metadata group's log:

- `COPYING`: The targets exist but get no client traffic. One worker per source copies every key, and then the
  keys that changed meanwhile.
- `FROZEN`: The sources accept no commands on these keys, so clients wait. The workers copy the rest, and the
  shard map cuts over. A freeze that lasts too long is lifted, and copying resumes.
- `CLEARING`: A source that stores other keys deletes the migrated ones. Other sources are removed once every
  node has answered its clients' outstanding requests to them.

Targets are always new groups. An abandoned worker therefore cannot corrupt anything: its replacement starts
with fresh targets.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec

from comity.formats.versions import REQUIRES_FINALIZE, WITH_ENGINES
from comity.keyspaces.catalogue import (
    DEFAULT,
    ENGINE,
    MOST_KEYSPACES,
    Catalogue,
    DesiredState,
    KeyspaceError,
    Migration,
    check_name,
    choose_nodes,
    find,
    layout_of,
    with_groups,
    with_homes,
    without_groups,
    without_settings,
)
from comity.placement import RANGE, WHOLE, Shards, divided
from comity.replica import LINEARIZABLE, View

COPYING = "copying"
SEALED = "sealed"
CLEARING = "clearing"

AT_ONCE = 8
CONTROL = Shards(WHOLE, (b"",), (0,))
"""The shard map of `default` while the metadata group stores all of its keys."""


replace = msgspec.structs.replace


def _without(found: Mapping[str, Any], name: str) -> dict[str, Any]:
    return {other: value for other, value in found.items() if other != name}


# -- desired state


def wish(catalogue: Catalogue, name: str, wanted: DesiredState) -> Catalogue:
    """Record the state that a keyspace should reach. Raises `KeyspaceError`."""
    if name != DEFAULT:
        check_name(name)
    if wanted.replication == ENGINE and catalogue.format < WITH_ENGINES:
        raise KeyspaceError(f"a keyspace with an external backend {REQUIRES_FINALIZE}")
    # A keyspace dropped with KEEP counts, because its groups still exist. It can be created again and then
    # dropped fully.
    known = catalogue.placed().keys() | catalogue.wishes.keys()
    if not wanted.gone and name not in known and len(known) >= MOST_KEYSPACES:
        raise KeyspaceError(
            f"the cluster has reached the limit of {MOST_KEYSPACES} keyspaces; drop one first"
        )
    wishes = {**catalogue.wishes, name: wanted}
    return replace(catalogue, wishes=wishes, troubles=_without(catalogue.troubles, name))


def given_up(catalogue: Catalogue, name: str, trouble: str) -> Catalogue:
    """Abandon a keyspace's desired state and migration, and record the error.

    If the desired state has changed since the migration began, only the migration is removed.
    """
    move = catalogue.moves.get(name)
    if move is not None:
        catalogue = without_groups(catalogue, move.targets)
        if catalogue.wishes.get(name, move.wanted) != move.wanted:
            return replace(catalogue, moves=_without(catalogue.moves, name))
    troubles = {**_without(catalogue.troubles, name), name: trouble}
    return replace(
        catalogue,
        wishes=_without(catalogue.wishes, name),
        moves=_without(catalogue.moves, name),
        troubles=dict(list(troubles.items())[-MOST_KEYSPACES:]),
    )


def sources_of(catalogue: Catalogue, name: str) -> Shards:
    """Return the shard map that now stores a keyspace's keys; that of `default` if it does not exist yet."""
    placed = catalogue.placed()
    return placed.get(name) or placed.get(DEFAULT) or CONTROL


def as_it_is(catalogue: Catalogue, name: str, members: int) -> DesiredState:
    """Return a keyspace's pending desired state, or else its current state in the same form.

    `members` is the size of the cluster. Raises `KeyspaceError` if the keyspace does not exist.
    """
    if name in catalogue.wishes:
        return replace(catalogue.wishes[name], part=None)
    if name != DEFAULT:
        find(catalogue, name)
    shards = catalogue.placed().get(name, CONTROL)
    group = next(iter(catalogue.groups_of(name)), None)
    return DesiredState(
        replication=group.replication if group else "raft",
        level=group.level if group else LINEARIZABLE,
        replicas=group.replicas if group else members,
        options=group.options if group else {},
        partition=shards.partition,
        shards=len(shards.groups),
        starts=shards.starts[1:] if shards.partition == RANGE else (),
        homes=catalogue.homes.get(name, ()),
    )


def may_begin(catalogue: Catalogue, name: str) -> bool:
    """Return True if the keyspace has a pending change that no running migration blocks."""
    moves = catalogue.moves
    if name not in catalogue.wishes or name in moves or len(moves) >= AT_ONCE:
        return False
    # Migrating keys out of `default` and replacing the groups of `default` exclude each other.
    own = name in catalogue.placed()
    if name == DEFAULT:
        return all(other in catalogue.placed() for other in moves)
    return own or DEFAULT not in moves


def state_of(catalogue: Catalogue, name: str) -> str:
    """Return a keyspace's state: active, waiting, creating, moving or dropping."""
    move, wanted = catalogue.moves.get(name), catalogue.wishes.get(name)
    if move is None or move.stage == CLEARING:
        return "active" if wanted is None else "waiting"
    if move.wanted.gone:
        return "dropping"
    return "moving" if name in catalogue.placed() or name == DEFAULT else "creating"


# -- the stages


Members = Callable[[int], Sequence[int]]
"""Returns the candidate nodes for a new group, given its replica count."""


def begin(
    catalogue: Catalogue, name: str, members: Members, drivers: dict[int, tuple[int, int]], reason: str = ""
) -> Catalogue:
    """Create the target groups and start copying towards the desired state. Raises `KeyspaceError`."""
    wanted = catalogue.wishes[name]
    before, part = sources_of(catalogue, name), wanted.part
    sources = before.groups if part is None else part.groups
    after = None
    targets: tuple[int, ...] = ()
    if not wanted.gone:
        if not set(sources) <= set(before.groups):
            raise KeyspaceError(f"the shards of keyspace {name!r} have changed; try again")
        catalogue, targets = _with_groups(catalogue, name, wanted, members)
        if part is None:
            after = divided(wanted.partition, targets, wanted.starts)
        else:
            after = before.replaced(part.groups, part.starts, targets)
    return with_move(
        catalogue,
        name,
        Migration(
            wanted=wanted,
            sources=sources,
            targets=targets,
            staying=sources
            if name != DEFAULT and name not in catalogue.placed()
            else sources[: 0 in sources],
            after=after,
            stage=COPYING,
            since=catalogue.version + 1,
            drivers={source: driver for source, driver in drivers.items() if source in sources},
            reason=reason,
        ),
    )


def _with_groups(
    catalogue: Catalogue, name: str, wanted: DesiredState, members: Members
) -> tuple[Catalogue, tuple[int, ...]]:
    """Place and add a migration's target groups. Return the new catalogue and their IDs."""
    before = [group for group in catalogue.groups_of(name) if len(group.nodes) == wanted.replicas]
    places: list[tuple[int, ...]] = []
    possible = members(wanted.replicas)
    if wanted.homes:
        present = [node for node in possible if node in wanted.homes]
        possible = present if len(present) >= wanted.replicas else wanted.homes
    layout = layout_of(catalogue)
    for at in range(wanted.shards if wanted.part is None else len(wanted.part.starts) + 1):
        kept = before[at].nodes if wanted.shards == len(before) and wanted.part is None else ()
        nodes = kept if kept and set(kept) <= set(possible) else ()
        number = catalogue.numbers + at
        nodes = nodes or choose_nodes(possible, wanted.replicas, number, layout)
        layout.add(nodes)
        places.append(nodes)
    return with_groups(catalogue, name, wanted, places)


def with_move(catalogue: Catalogue, name: str, move: Migration) -> Catalogue:
    """Return the catalogue with a keyspace's migration added or replaced."""
    return replace(catalogue, moves={**catalogue.moves, name: move})


def driven(catalogue: Catalogue, name: str, drivers: dict[int, tuple[int, int]]) -> Catalogue:
    """Assign workers to source groups of a migration."""
    move = catalogue.moves[name]
    return with_move(catalogue, name, replace(move, drivers={**move.drivers, **drivers}))


def anew(catalogue: Catalogue, name: str, members: Members) -> Catalogue:
    """Restart a migration with fresh targets, after a worker or target was lost. Raises `KeyspaceError`."""
    move = catalogue.moves[name]
    catalogue = without_groups(catalogue, move.targets)
    return begin(
        replace(
            catalogue, moves=_without(catalogue.moves, name), wishes={name: move.wanted, **catalogue.wishes}
        ),
        name,
        members,
        {},
        move.reason,
    )


def sealed(
    catalogue: Catalogue, name: str, absent: Sequence[int] = (), fenced: Collection[int] = ()
) -> Catalogue:
    """Freeze a migration's sources, without waiting for the `absent` nodes.

    The leaderless sources in `fenced` get a new epoch, which voids operations that an absent node has begun.
    """
    move = catalogue.moves[name]
    groups = {
        key: replace(group, view=View(group.view.epoch + 1, group.view.nodes, outgoing=group.view.outgoing))
        if group.number in fenced
        else group
        for key, group in catalogue.keyspaces.items()
    }
    move = replace(move, stage=SEALED, since=catalogue.version + 1, absent=tuple(absent))
    return with_move(replace(catalogue, keyspaces=groups), name, move)


def opened(catalogue: Catalogue, name: str) -> Catalogue:
    """Return a migration to the copying stage, because its freeze has lasted too long."""
    move = replace(catalogue.moves[name], stage=COPYING, since=catalogue.version + 1, absent=())
    return with_move(catalogue, name, move)


def switched(catalogue: Catalogue, name: str, floors: Mapping[int, tuple[bytes, ...]]) -> Catalogue:
    """Switch the shard map to a migration's targets, and start the clearing stage.

    `floors` has, for each target, the session tokens that its reads must cover.
    """
    move = catalogue.moves[name]
    placed = catalogue.placed()
    shards = _without(placed, name) if move.after is None else {**placed, name: move.after}
    keyspaces = {
        key: replace(group, floor=floors.get(group.number, ())) if group.number in move.targets else group
        for key, group in catalogue.keyspaces.items()
    }
    asked = _without(catalogue.asked, name) if move.after is None else catalogue.asked
    if move.after is not None and move.wanted.part is None:
        asked = {**asked, name: move.wanted.shards}
    over = replace(move, stage=CLEARING, since=catalogue.version + 1, after=None, targets=())
    done = catalogue.wishes.get(name) == move.wanted
    return replace(
        with_homes(catalogue, name, () if move.after is None else move.wanted.homes),
        keyspaces=keyspaces,
        shards=shards,
        asked=asked,
        kept=(*(other for other in catalogue.kept if other != name), *([name] if move.wanted.kept else [])),
        moves={**catalogue.moves, name: over},
        wishes=_without(catalogue.wishes, name) if done else catalogue.wishes,
        settings=without_settings(catalogue, name) if move.after is None else catalogue.settings,
    )


def cleared(catalogue: Catalogue, name: str) -> Catalogue:
    """Remove a completed migration and the source groups that no longer store any keys."""
    move = catalogue.moves[name]
    catalogue = without_groups(catalogue, set(move.sources) - set(move.staying))
    return replace(catalogue, moves=_without(catalogue.moves, name))


def kept(catalogue: Catalogue, name: str) -> Catalogue:
    """Drop a log-replicated keyspace but leave its keys in place, as keys of `default`."""
    return replace(
        catalogue,
        kept=(*catalogue.kept, name),
        wishes=_without(catalogue.wishes, name),
        settings=without_settings(catalogue, name),
    )
