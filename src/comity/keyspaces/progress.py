"""Lists the keyspace changes that the catalogue records as unfinished or cancelled, for a node's status."""

from collections.abc import Iterable

from comity.keyspaces.catalogue import DEFAULT, Catalogue, GroupSpec, find
from comity.keyspaces.migrations import state_of
from comity.observe.status import Cancellation, KeyspaceChange, ReplicaMove

MISSING = "missing"
"""The state of a keyspace that a node's configuration declares, until its creation begins."""


def is_reconfiguring(group: GroupSpec) -> bool:
    """Return whether a group's current replicas differ from the desired ones, or are being changed."""
    view = group.view
    return bool(view.joining or view.outgoing) or set(view.nodes) != set(group.nodes)


def unfinished_changes(catalogue: Catalogue, declared: Iterable[str] = ()) -> dict[str, KeyspaceChange]:
    """Describe each keyspace that is still changing. `declared` names the keyspaces that the node's
    configuration still waits for.
    """
    replicas: dict[str, dict[str, ReplicaMove]] = {}
    for group in filter(is_reconfiguring, catalogue.keyspaces.values()):
        view = group.view
        replicas.setdefault(group.keyspace, {})[group.name] = ReplicaMove(
            sorted(view.outgoing or view.nodes), sorted(group.nodes), bool(view.joining or view.outgoing)
        )
    changes = {name: KeyspaceChange(MISSING) for name in declared}
    for name in (*catalogue.desired, *catalogue.migrations, *replicas):
        migration = catalogue.migrations.get(name)
        stage = migration.stage if migration is not None else ""
        changes[name] = KeyspaceChange(state_of(catalogue, name), stage, replicas.get(name, {}))
    return changes


def cancelled_changes(catalogue: Catalogue) -> dict[str, Cancellation]:
    """Describe each keyspace whose last change was cancelled."""
    return {
        name: Cancellation(reason, _replication_of(catalogue, name))
        for name, reason in catalogue.errors.items()
    }


def cancellation_text(name: str, change: Cancellation) -> str:
    """Describe an entry of `cancelled_changes`."""
    what = "last change" if change.replication else "creation"
    return f"the {what} of keyspace {name!r} was cancelled: {change.reason}"


def dismissal_command(name: str, change: Cancellation) -> str:
    """Return the command that clears an entry of `cancelled_changes`, and leaves the keyspace as it is."""
    if mode := change.replication:
        return f"comity keyspace alter {name} --replication {mode}"
    return f"comity keyspace drop {name} --keep"


def describe_cancellation(catalogue: Catalogue, name: str) -> str:
    """Say that the last change of an existing keyspace was cancelled and why, or return ""."""
    return f"the last change was cancelled: {catalogue.errors[name]}" if name in catalogue.errors else ""


def _replication_of(catalogue: Catalogue, name: str) -> str:
    if name == DEFAULT:
        return "raft"
    return find(catalogue, name).replication if catalogue.has_keyspace(name) else ""
