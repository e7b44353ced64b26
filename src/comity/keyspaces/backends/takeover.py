"""Attaching: first the rows are taken from their previous cluster, and then the catalogue adopts them.

An attempt that ends between the two leaves the rows whole and without an owner, and can be repeated.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from comity.keyspaces import migrations, spared
from comity.keyspaces.backends.choice import Choice, Request, choose
from comity.keyspaces.backends.datasets import survey
from comity.keyspaces.backends.descriptions import (
    Description,
    check_format,
    mark_in,
    stored_mark,
    with_description,
)
from comity.keyspaces.catalogue import ENGINE, Catalogue, DesiredState, KeyspaceError, Origin
from comity.placement import HASH, WHOLE
from comity.placement.shards import SLOT_BYTES
from comity.protocols.engine.contract import (
    FIRST_GENERATION,
    VALUES,
    Claim,
    Engine,
    Unavailable,
    attachable,
    end_of,
    generation_of,
)

CONTENDED = "another cluster is changing these rows"


class Takeover(NamedTuple):
    """The new generation of a dataset, the new description of each shard, and its other namespaces."""

    generation: int
    shards: dict[str, Description]
    unused: list[str]


def plan(choice: Choice, request: Request, cluster: str, cluster_format: int, wall_ms: int) -> Takeover:
    """Return the takeover of the chosen rows. Raises `Rejected` if their format is too new.

    The generation follows the clock if it can, so that it also exceeds those that a restore has undone.
    """
    stored = [found for each in choice.namespaces if (found := each.description or each.disregarded)]
    for description in stored:
        check_format(description, cluster_format)
    used = [*(generation_of(each.fence) for each in choice.namespaces), *(each.generation for each in stored)]
    generation = max(FIRST_GENERATION, wall_ms // 1000, max(used) + 1)
    dataset, first_shard = choice.dataset, choice.namespaces[0]
    if stored and not any(each.description for each in choice.namespaces):
        # After an interruption, the corrected and the mistaken descriptions must not form one dataset.
        dataset = f"{first_shard.name}-{generation}"
    first_origin = Origin(dataset=dataset, batch=dataset)
    mark = spared.strongest(mark_in(each.description) for each in choice.shards.values())
    shards = {
        shard.name: Description(
            format=cluster_format,
            origin=replace(shard.description.origin, is_shared=False) if shard.description else first_origin,
            cluster=cluster,
            keyspace=request.keyspace,
            database=request.database,
            partition=HASH if len(choice.shards) > 1 else stored[0].partition if stored else WHOLE,
            slots=slots,
            generation=generation,
            spared_from=stored_mark(request.keyspace, mark),
        )
        for slots, shard in choice.shards.items()
    }
    return Takeover(generation, shards, [each.name for each in choice.unused])


def take_over(engine: Engine, choice: Choice, takeover: Takeover) -> None:
    """Fence the previous cluster and store the new descriptions. It blocks, and raises `EngineError`."""
    if not all(each.description for each in choice.namespaces):
        attachable(engine).guard_fences()
    _fence_all(engine, choice, takeover.generation)
    # A migration may have cut over before the fence. None can complete a copy from now on.
    some = next(iter(takeover.shards.values()))
    ids = [f"{shard.name}:{first}" for (first, _), shard in choice.shards.items()]
    redefined = [each.name for each in choice.namespaces if each.disregarded]
    try:
        again = choose(survey(engine, redefined), Request(some.keyspace, some.database, ids, force=True))
    except KeyspaceError:
        raise Unavailable(CONTENDED) from None
    if [each.name for each in again.namespaces] != [each.name for each in choice.namespaces]:
        raise Unavailable(CONTENDED)
    for shard in choice.shards.values():  # Of two attempts with one generation, only one gets the first row.
        row = with_description(shard.row, takeover.shards[shard.name])
        if not engine.write(Claim(shard.name, takeover.generation).latest, [row])[0]:
            raise Unavailable(CONTENDED)


def _fence_all(engine: Engine, choice: Choice, generation: int) -> None:
    for each in choice.namespaces:
        engine.fence(Claim(each.name, generation).at(0))


def check_attachable(catalogue: Catalogue, name: str) -> None:
    """Raise `KeyspaceError` if attaching would discard keys that the nodes store, or interrupt a drop."""
    if any(group.replication != ENGINE for group in catalogue.groups_of(name)):
        if name in catalogue.desired:
            raise KeyspaceError(f"keyspace {name!r} is being changed; try again when that has finished")
        raise KeyspaceError(f"the nodes store a keyspace {name!r}; drop it with its keys first")
    move = catalogue.migrations.get(name)
    if move is not None and move.desired.drop and move.stage != migrations.CLEARING:
        raise KeyspaceError(f"keyspace {name!r} is being dropped; try again when that has finished")


def with_attached(
    catalogue: Catalogue, name: str, wanted: DesiredState, members: migrations.Members, takeover: Takeover
) -> Catalogue:
    """Return the catalogue with new groups for the rows. The keyspace's former rows are not erased."""
    check_attachable(catalogue, name)
    for group in catalogue.keyspaces.values():
        is_beside = group.keyspace != name and group.options.get("url") == wanted.options["url"]
        if is_beside and Claim.parse(group.space).name in takeover.shards:
            raise KeyspaceError(f"keyspace {group.keyspace!r} uses these rows")
    version, described = catalogue.version + 1, list(takeover.shards.values())
    wanted = replace(wanted, partition=described[0].partition, shards=len(described))
    starts = (b"", *(each.slots[0].to_bytes(SLOT_BYTES) for each in described[1:]))
    catalogue = migrations.with_groups_replaced(catalogue, name, wanted, members, starts)
    mark = spared.strongest([spared.mark_of(catalogue, name), *map(mark_in, described)])
    catalogue = spared.with_mark(catalogue, name, mark)
    shards = dict(zip(catalogue.shards[name].groups, takeover.shards.items(), strict=True))
    groups = dict(catalogue.keyspaces)
    for group in catalogue.groups_of(name):
        space, description = shards[group.number]
        claim = Claim(space, takeover.generation, version)
        groups[group.name] = replace(group, space=str(claim), origin=description.origin, altered=version)
    unused = {str(Claim(each, takeover.generation)): wanted.options["url"] for each in takeover.unused}
    return replace(catalogue, keyspaces=groups, leftovers={**catalogue.leftovers, **unused})


def erase_if_empty(engine: Engine, claims: Sequence[Claim]) -> None:
    """Erase the namespaces of a replaced keyspace, unless one has a key. It blocks."""
    if any(engine.scan(claim.latest, VALUES, end_of(VALUES), 1) for claim in claims):
        return
    for claim in claims:
        while attachable(engine).retire(claim.latest) and not engine.erase(claim.name):
            pass
