"""How to recognize the keyspace of an etcd store in data of format 17, which has no mark for it."""

from functools import cache

from comity.keyspaces import spared
from comity.keyspaces.catalogue import Catalogue
from comity.store.state.probe_keys import make_probe_key

PROTOCOL = "raft"


def may_be_store(catalogue: Catalogue, name: str) -> bool:
    """Return whether a keyspace is unreserved, and has the settings on which a front insists."""
    is_spared = catalogue.has_keyspace(name) and spared.mark_of(catalogue, name) == spared.ALL
    return is_spared and all(each.replication == PROTOCOL for each in catalogue.groups_of(name))


@cache
def fronts_key(name: str) -> bytes:
    """Return the hidden key under which a store's fronts register."""
    return make_probe_key(f"{name}:fronts".encode())
