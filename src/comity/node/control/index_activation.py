"""Carries the search indexes of the catalogue into the logs of their groups. See `keyspaces.indexes`."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import UNSET

from comity.keyspaces import indexes
from comity.keyspaces.catalogue import Catalogue
from comity.node.control.logged_settings import LoggedSettings
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.store.search.definitions import Definition, configure_command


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
        for home, definition in indexes.all_indexes(catalogue):
            for name in indexes.keyspaces_reached(home, definition, self._static_groups):
                if name != home:
                    found.setdefault(self._static_groups[name], []).append(definition)
        return {
            number: GroupIndexes(catalogue.version, {each.number: each for each in definitions})
            for number, definitions in found.items()
        }

    def _are_alike(self, old: GroupIndexes, new: GroupIndexes) -> bool:
        return old.definitions.keys() == new.definitions.keys()

    def _off(self, version: int) -> GroupIndexes:
        return GroupIndexes(version, {})

    def _stored(self, replica: LogReplicaBase) -> tuple[int, bool]:
        stored = replica.machine.context.search_indexes
        return stored.version, bool(stored)

    def _command(self, settings: GroupIndexes) -> list[bytes]:
        return configure_command(settings.version, settings.definitions.values())

    def _check(self) -> None:
        for number in self._outdated_groups():
            self.repeat(number)
