"""Carries the change feeds of the catalogue into the logs of their groups. See `comity.keyspaces.feeds`."""

from collections.abc import Callable, Iterator

from msgspec import UNSET
from msgspec.structs import replace

from comity.keyspaces import feeds
from comity.keyspaces.catalogue import Catalogue
from comity.keyspaces.migrations import FROZEN
from comity.node.control.logged_settings import LoggedSettings
from comity.node.control.metadata_group import MetadataGroup
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.router import KeyRouter
from comity.node.runtime.context import NodeContext
from comity.node.runtime.timers import TimerId
from comity.store.feed.records import FeedSettings, FeedState, configure_command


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


class FeedActivation(LoggedSettings[FeedSettings]):
    """The proposer of the groups' feed settings."""

    def __init__(self, context: NodeContext, router: KeyRouter, metadata: MetadataGroup) -> None:
        super().__init__(context, router, metadata, TimerId.FEED_ACTIVATION)
        self.listeners: list[Callable[[], None]] = []
        """Called after each change of the catalogue, once the cluster has had a feed."""

    def on_catalogue_changed(self, catalogue: Catalogue) -> bool:
        has_had_feed = super().on_catalogue_changed(catalogue)
        for listener in self.listeners if has_had_feed else ():
            listener()
        return has_had_feed

    def _settings_in(self, catalogue: Catalogue) -> dict[int, FeedSettings] | None:
        is_unused = catalogue.feeds is UNSET and not feeds.switched_on(catalogue)
        return None if is_unused else dict(wanted_settings(catalogue))

    def _are_alike(self, old: FeedSettings, new: FeedSettings) -> bool:
        return replace(old, version=new.version) == new

    def _off(self, version: int) -> FeedSettings:
        return FeedSettings(version)

    def _stored(self, replica: LogReplicaBase) -> tuple[int, bool]:
        stored = replica.machine.feed.settings
        return stored.version, bool(stored.epoch)

    def _command(self, settings: FeedSettings) -> list[bytes]:
        return configure_command(settings)

    def _check(self) -> None:
        for number in self._outdated_groups():
            self.confirm([number])
        # Retired groups expire with time, and a restored catalogue has the settings but not the feeds.
        metadata = self.metadata
        if metadata.is_leader and metadata.with_feeds_updated(metadata.catalogue) is not metadata.catalogue:
            metadata.propose(metadata.catalogue, lambda _: None)
