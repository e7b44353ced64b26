"""What WAIT and proxies need to know about past migrations, to follow a write to the groups that have it now.

A migration copies what its source has at that moment. If the source is asynchronous, a failover may already
have discarded an acknowledged write, and once the source is removed no replica can tell.
"""

from collections.abc import Collection
from dataclasses import dataclass, field

from comity.keyspaces.catalogue import DEFAULT, Catalogue, GroupSpec
from comity.keyspaces.migrations import CLEARING
from comity.node.clients.connection import NO_GROUP
from comity.node.clients.session import Session
from comity.node.groups.base import GroupHandle
from comity.protocols.primary_backup.terms import epoch_of, make_term

FIRST_EPOCH = 1
FIRST_TERM = make_term(FIRST_EPOCH, 1)
"""The term in which an asynchronous group receives the keys of a migration, unless its primary changes."""


@dataclass(eq=False)
class Lineage:
    """A node's record of the groups that migrations have removed."""

    _last_epochs: dict[str, dict[int, int | None]] = field(default_factory=dict)
    """By keyspace name and group ID, the epoch whose writes have all been copied. None if there is none."""
    heirs: dict[int, int] = field(default_factory=dict)
    """For each group that has given up all its keys, one that has received its client sessions."""

    def record_cutovers(self, before: Catalogue, after: Catalogue) -> None:
        """Record the heirs in the migrations whose targets have taken over between two catalogues."""
        for name, migration in before.migrations.items():
            shards = after.shard_maps().get(name)
            if shards is not None and migration.targets and migration.targets[0] in shards.groups:
                for source in set(migration.sources).difference(migration.retained_sources):
                    self.heirs[source] = migration.targets[0]

    def on_group_removed(self, spec: GroupSpec, group: GroupHandle, before: Catalogue) -> None:
        """Record the end of a group. `before` is the last catalogue that has it."""
        if group.guarantees.may_lose_writes:
            migration = before.migrations.get(spec.keyspace)
            is_final = group.has_log and migration is not None and migration.stage == CLEARING
            self._last_epochs.setdefault(spec.keyspace, {})[spec.number] = (
                spec.view.epoch if is_final else None
            )

    def may_be_lost(self, keyspace: str, number: int, term: int) -> bool:
        """Return whether a write to a group may have been lost there, or in a later group of its keyspace,
        before that group was removed. Later groups have higher IDs.
        """
        return any(
            epoch != (epoch_of(term) if removed == number else FIRST_EPOCH)
            for removed, epoch in self._last_epochs.get(keyspace, {}).items()
            if removed >= number
        )


def mark_possible_writers(before: Catalogue, after: Catalogue, sessions: Collection[Session]) -> None:
    """If a new keyspace has taken keys from `default`, record it in each connection that has written there.

    A connection does not remember its keys, so the record has `NO_GROUP` in place of a group ID.
    """
    for name in sorted(after.shard_maps().keys() - before.shard_maps().keys() - {DEFAULT}):
        if any(spec.floor for spec in after.groups_of(name)):
            for session in sessions:
                if any(keyspace == DEFAULT for _, keyspace, _ in session.written):
                    session.written[NO_GROUP, name, 0] = 0
