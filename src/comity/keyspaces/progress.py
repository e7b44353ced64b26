"""Lists the keyspace changes that the catalogue records as unfinished, for a node's status."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from comity.keyspaces.catalogue import Catalogue, GroupSpec
from comity.keyspaces.migrations import state_of

MISSING = "missing"
"""The state of a keyspace that a node's configuration declares, until its creation begins."""


def is_reconfiguring(group: GroupSpec) -> bool:
    """Return whether a group's current replicas differ from the desired ones, or are being changed."""
    view = group.view
    return bool(view.joining or view.outgoing) or set(view.nodes) != set(group.nodes)


def unfinished_changes(catalogue: Catalogue, declared: Iterable[str] = ()) -> dict[str, dict[str, Any]]:
    """Describe each keyspace that is still changing, as JSON-compatible data.

    An entry has the keyspace's `state`, the `stage` of its migration or "", and under `replicas` the nodes
    that each reconfiguring group moves `from` and `to`. `declared` names the keyspaces that the node's
    configuration still waits for.
    """
    replicas: dict[str, dict[str, Any]] = {}
    for group in filter(is_reconfiguring, catalogue.keyspaces.values()):
        move = {"from": sorted(group.view.outgoing or group.view.nodes), "to": sorted(group.nodes)}
        replicas.setdefault(group.keyspace, {})[group.name] = move
    changes = {name: {"state": MISSING, "stage": "", "replicas": {}} for name in declared}
    for name in (*catalogue.desired, *catalogue.migrations, *replicas):
        migration = catalogue.migrations.get(name)
        changes[name] = {
            "state": state_of(catalogue, name),
            "stage": migration.stage if migration is not None else "",
            "replicas": replicas.get(name, {}),
        }
    return changes
