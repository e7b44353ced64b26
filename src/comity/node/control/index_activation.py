"""Carries the search indexes of the catalogue into the logs of their groups. See `keyspaces.indexes`."""

from typing import NamedTuple

from msgspec import UNSET

from comity.keyspaces import indexes
from comity.keyspaces.catalogue import Catalogue
from comity.node.control.logged_settings import RETRY_NS, LoggedSettings
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.store.search.definitions import Definition, configure_command

DEFINITIONS_PER_TURN = 2000
"""A proposal repeats all indexes of its group, so a node pauses once it has proposed this many."""


class GroupIndexes(NamedTuple):
    """The indexes of one group, by number, in a version of the catalogue."""

    version: int
    definitions: dict[int, Definition]


class IndexActivation(LoggedSettings[GroupIndexes]):
    """The proposer of the groups' indexes."""

    def __init__(self, context: NodeContext, router: KeyRouter, metadata: MetadataGroup) -> None:
        super().__init__(context, router, metadata, TimerId.INDEX_ACTIVATION)
        self._static_groups = {
            group.name: number
            for number, group in router.replicas.items()
            if number and indexes.can_be_indexed(group.protocol)
        }
        """The keyspaces that the startup configuration creates, and which the catalogue does not list."""
        self._next_group = 0

    def gives(self, number: int, definition: Definition) -> bool:
        """Return whether the catalogue gives a group this index."""
        return number in self._wanted and definition.number in self._wanted[number].definitions

    def repeat(self, number: int) -> None:
        """Propose the indexes of a group that lacks them. It may have acknowledged them before, because an
        asynchronous primary can lose the entry.
        """
        self._confirmed_versions.pop(number, None)
        self.confirm([number])

    def _settings_in(self, catalogue: Catalogue) -> dict[int, GroupIndexes] | None:
        if catalogue.indexes is UNSET:
            return None
        found = indexes.indexes_by_group(catalogue)
        for definition, reached in indexes.keyspaces_reached(catalogue, self._static_groups):
            for name in filter(self._static_groups.__contains__, reached):
                found.setdefault(self._static_groups[name], {})[definition.number] = definition
        return {number: GroupIndexes(catalogue.version, definitions) for number, definitions in found.items()}

    def _are_alike(self, old: GroupIndexes, new: GroupIndexes) -> bool:
        return old.definitions.keys() == new.definitions.keys()

    def _off(self, version: int) -> GroupIndexes:
        return GroupIndexes(version, {})

    def _stored(self, replica: LogReplicaBase) -> tuple[int, bool]:
        stored = replica.machine.context.search_indexes
        return stored.version, bool(stored)

    def _command(self, settings: GroupIndexes) -> list[bytes]:
        return configure_command(settings.version, settings.definitions.values())

    def _is_outdated(self, replica: LogReplicaBase, version: int) -> bool:
        # Any entry begins the upgrade of an index, but a group that is only searched would get none.
        is_leader = replica.leader == self.context.node
        return super()._is_outdated(replica, version) or (is_leader and replica.machine.awaits_postings)

    def _check(self) -> None:
        # The groups take turns, so that one that rejects its proposal does not hold up the others.
        due = [number for number in self._outdated_groups() if number not in self._in_flight]
        count = 0
        for number in sorted(due, key=lambda number: (number < self._next_group, number)):
            if count >= DEFINITIONS_PER_TURN:
                self._next_group = number
                self._timer.advance(self.context.now_ns + RETRY_NS)
                return
            count += len(self._wanted[number].definitions)
            self.repeat(number)
