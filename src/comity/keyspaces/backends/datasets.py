"""Lists what a backend holds, from the backend alone. A *dataset* is the rows of one keyspace."""

from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from comity.formats.keyspace_names import key_prefix
from comity.keyspaces.backends.descriptions import COPYING, LIVE, RETIRED, Description, decode
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.databases import database_of
from comity.placement import SLOTS, slot_of
from comity.protocols.engine.contract import (
    DESCRIPTION,
    ERASED,
    PLACE_BYTES,
    VALUES,
    Claim,
    Engine,
    Fenced,
    Rejected,
    Row,
    Space,
    attachable,
    end_of,
)

UNDESCRIBED, INCOMPLETE, DAMAGED = "undescribed", "incomplete", "damaged"
"""Further states: a dataset predates descriptions, lacks a shard, or its description is unreadable."""
MESSAGES_PREFIX = "messages-"
"""Begins the name of a namespace that has no keys, but the messages between disposable processes."""
SAMPLE_KEYS = 64
"""How many keys of an undescribed namespace are read. Rows are in hash order, so these are a fair sample."""


class Namespace(NamedTuple):
    """A namespace as it was found."""

    name: str
    fence: int
    row: Row
    """The row of the description."""
    description: Description | None
    keys: list[bytes]
    """Some keys, unless there are none."""
    disregarded: Description | None = None
    """The stored description, if the operator is correcting it. `description` is then None."""
    is_erasable: bool = False
    """Whether it is of a release that could erase it even after it has been attached."""


class Dataset(NamedTuple):
    """The namespaces of one keyspace, or one namespace that has no description."""

    id: str
    state: str
    shards: list[Namespace]
    """The namespaces with the newest keys, in slot order."""
    unused: Sequence[Namespace] = ()
    """The sources of finished migrations, and the targets of unfinished ones."""

    @property
    def has_keys(self) -> bool:
        """Whether any shard has a key, which may have expired."""
        return any(shard.keys for shard in self.shards)

    @property
    def is_shared(self) -> bool:
        """Whether the rows are a database of disposable processes."""
        found = self.shards[0].description
        return found is not None and found.origin.is_shared

    def belongs_to(self, keyspace: str, database: int) -> bool:
        """Return whether the rows are of a named keyspace with this name, or else of this database."""
        found = self.shards[0].description
        return found is not None and (key_prefix(found.keyspace), found.database) == (
            key_prefix(keyspace),
            database,
        )

    def to_json(self) -> dict[str, Any]:
        """Return the dataset's entry in a listing. It names no key."""
        found = self.shards[0].description
        return {
            "id": self.id,
            "cluster": found.cluster if found else None,
            "keyspace": found.keyspace if found else None,
            "database": found.database if found else None,
            "format": found.format if found else None,
            "state": self.state,
            "has_keys": self.has_keys,
            "shards": [
                {"id": each.name, "epoch": each.fence, "slots": each.description and each.description.slots}
                for each in self.shards
            ],
        }


def survey(engine: Engine, redefined: Collection[str] = ()) -> list[Dataset]:
    """Return a backend's datasets. It blocks, writes nothing, and raises `EngineError`.

    A dataset counts as undescribed if all its namespaces are among `redefined`. All its keys are then read.
    """
    described: dict[str, list[tuple[Description, Namespace]]] = {}
    others = []
    for name, fence in sorted(attachable(engine).list_spaces().items()):
        if name.startswith(MESSAGES_PREFIX):
            continue
        with suppress(Fenced):  # It has just been erased.
            found = _read_namespace(engine, name, fence)
            if found.description is None:
                others.append(Dataset(name, UNDESCRIBED if found.row.value is None else DAMAGED, [found]))
            else:
                described.setdefault(found.description.origin.dataset, []).append((found.description, found))
    for name, members in list(described.items()):
        if all(each.name in redefined for _, each in members):
            others += [_as_undescribed(engine, each) for _, each in described.pop(name)]
    return [*(_assemble(name, members) for name, members in described.items()), *others]


def _read_namespace(engine: Engine, name: str, fence: int) -> Namespace:
    space, description = Space(name, ERASED - 1), None
    (row,) = engine.read(space, [DESCRIPTION])
    with suppress(Rejected):
        description = decode(row)
    keys: list[bytes] = []
    start, wanted = VALUES, 1 if description else SAMPLE_KEYS
    while len(keys) < wanted and (rows := engine.scan(space, start, end_of(VALUES), wanted - len(keys))):
        keys += [each.place[PLACE_BYTES:] for each in rows]
        start = rows[-1].place + b"\0"
    is_erasable = row.value is None and not getattr(engine, "has_guard", False)
    return Namespace(name, fence, row, description, keys, is_erasable=is_erasable)


def _as_undescribed(engine: Engine, found: Namespace) -> Dataset:
    """Sample the first and last keys by name and by slot. A prefix or range that fits those fits all."""
    space, start = Space(found.name, ERASED - 1), VALUES
    keys: list[bytes] = []
    while rows := engine.scan(space, start, end_of(VALUES), engine.abilities.keys_at_once):
        keys += [each.place[PLACE_BYTES:] for each in rows]
        keys = [min(keys), max(keys), min(keys, key=slot_of), max(keys, key=slot_of)]
        start = rows[-1].place + b"\0"
    shard = found._replace(description=None, keys=keys, disregarded=found.description)
    return Dataset(found.name, UNDESCRIBED, [shard])


def _assemble(name: str, members: list[tuple[Description, Namespace]]) -> Dataset:
    """Give each slot to the latest migration that has cut over. Any source or target can prove that."""
    members = sorted(members, key=lambda each: -each[0].origin.revision)
    finished = {found.origin.batch for found, _ in members if found.state != COPYING}
    finished |= {found.successor for found, _ in members if found.successor}
    batches = finished or {members[0][0].origin.batch}
    chosen: dict[tuple[int, int], Namespace] = {}
    state = LIVE if finished else COPYING
    for found, namespace in members:
        first, last = found.slots
        if found.origin.batch in batches and all(last < start or end < first for start, end in chosen):
            chosen[found.slots] = namespace
            state = RETIRED if found.state == RETIRED else state
    shards = [chosen[slots] for slots in sorted(chosen)]
    unused = [namespace for _, namespace in members if namespace not in shards]
    return Dataset(name, state if covers_all_slots(chosen) else INCOMPLETE, shards, unused)


def covers_all_slots(ranges: Iterable[tuple[int, int]]) -> bool:
    """Return whether each slot is in exactly one of these inclusive ranges."""
    ordered = sorted(ranges)
    is_adjacent = [*(first for first, _ in ordered), SLOTS] == [0, *(last + 1 for _, last in ordered)]
    return is_adjacent and all(first <= last for first, last in ordered)


def namesakes(catalogue: Catalogue, keyspace: str, url: str, engine: Engine) -> list[Dataset]:
    """Return the datasets that have keys of a keyspace with this name, except the cluster's own."""
    spaces = {
        **catalogue.leftovers,
        **{each.space: each.options.get("url") for each in catalogue.keyspaces.values()},
    }
    names = {Claim.parse(space).name for space, where in spaces.items() if where == url}
    prefix, database = key_prefix(keyspace), database_of(catalogue, keyspace)

    def is_namesake(found: Dataset) -> bool:
        if found.state == UNDESCRIBED:
            return bool(prefix) and all(key.startswith(prefix) for key in found.shards[0].keys)
        return found.state == LIVE and found.belongs_to(keyspace, database)

    return [
        found
        for found in survey(engine)
        if found.has_keys and is_namesake(found) and names.isdisjoint(each.name for each in found.shards)
    ]


def describe_namesakes(keyspace: str, url: str, ids: Sequence[str]) -> str:
    """Return the warning for a keyspace that starts out beside other rows of its name."""
    return (
        f"{url} has other keys of a keyspace {keyspace} (ID {', '.join(ids)}), which this one does not use; "
        f"unless they belong to another cluster, run `comity keyspace attach {keyspace} {url}`"
    )
