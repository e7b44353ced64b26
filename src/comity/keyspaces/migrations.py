"""Moves: how keys get from the groups that have them to new ones while they are read and written.

A new keyspace takes its keys out of `default`; another protocol, or another number of shards, has all keys of
a keyspace go into new groups; one that is dropped has none to go to. All are this one move, in three stages,
each of them an entry of the control group's log:

*copying*  The targets are there, and nobody is sent to them. Of each source one node, its driver, brings them
           every key, and whatever changes meanwhile.
*sealed*   The sources take nothing more about these keys: clients wait. The drivers bring what is left.
           Then the targets have the keys. A seal that lasts is broken, and the move goes back to copying.
*clearing* Where a source has other keys still, those that have left are deleted there. Others go once every
           node has told its clients what became of all that they had asked there.

Targets are always new groups. So a driver that has been given up can spoil nothing: whoever comes after it
begins with targets of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec

from comity.formats.versions import ONCE_FINAL, WITH_ENGINES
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
"""The keys of `default`, as long as all are in the control group."""


replace = msgspec.structs.replace


def _without(found: Mapping[str, Any], name: str) -> dict[str, Any]:
    return {other: value for other, value in found.items() if other != name}


# -- wishes


def wish(catalogue: Catalogue, name: str, wanted: DesiredState) -> Catalogue:
    """The catalogue in which a keyspace is to be like this, sooner or later. Raises `KeyspaceError`."""
    if name != DEFAULT:
        check_name(name)
    if wanted.replication == ENGINE and catalogue.format < WITH_ENGINES:
        raise KeyspaceError(f"a keyspace with an external backend {ONCE_FINAL}")
    # Whose keys were kept counts: its groups are there still. It can be created again, and dropped with them.
    known = catalogue.placed().keys() | catalogue.wishes.keys()
    if not wanted.gone and name not in known and len(known) >= MOST_KEYSPACES:
        raise KeyspaceError(
            f"the cluster has reached the limit of {MOST_KEYSPACES} keyspaces; drop one first"
        )
    wishes = {**catalogue.wishes, name: wanted}
    return replace(catalogue, wishes=wishes, troubles=_without(catalogue.troubles, name))


def given_up(catalogue: Catalogue, name: str, trouble: str) -> Catalogue:
    """The catalogue without a wish that cannot be, and without what was begun for it. Where something else is
    wanted by now, that stays."""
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
    """Who has the keys of a keyspace now, be it there or not."""
    placed = catalogue.placed()
    return placed.get(name) or placed.get(DEFAULT) or CONTROL


def as_it_is(catalogue: Catalogue, name: str, members: int) -> DesiredState:
    """How a keyspace is to be, as of now. members: of the cluster. Raises `KeyspaceError` where there is
    none."""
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
    """Whether a wish need not wait for moves that are under way."""
    moves = catalogue.moves
    if name not in catalogue.wishes or name in moves or len(moves) >= AT_ONCE:
        return False
    # What takes keys out of the groups of `default` and what replaces these groups wait for one another.
    own = name in catalogue.placed()
    if name == DEFAULT:
        return all(other in catalogue.placed() for other in moves)
    return own or DEFAULT not in moves


def state_of(catalogue: Catalogue, name: str) -> str:
    """What becomes of a keyspace now, in a word."""
    move, wanted = catalogue.moves.get(name), catalogue.wishes.get(name)
    if move is None or move.stage == CLEARING:
        return "active" if wanted is None else "waiting"
    if move.wanted.gone:
        return "dropping"
    return "moving" if name in catalogue.placed() or name == DEFAULT else "creating"


# -- the stages


Members = Callable[[int], Sequence[int]]
"""On which nodes a new group may be that wants so many."""


def begin(
    catalogue: Catalogue, name: str, members: Members, drivers: dict[int, tuple[int, int]], reason: str = ""
) -> Catalogue:
    """The catalogue in which the keys of a keyspace are being copied, to where they are wanted. Raises
    `KeyspaceError`."""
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
    """The catalogue with as many new groups as are wanted, and their numbers."""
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
    """The catalogue with a move as it is now."""
    return replace(catalogue, moves={**catalogue.moves, name: move})


def driven(catalogue: Catalogue, name: str, drivers: dict[int, tuple[int, int]]) -> Catalogue:
    """The catalogue in which these nodes see to the sources of a move that nobody did."""
    move = catalogue.moves[name]
    return with_move(catalogue, name, replace(move, drivers={**move.drivers, **drivers}))


def anew(catalogue: Catalogue, name: str, members: Members) -> Catalogue:
    """The catalogue in which a move begins anew, for a driver is lost, or a target. Raises
    `KeyspaceError`."""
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
    """The catalogue with the sources of a move sealed. absent: who is not waited for. fenced: sources whose
    replicas vote on each key: in the next epoch nothing counts that an absent one has begun."""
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
    """The catalogue with a move that is copying again, for it was sealed for too long."""
    move = replace(catalogue.moves[name], stage=COPYING, since=catalogue.version + 1, absent=())
    return with_move(catalogue, name, move)


def switched(catalogue: Catalogue, name: str, floors: Mapping[int, tuple[bytes, ...]]) -> Catalogue:
    """The catalogue in which the targets of a move have the keys. floors: by target, what readers there have
    to have seen."""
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
    """The catalogue without a move that is over, and the groups that nobody needs any more."""
    move = catalogue.moves[name]
    catalogue = without_groups(catalogue, set(move.sources) - set(move.staying))
    return replace(catalogue, moves=_without(catalogue.moves, name))


def kept(catalogue: Catalogue, name: str) -> Catalogue:
    """The catalogue in which a keyspace is no more, and its keys belong to `default`, where they are. Only
    for groups with a log."""
    return replace(
        catalogue,
        kept=(*catalogue.kept, name),
        wishes=_without(catalogue.wishes, name),
        settings=without_settings(catalogue, name),
    )
