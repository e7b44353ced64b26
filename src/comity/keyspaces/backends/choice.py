"""Chooses the rows to attach, and checks that they make up a whole keyspace. Raises `KeyspaceError`."""

from collections.abc import Sequence
from typing import NamedTuple

from comity.formats.keyspace_names import key_prefix
from comity.keyspaces.backends.datasets import DAMAGED, INCOMPLETE, Dataset, Namespace, covers_all_slots
from comity.keyspaces.backends.descriptions import COPYING, LIVE, RETIRED
from comity.keyspaces.catalogue import KeyspaceError
from comity.placement import SLOTS, slot_of

SEE_LIST = "see `comity keyspace stored`"
NEEDS_FORCE = {
    COPYING: "are an unfinished copy, and may lack keys",
    RETIRED: "were dropped or have moved elsewhere, and may be stale",
    DAMAGED: "have a description that cannot be read",
}
UNLIKELY = 1e-4
"""A shard's range is too wide if the chance that a sample spans so little of it is below this."""


class Request(NamedTuple):
    """What an operator wants to attach, and as which keyspace."""

    keyspace: str
    database: int
    ids: Sequence[str] = ()
    """Nothing, the ID of a dataset, or that of each shard with an optional ":" and its first slot."""
    force: bool = False

    @property
    def redefined(self) -> list[str]:
        """The shards whose stored name and slots do not count, so that a mistaken choice can be corrected."""
        return [each.partition(":")[0] for each in self.ids if self.force and ":" in each]


class Choice(NamedTuple):
    """The rows to attach."""

    dataset: str
    shards: dict[tuple[int, int], Namespace]
    """By their first and last slot, in that order."""
    unused: Sequence[Namespace]

    @property
    def namespaces(self) -> list[Namespace]:
        """All namespaces that the previous cluster may use for this keyspace."""
        return [*self.shards.values(), *self.unused]


def choose(datasets: Sequence[Dataset], request: Request) -> Choice:
    """Return the rows that a request names."""
    ids = list(request.ids) or [_find_by_name(datasets, request)]
    whole = next((each for each in datasets if [each.id] == ids and each.shards[0].description), None)
    if whole is not None:
        if whole.state == INCOMPLETE:
            raise KeyspaceError(
                f"the rows {whole.id} lack a shard; if it is undescribed, give the ID of each"
            )
        ids = [shard.name for shard in whole.shards]
    known = {shard.name: (each, shard) for each in datasets for shard in each.shards}
    starts = {name: start for name, _, start in (each.partition(":") for each in ids)}
    if unknown := sorted(starts.keys() - known.keys()):
        raise KeyspaceError(f"the backend has no rows with the ID {unknown[0]!r}; {SEE_LIST}")
    shards, owners = [known[name][1] for name in starts], [known[name][0] for name in starts]
    for owner, shard in zip(owners, shards, strict=True):
        _check_shard(owner, shard, request)
    described = {each.id: each for each in owners if each.shards[0].description}
    if len(described) > 1:
        raise KeyspaceError(f"the rows {' and '.join(described)} belong to different keyspaces")
    ranges = _slot_ranges(shards, list(starts.values()))
    is_certain = starts.keys() <= set(request.redefined)
    if not covers_all_slots(ranges) or not all(
        _fits(shard, slots, is_certain) for shard, slots in zip(shards, ranges, strict=True)
    ):
        raise KeyspaceError(
            "the slots of these rows do not add up to one keyspace; give the ID of each of its shards, as "
            f"ID:FIRST-SLOT if they differ in size; {SEE_LIST}"
        )
    if omitted := [
        shard.name for each in described.values() for shard in each.shards if shard.name not in starts
    ]:
        raise KeyspaceError(f"the rows {omitted[0]} are another shard of this keyspace; add their ID")
    if not is_certain and not all(shard.description for shard in shards):
        _check_none_omitted(datasets, shards, request)
    owner = next(iter(described.values()), owners[0])
    return Choice(owner.id, dict(sorted(zip(ranges, shards, strict=True))), owner.unused)


def _find_by_name(datasets: Sequence[Dataset], request: Request) -> str:
    """Return the only dataset with the requested name. An empty one counts only if no rows could be meant
    instead, since it may have been created in their place. Between differently named clusters, the operator
    always chooses.
    """
    name = request.keyspace
    found = [each for each in datasets if each.belongs_to(name, request.database)]
    # A disposable process creates all its databases, and cannot start once any of them is attached.
    found = [each for each in found if each.has_keys or not each.is_shared]
    with_keys = [each for each in found if each.has_keys]
    if not with_keys and any(each.has_keys and not each.shards[0].description for each in datasets):
        raise KeyspaceError(
            f"the backend has undescribed rows, so give the ID of those of {name!r}; {SEE_LIST}"
        )
    if len({shard.description.cluster for each in found for shard in each.shards if shard.description}) == 1:
        found = [each for each in with_keys if each.state == LIVE] or with_keys or found
    if not found:
        raise KeyspaceError(f"the backend has no rows of a keyspace {name!r}; {SEE_LIST}")
    if len(found) > 1:
        ids = ", ".join(each.id for each in found)
        raise KeyspaceError(
            f"the backend has several keyspaces {name!r}; give one of the IDs {ids}; {SEE_LIST}"
        )
    return found[0].id


def _check_shard(owner: Dataset, shard: Namespace, request: Request) -> None:
    if owner.state in NEEDS_FORCE and not request.force:
        raise KeyspaceError(f"the rows {owner.id} {NEEDS_FORCE[owner.state]}; FORCE attaches them anyway")
    if shard.is_erasable and not request.force:
        raise KeyspaceError(
            f"the rows {owner.id} are of an earlier release, which could still erase them in this backend; "
            "stop their cluster for good, and then use FORCE"
        )
    prefix, found = key_prefix(request.keyspace), shard.description
    if found is not None and key_prefix(found.keyspace) != prefix:
        name = repr(found.keyspace) if key_prefix(found.keyspace) else "a database, such as :db1"
        raise KeyspaceError(f"the rows {owner.id} can only be attached as {name}")
    if not all(key.startswith(prefix) for key in shard.keys):
        raise KeyspaceError(f"the rows {owner.id} have keys that do not begin with '{request.keyspace}:'")


def _check_none_omitted(datasets: Sequence[Dataset], shards: Sequence[Namespace], request: Request) -> None:
    """Refuse undescribed shards if another one, or a dataset that lacks some, would fit beside them."""
    prefix, chosen = (
        key_prefix(request.keyspace),
        [_span(each) for each in shards if each.keys or each.description],
    )
    for other in datasets:
        if not other.has_keys or (other.shards[0].description and other.state != INCOMPLETE):
            continue
        is_apart = all(
            last < start or end < first for first, last in map(_span, other.shards) for start, end in chosen
        )
        if is_apart and all(key.startswith(prefix) for each in other.shards for key in each.keys):
            raise KeyspaceError(
                f"the rows {other.shards[0].name} may be another shard of this keyspace; add their ID, "
                "or else use FORCE and give each shard as ID:FIRST-SLOT, such as ID:0 for the only one"
            )


def _span(shard: Namespace) -> tuple[int, int]:
    if shard.description is not None:
        return shard.description.slots
    return min(map(slot_of, shard.keys)), max(map(slot_of, shard.keys))


def _slot_ranges(shards: Sequence[Namespace], starts: Sequence[str]) -> list[tuple[int, int]]:
    """Return each shard's slots. Unless they are recorded or given, the shards divide the slots evenly."""
    even = [at * SLOTS // len(shards) for at in range(len(shards))]
    known: dict[str, int] = {}
    for shard, start in zip(shards, starts, strict=True):
        if shard.description is not None:
            known[shard.name] = shard.description.slots[0]
        elif start:
            if not (start.isascii() and start.isdigit() and len(start) <= 5 and int(start) < SLOTS):
                raise KeyspaceError(f"the first slot is {start!r}; it must be 0 to {SLOTS - 1}")
            known[shard.name] = int(start)
        elif shard.keys:
            known[shard.name] = max(first for first in even if first <= slot_of(shard.keys[0]))
    free = (first for first in even if first not in known.values())
    firsts = [known[shard.name] if shard.name in known else next(free) for shard in shards]
    return [(first, min([each for each in firsts if each > first], default=SLOTS) - 1) for first in firsts]


def _fits(shard: Namespace, slots: tuple[int, int], is_certain: bool) -> bool:
    if shard.description is not None:
        return shard.description.slots == slots
    (first, last), seen = slots, set(map(slot_of, shard.keys))
    if not all(first <= slot <= last for slot in seen):
        return False
    if is_certain or not seen:
        return True
    share = (max(seen) - min(seen) + 1) / (last - first + 1)
    return len(seen) * share ** (len(seen) - 1) >= UNLIKELY
