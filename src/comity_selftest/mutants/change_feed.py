"""Mutants of the change feed. The generated workload has to find them, most with feeds on in every seed."""

from collections.abc import Callable, Iterable

from comity.keyspaces.catalogue import Feed
from comity.node.control.feed_activation import FeedActivation
from comity.node.feed.cursors import Cursor
from comity.simulator.mutants.mutation import Mutant, Replacement
from comity.store.feed.log import FeedLog
from comity.store.feed.records import Page

_read = FeedLog.read
_end_flush = FeedLog.end_flush
_confirm = FeedActivation.confirm
_past_handovers = Cursor.past_handovers


def read_across_trim_boundary(self: FeedLog, after: int, prefix: bytes, count: int) -> tuple[Page, int]:
    """Take the position just before the last trimmed entry for the one after it."""
    return _read(self, after + 1 if after == self.trimmed_through - 1 >= 0 else after, prefix, count)


def hand_over_after_any_source(self: Cursor, feed: Feed, finished: set[int]) -> Cursor:
    """Go on to a migration's targets as soon as one of its sources is finished."""
    begun = [each.sources for each in feed.handovers if finished.intersection(each.sources)]
    return _past_handovers(self, feed, finished.union(*begun))


def confirm_without_waiting(
    self: FeedActivation, numbers: Iterable[int], on_progress: Callable[[], None] | None = None
) -> bool:
    """Propose the groups' settings, and report them as adopted at once."""
    _confirm(self, numbers, on_progress)
    return True


def release_unwritten_records(self: FeedLog) -> None:
    """Take the records that were added during a flush for a part of it."""
    self._flushing_through = self.last_index
    _end_flush(self)


def _mutant(name: str, wrong: str, rule: str, *replacements: Replacement) -> Mutant:
    return Mutant(
        name=name, wrong=wrong, rule=rule, replacements=replacements, workload="generated", feeds=True
    )


MUTANTS = (
    _mutant(
        "feed-skips-trimmed-entry",
        "A cursor that is one entry too old continues after that entry",
        "A cursor whose next events are trimmed gets BADCURSOR",
        (FeedLog, "read", read_across_trim_boundary),
    ),
    _mutant(
        "feed-leaves-source-early",
        "A reader moves on to a migration's targets when it has finished any one source",
        "A reader finishes all sources of a migration before it starts a target",
        (Cursor, "past_handovers", hand_over_after_any_source),
    ),
    _mutant(
        "feed-cuts-over-unconfirmed",
        "A migration copies keys and cuts over without waiting for its groups' feed settings",
        "The targets of a migration record no copies, and every write after the cutover",
        (FeedActivation, "confirm", confirm_without_waiting),
    ),
    Mutant(
        name="feed-loses-events-in-flush",
        wrong="The end of a flush to disk also releases the events that were recorded while it ran",
        rule="An event stays in memory until a flush has written it",
        replacements=((FeedLog, "end_flush", release_unwritten_records),),
        workload="generated",
    ),
)
