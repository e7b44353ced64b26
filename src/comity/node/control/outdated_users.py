"""Records the members that have missed a revocation, until they have caught up.

Such a member still admits the old users to the keyspaces that stay available in a partition. The record is an
alert in the catalogue, added together with the confirmation of the change. So it is there when the caller
gets its reply, it survives a change of leader, and it needs no new format.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from comity.keyspaces.catalogue import EMPTY, Alert, Catalogue, with_alerts
from comity.node.control.metadata_group import MetadataGroup
from comity.node.runtime.alert_rules import USERS_OUTDATED_ALERT, USERS_OUTDATED_TEXT
from comity.security import users

_PREFIX = f"{USERS_OUTDATED_ALERT} node "


def nodes_with_outdated_users(catalogue: Catalogue) -> list[int]:
    """Return the members that a catalogue records."""
    return sorted(int(name.removeprefix(_PREFIX)) for name in catalogue.alerts if name.startswith(_PREFIX))


@dataclass(eq=False)
class OutdatedUsers:
    """Follows the changes of users on every node, because any of them may become the controller."""

    metadata: MetadataGroup
    confirmed_versions: Mapping[int, int]
    """The newest catalogue version that each node has confirmed to this one."""
    _catalogue: Catalogue = EMPTY
    _revoked_version: int = 0
    """A catalogue version that includes the last revocation."""
    _is_revoking: bool = False
    """Whether the change of users that awaits confirmation may take access away."""

    def on_catalogue_changed(self) -> None:
        """Note whether the new catalogue takes access away. After a start, the earlier users are unknown."""
        before, after = self._catalogue, self.metadata.catalogue
        self._catalogue = after
        if not before.users or _revokes(before, after):
            self._revoked_version, self._is_revoking = after.version, True
        self._is_revoking &= bool(after.users_changed)

    def with_missing_nodes(self, confirmed: Catalogue) -> Catalogue:
        """Add the members that lack the pending change of users to the catalogue that confirms it."""
        if not (self._is_revoking and self._stays_available()):
            return confirmed
        alert = Alert(self.metadata.context.wall_ms, USERS_OUTDATED_TEXT)
        missing = filter(self._is_behind, sorted(self.metadata.members.everyone()))
        return with_alerts(confirmed, begun={f"{_PREFIX}{node}": alert for node in missing})

    def next_change(self, catalogue: Catalogue) -> Catalogue | None:
        """Return the catalogue without the nodes that have caught up or left, or None if there are none."""
        ended = [
            f"{_PREFIX}{node}"
            for node in nodes_with_outdated_users(catalogue)
            if not (
                node in self.metadata.members.everyone() and self._is_behind(node) and catalogue.keyspaces
            )
        ]
        return with_alerts(catalogue, ended=ended) if ended else None

    def _is_behind(self, node: int) -> bool:
        return self.confirmed_versions.get(node, 0) < self._revoked_version

    def _stays_available(self) -> bool:
        """Return whether a node that is cut off serves any keyspace."""
        groups = self.metadata.catalogue.keyspaces.values()
        return any(
            self.metadata.router.serving_handle(group.number).guarantees.partition_available
            for group in groups
        )


def _revokes(before: Catalogue, after: Catalogue) -> bool:
    """Return whether a user or a token has lost any access."""
    if before.token_key not in ("", after.token_key) or not after.revoked.items() <= before.revoked.items():
        return True
    changed = ((rules, after.users.get(name)) for name, rules in before.users.items())
    try:
        return any(
            new is None or not users.keeps_access(users.read(old), users.read(new))
            for old, new in changed
            if old != new
        )
    except users.RuleError:  # A newer version of comity may know other rules.
        return True
