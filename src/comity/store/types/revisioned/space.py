"""The quota of a map that is an etcd store, and the compactions that its ticks make.

History stays until the store reaches `COMPACTING_PERCENT` of its quota. From then on, ticks compact what is
older than `KEPT_MS`. A store that reaches its quota nevertheless refuses puts and new leases, until it is
below it again. Nothing records that it is full, so nothing has to be reset.

The log has no times, so ticks also take samples of the revision, which the header keeps.
"""

from msgspec.structs import replace

from comity.store.errors import CommandError
from comity.store.types.revisioned import errors
from comity.store.types.revisioned.layout import Sample, Space
from comity.store.types.revisioned.versions import RevisionedMap

DEFAULT_QUOTA_BYTES = 2 << 30
NO_QUOTA = 1 << 62
COMPACTING_PERCENT = 80
KEPT_MS = 3_600_000
SAMPLE_INTERVAL_MS = 300_000
_MIN_SAMPLE_INTERVAL_MS = 1000
_PRECISION = 10
"""Samples are apart by about their age divided by this, so a retention is exceeded by as much."""


def is_full(source: RevisionedMap) -> bool:
    """Return whether a map has a quota, and has reached it."""
    return source.uses_of_quota(100)


def check_room(target: RevisionedMap) -> None:
    """Raise `CommandError` if a map may not grow."""
    if target.header.space is not None and is_full(target):
        raise CommandError(errors.FULL)


def configure(target: RevisionedMap, quota_bytes: int | None, retention: tuple[int, int] | None) -> None:
    """Make a map a store, if it is none yet, and change the settings that are given.

    As in etcd, a quota of 0 is the default, and a negative one is none. `retention` is `Space.keep_ms` and
    `Space.keep_revisions`.
    """
    header = target.header
    space = header.space or Space(0)
    if quota_bytes:
        space = replace(space, quota_bytes=NO_QUOTA if quota_bytes < 0 else min(quota_bytes, NO_QUOTA))
    elif quota_bytes == 0 or not space.quota_bytes:
        # Each start of a front may ask for the default, which must not double the quota of a full store.
        needed_bytes = min(2 * target.size_bytes, space.quota_bytes or NO_QUOTA)
        space = replace(space, quota_bytes=max(DEFAULT_QUOTA_BYTES, needed_bytes))
    if retention is not None:
        space = replace(space, keep_ms=retention[0], keep_revisions=retention[1])
    if space != header.space:
        header.space, target.is_changed = space, True


def make_room(target: RevisionedMap) -> None:
    """Give a store that has just been restored or imported a quota of at least twice its size."""
    if space := target.header.space:
        quota_bytes = max(space.quota_bytes, 2 * target.size_bytes)
        target.header.space = replace(space, quota_bytes=quota_bytes, samples=())


def has_work(source: RevisionedMap) -> bool:
    """Return whether `maintain` would do something."""
    space = source.header.space
    return space is not None and (
        _is_sample_due(source, space) or _oldest_needed(source, space) > source.header.compacted
    )


def maintain(target: RevisionedMap) -> None:
    """Take a sample and compact, if they are due."""
    header, now_ms = target.header, target.ctx.now_ms
    if (space := header.space) is None:
        return
    if _is_sample_due(target, space):
        # The log's time goes back when an operator corrects it.
        earlier = [(min(time_ms, now_ms), revision) for time_ms, revision in space.samples]
        useful = [each for each in earlier if each[1] > header.compacted]
        samples = _thinned([*useful, (now_ms, header.revision)], now_ms, max(KEPT_MS, space.keep_ms))
        header.space = space = replace(space, samples=samples)
        target.is_changed = True
    if (revision := _oldest_needed(target, space)) > header.compacted:
        target.compact(revision)


def _is_sample_due(source: RevisionedMap, space: Space) -> bool:
    if not space.samples:
        return source.header.revision > source.header.compacted
    time_ms, revision = space.samples[-1]
    wanted_ms = max(_MIN_SAMPLE_INTERVAL_MS, space.keep_ms // _PRECISION) if space.keep_ms else KEPT_MS
    is_old = abs(source.ctx.now_ms - time_ms) >= min(wanted_ms, SAMPLE_INTERVAL_MS)
    return is_old and source.header.revision > revision


def _thinned(samples: list[Sample], now_ms: int, longest_ms: int) -> tuple[Sample, ...]:
    """Leave out each sample whose neighbours serve nearly as well, for ages of up to `longest_ms`."""
    kept: list[Sample] = []
    for sample in samples:
        age_ms = now_ms - sample[0]
        if age_ms >= longest_ms:
            kept.clear()
        elif len(kept) > 1 and sample[0] - kept[-2][0] <= age_ms // _PRECISION:
            kept.pop()
        kept.append(sample)
    return tuple(kept)


def _oldest_needed(source: RevisionedMap, space: Space) -> int:
    """Return the revision before which no history has to stay."""

    def before(age_ms: int) -> int:
        then_ms = source.ctx.now_ms - age_ms
        return max((revision for time_ms, revision in space.samples if time_ms <= then_ms), default=0)

    return max(
        before(space.keep_ms) if space.keep_ms else 0,
        before(0) - space.keep_revisions if space.keep_revisions else 0,
        before(KEPT_MS) if source.uses_of_quota(COMPACTING_PERCENT) else 0,
    )
