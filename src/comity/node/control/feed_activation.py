"""Carries the change feeds of the catalogue into the logs of their groups. See `comity.keyspaces.feeds`.

Every node with a replica proposes a group's new settings, unless its replica has them already. The settings
have the version of the catalogue, so a group ignores a proposal that arrives late.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial

from msgspec import UNSET
from msgspec.structs import replace

from comity.formats import resp
from comity.keyspaces import feeds
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.migrations import FROZEN
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.internal_requests import submit_or_fail
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.store.feed.records import FeedSettings, FeedState, configure_command
from comity.units import MILLISECOND_NS, SECOND_NS

RETRY_NS = 20 * MILLISECOND_NS
CHECK_INTERVAL_NS = 5 * SECOND_NS
"""How often the replicas and the age of the retired groups are checked, once a cluster has had a feed."""


def wanted_settings(catalogue: Catalogue) -> Iterator[tuple[int, FeedSettings]]:
    """Yield the ID and the settings of each group that has a part in a feed."""
    for name, feed in (catalogue.feeds or {}).items():
        shards = feeds.shards_of(catalogue, name)
        states = dict.fromkeys(shards.groups if shards else (), FeedState.RECORDING)
        states |= {source: FeedState.PAUSED for each in feed.handovers for source in each.sources}
        if move := feeds.followed_migration(catalogue, name):
            is_armed = feeds.is_armed(catalogue, name)
            states |= dict.fromkeys(move.targets, FeedState.RECORDING if is_armed else FeedState.PAUSED)
            states |= dict.fromkeys(move.sources if move.stage == FROZEN else (), FeedState.SEALED)
        retention_ms = 1000 * feeds.limit_of(catalogue, name, feeds.RETENTION)
        max_bytes = feeds.limit_of(catalogue, name, feeds.MAX_BYTES)
        for number, state in states.items():
            yield number, FeedSettings(catalogue.version, feed.epoch, retention_ms, max_bytes, state)


@dataclass(eq=False)
class FeedActivation:
    """The proposer of the groups' feed settings."""

    context: NodeContext
    router: KeyRouter
    metadata: MetadataGroup
    listeners: list[Callable[[], None]] = field(default_factory=list)
    """Called after each change of the catalogue, once the cluster has had a feed."""
    _version: int = 0
    _wanted: dict[int, FeedSettings] = field(default_factory=dict)
    """By group ID. Each has the catalogue version in which this node first saw it."""
    _confirmed_versions: dict[int, int] = field(default_factory=dict)
    """The version of the newest settings that each group has acknowledged to this node."""
    _in_flight: dict[int, list[Callable[[], None]]] = field(default_factory=dict)
    """For each group with an unanswered proposal, the callbacks that wait for its success."""

    def __post_init__(self) -> None:
        self._timer = self.context.timers.register(TimerId.FEED_ACTIVATION, self._check)

    def on_catalogue_changed(self, catalogue: Catalogue) -> None:
        """Work out the settings that the groups should have, and schedule their proposal."""
        has_skipped, self._version = catalogue.version > self._version + 1, catalogue.version
        if catalogue.feeds is UNSET and not feeds.switched_on(catalogue):
            return
        existing = {0, *(group.number for group in catalogue.keyspaces.values())}
        off = {number: FeedSettings(catalogue.version) for number in self._wanted if number in existing}
        before, self._wanted = self._wanted, off | dict(wanted_settings(catalogue))
        # Another node may have proposed different settings in a version that this one has skipped.
        for number, settings in () if has_skipped else self._wanted.items():
            if number in before and replace(before[number], version=settings.version) == settings:
                self._wanted[number] = before[number]
        self._confirmed_versions = {
            number: self._confirmed_versions.get(number, 0) for number in self._wanted
        }
        self._timer.advance(self.context.now_ns)
        for listener in self.listeners:
            listener()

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
                submit_or_fail(group, [configure_command(settings)], done)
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

    def _check(self) -> None:
        """Propose the settings that local replicas lack, and an update of the catalogue if one is due."""
        metadata, context = self.metadata, self.context
        self._timer.set(context.now_ns + (CHECK_INTERVAL_NS if metadata.ready else RETRY_NS))
        if not metadata.ready:
            return
        for number, replica in list(self.router.replicas.items()):
            if isinstance(replica, LogReplicaBase) and self.router.serving_handle(number) is replica:
                stored = replica.machine.feed.settings
                if stored.epoch and number not in self._wanted:  # It was turned off before this node started.
                    self._wanted[number] = FeedSettings(metadata.version)
                if number in self._wanted and stored.version < self._wanted[number].version:
                    self.confirm([number])
        # Retired groups expire with time, and a restored catalogue has the settings but not the feeds.
        if metadata.is_leader and metadata.with_feeds_updated(metadata.catalogue) is not metadata.catalogue:
            metadata.propose(metadata.catalogue, lambda _: None)
