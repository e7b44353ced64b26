"""The keyspaces in which clients may have seen long revisions of an etcd store.

A new store has to begin above all earlier ones of its name, which may be gone. It gets short revisions only
if the catalogue has this list, and its name is not in it; see `comity.store.types.revisioned.numbering`.
Format 17 kept no record, so the list begins with every name that may have had a store by then.
"""

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from comity.keyspaces import spared
from comity.keyspaces.catalogue import MAX_KEYSPACES, RESTORED_VERSION, Catalogue
from comity.keyspaces.write_state import state_of, was_claimed


def has_predecessor(catalogue: Catalogue) -> bool:
    """Return whether a cluster was restored, recovered or a standby, so that its clients may know more."""
    return catalogue.version >= RESTORED_VERSION or was_claimed(state_of(catalogue))


def with_first_list(catalogue: Catalogue, has_cluster_id: bool) -> Catalogue:
    """Return a catalogue of format 17 with the list, if it can be known. A front gives a cluster its ID."""
    drops = catalogue.drops or {}
    if has_predecessor(catalogue) or len(drops) >= MAX_KEYSPACES:
        return catalogue
    marked = {name.rpartition(":")[0] for name in catalogue.settings if name.endswith(f":{spared.SETTING}")}
    names = {*catalogue.shard_maps(), *marked, *drops} if has_cluster_id else set()
    return replace(catalogue, long_revisions=tuple(sorted(names)))


def known_list(catalogue: Catalogue) -> tuple[str, ...] | UnsetType:
    """Return the list. That of a standby says nothing about the stores that its primary has had."""
    return UNSET if was_claimed(state_of(catalogue)) else catalogue.long_revisions


def is_short(catalogue: Catalogue, name: str) -> bool:
    """Return whether a keyspace is known to have had no store with long revisions."""
    names = known_list(catalogue)
    return names is not UNSET and name not in names


def with_long(catalogue: Catalogue, name: str) -> Catalogue:
    """Return the catalogue after a keyspace's store has got long revisions."""
    if not is_short(catalogue, name):
        return catalogue
    names = (*(catalogue.long_revisions or ()), name)
    return replace(catalogue, long_revisions=names if len(names) <= MAX_KEYSPACES else UNSET)
