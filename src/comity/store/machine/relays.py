"""The chain through which commands report their changes: the indexer, the recorder, and then the node."""

from collections.abc import Callable

from comity.store.execution import FailureHandler
from comity.store.feed.records import FeedSettings, FeedState
from comity.store.machine.indexer import Indexer
from comity.store.machine.recorder import Recorder
from comity.store.state.change_feed import ChangeFeed
from comity.store.state.context import CommandContext
from comity.store.state.index_definition import Definition


class Relays:
    """Keeps an indexer in the chain while `context` has search indexes, and a recorder while its feed is on.

    `local` is the node's end of the chain. `on_changed` is called at first and after each change, with two
    flags: whether entries need `end_entry`, and whether the feed lets them reclaim expired data.
    """

    def __init__(
        self,
        context: CommandContext,
        local: ChangeFeed,
        failed: FailureHandler,
        on_changed: Callable[[bool, bool], None],
    ) -> None:
        self._context, self._local, self._failed, self._on_changed = context, local, failed, on_changed
        self.indexer = Indexer(context, local, failed) if context.search_indexes else None
        self.recorder: Recorder | None = None
        self._may_reclaim = True
        context.configure_feed, context.configure_indexes = self._configure_feed, self._configure_indexes
        self._adopt_feed_settings()

    def connect(self, local: ChangeFeed) -> None:
        """Link the chain anew, so that it ends at `local`."""
        self._local = changes = local
        for relay in filter(None, (self.recorder, self.indexer)):
            relay.local, changes = changes, relay
        self._context.changes = changes
        self._on_changed(changes is not local, self._may_reclaim)

    def end_entry(self, command_count: int) -> bool:
        """Bring the indexes and the feed up to date, and adopt the settings that the entry has brought.
        Return whether it has recorded events or configured the feed.
        """
        if indexer := self.indexer:
            indexer.end_entry(command_count)
            if not self._context.search_indexes:
                self.indexer = None
            if self._context.changes is not indexer or not self.indexer:
                self.connect(self._local)
        if not (self.recorder and self.recorder.end_entry()):
            return False
        if self.recorder.next_settings is not None:
            self._adopt_feed_settings()
        return True

    def _adopt_feed_settings(self) -> None:
        context = self._context
        settings = context.feed.settings
        state = settings.state if settings.epoch else FeedState.RECORDING
        context.keeps_expired_copies = state is FeedState.PAUSED
        self._may_reclaim = state is FeedState.RECORDING
        self.recorder = Recorder(context, self._local) if settings.epoch else None
        self.connect(self._local)

    def _configure_feed(self, settings: FeedSettings) -> None:
        recorder = self.recorder or Recorder(self._context, self._local)
        recorder.configure(settings)
        if recorder.next_settings is not None:
            self.recorder = recorder
            self._on_changed(True, self._may_reclaim)

    def _configure_indexes(self, version: int, definitions: list[Definition]) -> None:
        self.indexer = self.indexer or Indexer(self._context, self._local, self._failed)
        self.indexer.configure(version, definitions)
        self._on_changed(True, self._may_reclaim)
