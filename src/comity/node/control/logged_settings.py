"""Carries settings that follow from the catalogue into the logs of their groups.

Replicas learn of a catalogue at different times, so a setting that affects their state must be a log entry.
Every node with a replica proposes a group's new settings, unless its replica has them already. The settings
have the version of the catalogue, so a group ignores a proposal that arrives late.
"""

import abc
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Protocol

from comity.formats import resp
from comity.keyspaces.catalogue import FIRST_GROUP_ID, Catalogue
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.units import MILLISECOND_NS, SECOND_NS

RETRY_NS = 20 * MILLISECOND_NS
CHECK_INTERVAL_NS = 5 * SECOND_NS
"""How often the replicas are checked, once a cluster has used the feature."""


class Versioned(Protocol):
    """Settings with the version of the catalogue that they follow from."""

    @property
    def version(self) -> int:
        """The version."""


class LoggedSettings[Settings: Versioned](abc.ABC):
    """The proposer of one kind of settings."""

    def __init__(
        self, context: NodeContext, router: KeyRouter, metadata: MetadataGroup, timer: TimerId
    ) -> None:
        self.context, self.router, self.metadata = context, router, metadata
        self._timer = context.timers.register(timer, self._on_timer)
        self._version = 0
        self._wanted: dict[int, Settings] = {}
        """By group ID. Each has the catalogue version in which this node first saw it."""
        self._confirmed_versions: dict[int, int] = {}
        """The version of the newest settings that each group has acknowledged to this node."""
        self._in_flight: dict[int, list[Callable[[], None]]] = {}
        """For each group with an unanswered proposal, the callbacks that wait for its success."""

    @abc.abstractmethod
    def _settings_in(self, catalogue: Catalogue) -> Mapping[int, Settings] | None:
        """Return the settings of the groups that use the feature, or None if the cluster never has."""

    @abc.abstractmethod
    def _are_alike(self, old: Settings, new: Settings) -> bool:
        """Return whether two settings differ at most in their versions."""

    @abc.abstractmethod
    def _off(self, version: int) -> Settings:
        """Return the settings of a group that does not use the feature."""

    @abc.abstractmethod
    def _stored(self, replica: LogReplicaBase) -> tuple[int, bool]:
        """Return the version of a replica's settings, and whether they turn the feature on."""

    @abc.abstractmethod
    def _command(self, settings: Settings) -> list[bytes]:
        """Return the command that gives a group these settings."""

    def on_catalogue_changed(self, catalogue: Catalogue) -> bool:
        """Work out the settings that the groups should have, and schedule their proposal. Return whether the
        cluster has ever used the feature.
        """
        has_skipped, self._version = catalogue.version > self._version + 1, catalogue.version
        if (in_use := self._settings_in(catalogue)) is None:
            return False
        listed = {group.number for group in catalogue.keyspaces.values()}
        existing = [number for number in self._wanted if number < FIRST_GROUP_ID or number in listed]
        off = {number: self._off(catalogue.version) for number in existing}
        before, self._wanted = self._wanted, {**off, **in_use}
        # Another node may have proposed different settings in a version that this one has skipped.
        for number, settings in () if has_skipped else self._wanted.items():
            if number in before and self._are_alike(before[number], settings):
                self._wanted[number] = before[number]
        self._confirmed_versions = {
            number: self._confirmed_versions.get(number, 0) for number in self._wanted
        }
        self._timer.advance(self.context.now_ns)
        return True

    def confirm(self, numbers: Iterable[int], on_progress: Callable[[], None] | None = None) -> bool:
        """Return whether these groups are known to have the settings that the catalogue gives them. Propose
        the missing ones, and call `on_progress` whenever one of those is acknowledged.
        """
        missing = [number for number in numbers if number in self._wanted and not self._is_confirmed(number)]
        for number in missing:
            group, settings = self.router.serving_handle(number), self._wanted[number]
            is_new = number not in self._in_flight
            if is_new and (group.closed_reason or not group.has_log):
                self._timer.advance(self.context.now_ns + RETRY_NS)
                continue
            callbacks = self._in_flight.setdefault(number, [])
            if on_progress is not None and on_progress not in callbacks:
                callbacks.append(on_progress)
            if is_new:
                done = partial(self._on_reply, number, settings.version)
                submit_or_fail(group, [self._command(settings)], done)
        return not missing

    def _is_confirmed(self, number: int) -> bool:
        return self._confirmed_versions.get(number, 0) >= self._wanted[number].version

    def _on_reply(self, number: int, version: int, replies: list[bytes]) -> None:
        callbacks = self._in_flight.pop(number)
        if replies == [resp.OK]:
            self._confirmed_versions[number] = version
            for callback in callbacks:
                callback()
        if number in self._wanted and not self._is_confirmed(number):
            self._timer.advance(self.context.now_ns + RETRY_NS)

    def _on_timer(self) -> None:
        is_ready = self.metadata.ready
        self._timer.set(self.context.now_ns + (CHECK_INTERVAL_NS if is_ready else RETRY_NS))
        if is_ready:
            self._check()

    @abc.abstractmethod
    def _check(self) -> None:
        """Propose the settings of the `_outdated_groups`."""

    def _outdated_groups(self) -> Iterator[int]:
        """Yield the groups whose local replicas lack their settings."""
        for number, replica in list(self.router.replicas.items()):
            if isinstance(replica, LogReplicaBase) and self.router.serving_handle(number) is replica:
                _, is_on = self._stored(replica)
                if is_on and number not in self._wanted:  # It was turned off before this node started.
                    self._wanted[number] = self._off(self.metadata.version)
                if number in self._wanted and self._is_outdated(replica, self._wanted[number].version):
                    yield number

    def _is_outdated(self, replica: LogReplicaBase, version: int) -> bool:
        """Return whether a replica needs the settings of this version."""
        return self._stored(replica)[0] < version
