"""Mutants of what guards and copies etcd's store. The combined workload has to find them."""

from comity.backup import bootstrap
from comity.backup.image import Image
from comity.node.auth import acl
from comity.node.groups.routing_table import RoutingTable
from comity.node.runtime.messages.backup import CLUSTER_ID_SETTING
from comity.security.rights import Permissions
from comity.security.users import User
from comity.simulator.mutants.mutation import Mutant, Replacement
from comity.store.types.revisioned import loading
from comity.store.types.revisioned.versions import RevisionedMap

_restored_settings = bootstrap._restored_settings  # noqa: SLF001 - the mutant wraps it

RESERVED = "Only the REV commands reach the keyspace of a store"
NEVER_REPEATS = "No revision of a store repeats or goes back"


def ordinary_permissions(name: bytes, user: User, *_: object) -> Permissions:
    """Know of no reserved keyspace."""
    return Permissions(name, user)


def settings_with_cluster_id(image: Image) -> dict[str, str]:
    """Keep the ID by which a front would notice the restore."""
    return _restored_settings(image) | {CLUSTER_ID_SETTING: image.catalogue.settings[CLUSTER_ID_SETTING]}


def continue_from_copy(target: RevisionedMap, seen: int = 0, *_: object, **__: object) -> None:
    """Continue from the copied revision, although the source may have advanced."""
    target.is_changed = True
    target.header.revision = target.header.compacted = max(target.header.revision, seen, 1)


def compact_without_grace(self: RevisionedMap, revision: int) -> None:
    """Let the next tick free the events."""
    self._release((), revision)


def _mutant(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    return Mutant(name=name, wrong=wrong, rule=rule, replacements=(replacement,), workload="combined")


MUTANTS = (
    _mutant(
        "reservation-ignored",
        "Redis commands that name the key of a store reach it",
        RESERVED,
        (acl, "permissions_of", ordinary_permissions),
    ),
    _mutant(
        "listings-show-the-store",
        "KEYS and SCAN list the key of a store",
        RESERVED,
        (RoutingTable, "listed_groups", RoutingTable.groups),
    ),
    _mutant(
        "restored-store-does-not-jump",
        "A restored cluster keeps its ID, so its store continues at the restored revision",
        NEVER_REPEATS,
        (bootstrap, "_restored_settings", settings_with_cluster_id),
    ),
    _mutant(
        "copied-store-does-not-jump",
        "The store of a promoted standby, or of a restored keyspace, continues at the copied revision",
        NEVER_REPEATS,
        (RevisionedMap, "jump", continue_from_copy),
    ),
    _mutant(
        "copied-store-loses-leases",
        "A standby or a restored keyspace gets a store's names, but not the TTLs of its leases",
        "A copy of a store has the names, values and leases of one point in its history",
        (loading, "PARTS", loading.PARTS | {loading.LEASES: lambda *_: None}),
    ),
    _mutant(
        "compaction-frees-events-at-once",
        "A compaction cancels a watcher that was about to read its events",
        "Compacted events stay readable for ten seconds",
        (RevisionedMap, "compact", compact_without_grace),
    ),
)
