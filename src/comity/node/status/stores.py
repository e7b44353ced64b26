"""What a node reports about the etcd stores of which it has a replica."""

from comity.formats.keyspace_names import keyspace_of_group, store_key
from comity.keyspaces import spared
from comity.keyspaces.catalogue import Catalogue
from comity.node.groups.local import Replica
from comity.node.groups.log.replica import LogReplica
from comity.node.runtime.messages.core import StoreSample
from comity.store.errors import EngineError
from comity.store.types.revisioned import space
from comity.store.types.revisioned.versions import map_at


def sample_store(group: Replica, catalogue: Catalogue) -> StoreSample | None:
    """Describe the store in a replica, if it has one. Until an upgrade is finalized, a store's keyspace is
    only spared, and not reserved.
    """
    keyspace = keyspace_of_group(group.name)
    if not (isinstance(group, LogReplica) and spared.spares(spared.mark_of(catalogue, keyspace), True)):
        return None
    try:
        found = map_at(group.machine.context, store_key(keyspace))
    except EngineError:  # A failed disk must not prevent the status that reports it.
        return None
    if found is None:
        return None
    header, budget = found.header, group.eviction.budget
    return StoreSample(
        keyspace=keyspace,
        revision=header.revision,
        size_bytes=found.size_bytes,
        quota_bytes=header.space.quota_bytes if header.space else 0,
        keyspace_bytes=group.size_bytes(),
        maxmemory_bytes=budget.limit if budget else 0,
        is_full=space.is_full(found) or group.oom_rejection() is not None,
        is_renumbering=header.renumbering is not None,
    )
