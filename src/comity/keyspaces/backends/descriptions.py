"""The row in each namespace of a backend that says whose keys the namespace has. All calls here block."""

import msgspec

from comity.formats.keyspace_names import database_keyspace, key_prefix
from comity.formats.versions import SUPPORTED
from comity.keyspaces import databases, spared
from comity.keyspaces.catalogue import Catalogue, GroupSpec, Origin
from comity.placement import SLOTS, WHOLE
from comity.protocols.engine.contract import DESCRIPTION, VALUES, Claim, Engine, Fenced, Rejected, Row, end_of

COPYING, LIVE, RETIRED = STATES = "copying", "live", "retired"
"""A migration is filling the namespace; it has the current keys; they were dropped or have moved on. Only
attaching can return a namespace to an earlier state.
"""


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """The description of one shard, which is stored as JSON."""

    format: int
    """The cluster format that is needed to read the rows."""
    origin: Origin
    cluster: str
    keyspace: str
    database: int
    partition: str = WHOLE
    slots: tuple[int, int] = (0, SLOTS - 1)
    """The first and last hash slot."""
    state: str = LIVE
    successor: str = ""
    """For retired rows, the `Origin.batch` that has taken over, if any."""
    generation: int = 0
    """That of the owner's `Claim`."""
    upgrade_s: int | msgspec.UnsetType = msgspec.UNSET
    """For how long processes that read a newer format have used shared rows. Earlier releases ignore it."""
    spared_from: str | msgspec.UnsetType = msgspec.UNSET
    """The mark of a named keyspace, from format 17 on. Without a known one, all flushes spare it."""


def stored_mark(keyspace: str, mark: str) -> str | msgspec.UnsetType:
    """Return the `Description.spared_from` of a keyspace with this mark."""
    return mark if key_prefix(keyspace) else msgspec.UNSET


def mark_in(description: Description | None) -> str:
    """Return the mark that a named keyspace gets with the rows that have this description, or none."""
    mark = description.spared_from if description else None
    return mark if isinstance(mark, str) and mark in spared.MARKS else spared.ALL


def decode(row: Row) -> Description | None:
    """Return the description in a row, or None if there is no row. Raises `Rejected`."""
    if row.value is None:
        return None
    try:
        found = msgspec.json.decode(row.value, type=Description)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Rejected(f"the description of the rows is damaged: {error}") from None
    if found.state not in STATES:
        raise Rejected(f"the description of the rows has the unknown state {found.state!r}")
    return found


def with_description(row: Row, description: Description) -> Row:
    """Return a write that replaces `row` if it is unchanged."""
    return row._replace(value=msgspec.json.encode(description))


def check_format(description: Description, newest: int) -> None:
    """Raise `Rejected` if the rows need a later format than `newest`."""
    if description.format > newest:
        raise Rejected(f"the rows have format {description.format}, not {newest}; upgrade comity first")


def description_of(catalogue: Catalogue, group: GroupSpec, cluster: str) -> Description | None:
    """Return what a group's description should be, or None if this cluster keeps none for it."""
    if not group.origin or group.origin.is_shared:
        return None
    name = group.keyspace
    found = Description(
        format=catalogue.format,
        origin=group.origin,
        cluster=cluster,
        keyspace=name,
        database=databases.database_of(catalogue, name),
        state=RETIRED,
        generation=Claim.parse(group.space).generation,
        spared_from=stored_mark(name, spared.mark_of(catalogue, name)),
    )
    move = catalogue.migrations.get(name)
    for state, shards in ((LIVE, catalogue.shards.get(name)), (COPYING, move.after if move else None)):
        if shards is not None and group.number in shards.groups:
            at = shards.groups.index(group.number)
            first, end = [*map(int.from_bytes, shards.starts[at : at + 2]), SLOTS][:2]
            return msgspec.structs.replace(
                found, state=state, partition=shards.partition, slots=(first, end - 1)
            )
    later = [(each.origin.revision, each.origin.batch) for each in catalogue.groups_of(name) if each.origin]
    return msgspec.structs.replace(found, successor=max(later, default=(0, ""))[1])


def advance(engine: Engine, claim: Claim, wanted: Description) -> None:
    """Raise the stored state and format to those of `wanted`, and store its mark."""
    while True:
        (row,) = engine.read(claim.latest, [DESCRIPTION])
        stored, after = decode(row), wanted
        if stored is not None:
            state = max(stored.state, wanted.state, key=STATES.index)
            after = msgspec.structs.replace(
                stored,
                state=state,
                successor=stored.successor or wanted.successor,
                format=max(stored.format, wanted.format),
                spared_from=(wanted.state != RETIRED and wanted.spared_from) or stored.spared_from,
            )
        elif wanted.state == RETIRED:
            return  # The catalogue no longer has its slots.
        if after == stored or engine.write(claim.latest, [with_description(row, after)])[0]:
            return


def raise_format(engine: Engine, name: str, lowest: int) -> Description:
    """Return the description of a shared namespace, after raising its format to `lowest` if it is below."""
    space = Claim(name).at(0)
    while True:
        (row,) = engine.read(space, [DESCRIPTION])
        if (stored := decode(row)) is None:
            raise Rejected(f"the rows {name!r} have lost their description")
        if stored.format >= lowest:
            return stored
        after = msgspec.structs.replace(stored, format=lowest, upgrade_s=msgspec.UNSET)
        if engine.write(space, [with_description(row, after)])[0]:
            return after


def add_upgrade_time(engine: Engine, name: str, before: Description, seconds: int) -> None:
    """Add to the `upgrade_s` of a shared namespace, unless its description has changed since `before`."""
    space = Claim(name).at(0)
    (row,) = engine.read(space, [DESCRIPTION])
    if decode(row) == before:
        after = msgspec.structs.replace(before, upgrade_s=(before.upgrade_s or 0) + seconds)
        engine.write(space, [with_description(row, after)])


def join_shared(engine: Engine, name: str, cluster: str, database: int, cluster_format: int) -> Description:
    """Return the description of a namespace that independent processes share, and create both if needed.

    Raises `TakenOver` if a cluster has attached the rows, and `Rejected` if they were created in another way,
    were dropped, or need a later release.
    """
    space = Claim(name).at(0)
    wanted = Description(
        format=cluster_format,
        origin=Origin(dataset=name, batch=name, is_shared=True),
        cluster=cluster,
        keyspace=database_keyspace(database),
        database=database,
    )
    try:
        stored = decode(engine.read(space, [DESCRIPTION])[0])
    except Fenced:
        raise Rejected(f"a cluster has attached the rows {name!r}, and has dropped or moved them") from None
    except Rejected:  # The namespace may be missing. Any other error recurs below.
        engine.fence(space)
        stored = None
    while stored is None:
        has_keys = bool(engine.scan(space, VALUES, end_of(VALUES), 1))  # Keys come after the description.
        (row,) = engine.read(space, [DESCRIPTION])
        if (stored := decode(row)) is not None or has_keys:
            break
        if engine.write(space, [with_description(row, wanted)])[0]:
            return wanted
    if stored is None or (stored.origin, stored.cluster, stored.database) != (
        wanted.origin,
        cluster,
        database,
    ):
        raise Rejected(f"the rows {name!r} were not created for sharing under the name {cluster!r}")
    check_format(stored, SUPPORTED.newest)
    return stored
