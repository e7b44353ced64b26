"""Leases, and the clock by which they expire.

The log's time follows wall clocks, which jump, and it runs on through an outage. So a map has its own clock,
which clients move. A tick says: "I have read the clock as C, and at least E milliseconds have passed since,
by my monotonic clock". The clock then becomes at least C + min(E, `MAX_STEP_MS`).

Take a renewal at the reading X. A tick whose C was read before it gives at most X + `MAX_STEP_MS`, and any
later tick adds only time that has really passed. A deadline therefore includes `MAX_STEP_MS`, and no lease
ends early, however many clients tick, and however their ticks are delayed or repeated.

Holders cannot renew during an outage either. So after `OUTAGE_MS` without a tick, all leases start again.
"""

from comity.store.errors import CommandError
from comity.store.types.revisioned import errors, space
from comity.store.types.revisioned.layout import ALL_NAMES, LEASE, NUMBER, NUMBER_BYTES
from comity.store.types.revisioned.versions import STEP_NAMES, RevisionedMap

MAX_STEP_MS = 500
OUTAGE_MS = 2000
MAX_TTL_SECONDS = 9_000_000_000
"""As in etcd."""


def _deadline_ms(start_ms: int, ttl_seconds: int) -> int:
    return start_ms + 1000 * ttl_seconds + MAX_STEP_MS


def schedule(target: RevisionedMap, lease: bytes, ttl_seconds: int, start_ms: int) -> None:
    """Create or replace a lease, whose TTL begins at a reading of the lease clock."""
    record = LEASE.pack(ttl_seconds, _deadline_ms(start_ms, ttl_seconds))
    if record != (old := target.leases.get(lease)):
        target.is_changed = True
        target.leases.put(lease, record)
        if old:
            target.due.drop(old[NUMBER_BYTES:] + lease)
        target.due.add(record[NUMBER_BYTES:] + lease)


def grant(target: RevisionedMap, number: int, ttl_seconds: int) -> int:
    """Create a lease with an ID, or with a new one for 0, and return that."""
    if not 0 < ttl_seconds <= MAX_TTL_SECONDS:
        raise CommandError(errors.INVALID_TTL)
    if NUMBER.pack(number) in target.leases:
        raise CommandError(errors.LEASE_EXISTS)
    space.check_room(target)
    target.touch()
    header = target.header
    while not number or NUMBER.pack(number) in target.leases:
        number = header.last_lease = header.last_lease + 1
    if not len(target.leases):
        header.ticked_ms = target.ctx.now_ms
    schedule(target, NUMBER.pack(number), ttl_seconds, header.clock_ms)
    return number


def renew(target: RevisionedMap, lease: bytes) -> int:
    """Start a lease again, and return its TTL in seconds, or 0 if it does not exist."""
    if (record := target.leases.get(lease)) is None:
        return 0
    ttl_seconds: int = LEASE.unpack(record)[0]
    schedule(target, lease, ttl_seconds, target.header.clock_ms)
    return ttl_seconds


def times_of(source: RevisionedMap, lease: bytes) -> tuple[int, int]:
    """Return the whole seconds that a lease has left and its TTL, or (-1, 0) if it does not exist."""
    if (record := source.leases.get(lease)) is None:
        return -1, 0
    ttl_seconds, deadline_ms = LEASE.unpack(record)
    deadline_ms = max(deadline_ms, _deadline_ms(source.header.resumed_ms, ttl_seconds))
    return max(0, (deadline_ms - MAX_STEP_MS - source.header.clock_ms - 1) // 1000), ttl_seconds


def revoke(target: RevisionedMap, lease: bytes) -> None:
    """End a lease, and delete its names in one revision."""
    if (record := target.leases.get(lease)) is None:
        raise CommandError(errors.NO_LEASE)
    if target.size_of(ALL_NAMES, lease) <= STEP_NAMES:
        target.delete(target.existing(target.indexed(ALL_NAMES, lease, STEP_NAMES)[0]))
    elif target.header.deletions:
        raise CommandError(errors.BUSY)
    else:
        target.delete_many(ALL_NAMES, lease)
    target.leases.drop(lease)
    target.due.drop(record[NUMBER_BYTES:] + lease)
    target.is_changed, target.steps = True, 0


def advance(target: RevisionedMap, read_ms: int, elapsed_ms: int) -> None:
    """Move the clock, which a client has read as `read_ms` at least `elapsed_ms` ago."""
    header, now_ms = target.header, target.ctx.now_ms
    if read_ms > header.clock_ms or not len(target.leases):  # A higher reading is from another history.
        return
    # The log's time stands still after a wall clock has gone back.
    silence_ms = max(now_ms - header.ticked_ms, elapsed_ms if read_ms == header.clock_ms else 0)
    header.clock_ms = max(header.clock_ms, read_ms + min(elapsed_ms, MAX_STEP_MS))
    header.ticked_ms, target.is_changed = now_ms, True
    if silence_ms > OUTAGE_MS:
        header.resumed_ms = header.clock_ms


def _due_count(source: RevisionedMap) -> int:
    return source.due.rank(NUMBER.pack(source.header.clock_ms + 1))


def has_work(source: RevisionedMap) -> bool:
    """Return whether a tick has something to do without moving the clock."""
    return source.is_sweeping or _due_count(source) > 0 or space.has_work(source)


def expire(target: RevisionedMap) -> int:
    """End some of the leases that are due, each in its own revision. Return the work, counted in names."""
    header, left = target.header, STEP_NAMES
    for key in target.due.span_keys(0, min(STEP_NAMES // 4, _due_count(target))):
        lease = key[NUMBER_BYTES:]
        ttl_seconds = LEASE.unpack(target.leases.get(lease))[0]
        size = target.size_of(ALL_NAMES, lease)
        if _deadline_ms(header.resumed_ms, ttl_seconds) > header.clock_ms:
            schedule(target, lease, ttl_seconds, header.resumed_ms)
        elif size <= STEP_NAMES:
            revoke(target, lease)
            left -= size
        elif not header.deletions:
            revoke(target, lease)
        left -= 1
        if left <= 0:
            break
    return STEP_NAMES - left
