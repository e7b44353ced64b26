"""Mutants of the revisioned map. The revision workload has to find them."""

from comity.simulator.mutants.mutation import Mutant, Replacement, always
from comity.store.types.revisioned import events, leases, ranges
from comity.store.types.revisioned.layout import ALL_NAMES
from comity.store.types.revisioned.requests import Events
from comity.store.types.revisioned.versions import RevisionedMap, Version

_advance, _revoke, _put, _read = leases.advance, leases.revoke, RevisionedMap.put, events.read

NEVER_EARLY = "A lease never ends before its TTL"
WHOLE_HISTORY = "A watcher sees each event once, in order and whole, or is told of compaction"


def put_in_own_revision(self: RevisionedMap, name: bytes, data: bytes, lease: int) -> None:
    """Begin a new revision, even inside a transaction."""
    self.steps = 0
    _put(self, name, data, lease)


def scan_no_past(*_: object) -> tuple[list[Version], None]:
    """Find no version that has ended."""
    return [], None


def advance_by_sum(target: RevisionedMap, read_ms: int, elapsed_ms: int) -> None:
    """Count from the current clock, although another tick may have counted the same time."""
    _advance(target, target.header.clock_ms, elapsed_ms)


def revoke_all_but_one(target: RevisionedMap, lease: bytes) -> None:
    """Overlook the last name of a lease that has several."""
    names = target.indexed(ALL_NAMES, lease, target.size_of(ALL_NAMES, lease))[0]
    overlooked = [lease + name for name, _ in names[1:][-1:]]
    for key in overlooked:
        target.owned.drop(key)
    _revoke(target, lease)
    for key in overlooked:
        target.owned.add(key)


def read_without_cursor(source: RevisionedMap, request: Events, last: int) -> tuple[int, bytes, list[bytes]]:
    """Report the revision in which a page ends as complete."""
    through, cursor, found = _read(source, request, last)
    return through + bool(cursor), b"", found


def latest_revision(source: RevisionedMap, request: Events) -> int:
    """Ignore the deletions whose events are not written yet."""
    return source.header.revision


def _mutant(name: str, wrong: str, rule: str, replacement: Replacement) -> Mutant:
    return Mutant(name=name, wrong=wrong, rule=rule, replacements=(replacement,), workload="revisions")


MUTANTS = (
    _mutant(
        "transaction-takes-many-revisions",
        "Each put of a transaction gets a revision of its own",
        "A transaction is one revision",
        (RevisionedMap, "put", put_in_own_revision),
    ),
    _mutant(
        "past-range-omits-old-versions",
        "A range at a past revision omits the names that have changed since",
        "A range at a revision returns the data of that revision",
        (ranges, "_scan_past", scan_no_past),
    ),
    _mutant(
        "ticks-add-up",
        "The lease clock runs faster with each further front",
        NEVER_EARLY,
        (leases, "advance", advance_by_sum),
    ),
    _mutant(
        "outage-restarts-no-lease",
        "After an outage, a lease has only the rest of its TTL",
        "After an outage, every lease starts again in full",
        (leases, "OUTAGE_MS", 1 << 62),
    ),
    _mutant(
        "lease-leaves-a-name",
        "A lease that ends leaves one of its names behind",
        "A lease ends with all its names, in one revision",
        (leases, "revoke", revoke_all_but_one),
    ),
    _mutant(
        "watch-hides-compaction",
        "A watcher of compacted revisions gets the events that are left",
        WHOLE_HISTORY,
        (events, "check", always(None)),
    ),
    _mutant(
        "watch-splits-a-revision",
        "A page of events that ends inside a revision reports it as complete",
        WHOLE_HISTORY,
        (events, "read", read_without_cursor),
    ),
    _mutant(
        "watch-passes-unswept-deletion",
        "A watcher passes a large deletion before its events are written",
        WHOLE_HISTORY,
        (events, "last_complete", latest_revision),
    ),
)
