"""CLIENT TRACKING BCAST across the disposable processes of one backend.

Each process announces its clients' prefixes. The others confirm them, and from that batch on report their
changes to matching keys. Whenever a change may have gone unreported, the caches are flushed: once after a gap
or a confirmation, and repeatedly while a process is silent or has not confirmed (0.6 never does).
"""

from dataclasses import dataclass, field

import msgspec

from comity.node.commands.pubsub.remote_subscribers import EXPIRY_NS
from comity.node.dispatch.tracking import TrackingTable
from comity.node.groups.external.doubtful_writes import DOUBT_NS
from comity.node.groups.external.replica import ExternalGroup
from comity.node.groups.processes.exchange import GREETING_NS, POLL_INTERVAL_NS, SEND_INTERVAL_NS, Exchange
from comity.node.runtime.timers import TimerId
from comity.replica import NEVER
from comity.units import MIB, SECOND_NS

CHECK_INTERVAL_NS = SECOND_NS
MAX_UNSENT_BYTES = MIB
"""If more keys wait to be sent, all keys are reported as changed instead."""
KEY_OVERHEAD_BYTES = 16


class Prefixes(msgspec.Struct, frozen=True):
    """The BCAST prefixes of a process's clients, and those of others under which it reports changes."""

    wanted: tuple[bytes, ...] = ()
    reported: tuple[bytes, ...] = ()
    # Whether one of its commits may land later, even after the process has gone.
    has_doubts: bool = False


Changes = list[tuple[int, list[bytes] | None]]
"""Each item has a database and its changed keys, or None for all keys."""


@dataclass(eq=False)
class SharedTracking:
    """The part of `SharedMessages` that serves BCAST clients."""

    exchange: Exchange
    tracking: TrackingTable
    _sent: Prefixes = field(default_factory=Prefixes)
    _received: dict[bytes, Prefixes] = field(default_factory=dict)
    """The prefixes of each process in `Exchange.others`, as of the last round."""
    _unsent: Changes = field(default_factory=list)
    _unsent_bytes: int = 0
    _polled_ns: int = 0
    """When the last successful round has ended."""
    _doubt_ends_ns: int = 0
    """Until this time, a commit of a process that has gone may land."""

    def __post_init__(self) -> None:
        self.context, self.router = self.tracking.context, self.tracking.router
        self._timer = self.context.timers.register(TimerId.SHARED_TRACKING, self._check)

    def on_broadcast_tracking(self) -> None:
        """Announce a client's prefixes soon, and begin to check that they are reported."""
        self.exchange.hurry(SEND_INTERVAL_NS)
        self._timer.advance(self.context.now_ns + CHECK_INTERVAL_NS)

    # -- sending

    def take_prefixes(self, *, with_state: bool) -> Prefixes | None:
        """Return the prefixes for the next batch, or None if the others know them."""
        reported = {prefix for each in self._received.values() for prefix in each.wanted}
        groups = [each for each in self.router.replicas.values() if isinstance(each, ExternalGroup)]
        has_doubts = not all(each.doubts.is_empty for each in groups)
        before = self._sent
        self._sent = Prefixes(self.tracking.prefixes(), tuple(sorted(reported)), has_doubts)
        self.router.listen_to_backends(self._on_change, wanted=bool(reported))
        return self._sent if self._sent != before or (with_state and before != Prefixes()) else None

    def take_changes(self) -> Changes:
        """Return the changes for the next batch."""
        changes, self._unsent, self._unsent_bytes = self._unsent, [], 0
        return changes

    def _on_change(self, group: int, keys: list[bytes] | None) -> None:
        matching = [key for key in keys or () if key.startswith(self._sent.reported)]
        self._unsent_bytes += sum(map(len, matching)) + KEY_OVERHEAD_BYTES * len(matching)
        if keys is None or self._unsent_bytes > MAX_UNSENT_BYTES:
            self._unsent = [(0, None)]
        elif matching:
            self._unsent.append((self.router.database_of(group), matching))
        if self._unsent:
            self.exchange.hurry(SEND_INTERVAL_NS)

    # -- receiving

    def on_batch(self, sender: bytes, prefixes: Prefixes | None, changes: Changes) -> None:
        """Handle another process's results of `take_prefixes` and `take_changes`."""
        before = self._received.setdefault(sender, Prefixes())
        for database, keys in changes:
            self.tracking.on_remote_change(database, keys)
        if prefixes is not None:
            self._received[sender] = prefixes
            self.tracking.flush_prefixes({*prefixes.reported}.difference(before.reported).__contains__)
            self.exchange.hurry(POLL_INTERVAL_NS)

    def flush(self) -> None:
        """Flush the caches of all BCAST clients."""
        self.tracking.on_remote_change(0, None)

    def on_round_ended(self) -> None:
        """Flush the caches if a process has gone, which reports no more expiries."""
        others = self.exchange.others
        gone = [each for name, each in self._received.items() if name not in others]
        if gone or self._is_out_of_touch():
            self.flush()
        if any(each.has_doubts for each in gone):
            self._doubt_ends_ns = self.context.now_ns + DOUBT_NS
        self._received = {name: self._received.get(name, Prefixes()) for name in others}
        if not self.exchange.error:
            self._polled_ns = self.context.now_ns
        if not others:
            self.take_prefixes(with_state=False)
            self.take_changes()

    def _is_out_of_touch(self) -> bool:
        """Return whether the last poll is so old that a process may have come and gone unseen."""
        return self.context.now_ns - self._polled_ns > GREETING_NS

    def _check(self) -> None:
        exchange = self.exchange
        self._timer.set(self.context.now_ns + CHECK_INTERVAL_NS if self.tracking.by_prefix else NEVER)
        is_one_silent = any(exchange.silent_ns(each) >= EXPIRY_NS for each in exchange.others.values())
        if is_one_silent or self._is_out_of_touch() or self.context.now_ns < self._doubt_ends_ns:
            self.flush()
        else:
            reported = [set(each.reported) for each in self._received.values()]
            self.tracking.flush_prefixes(lambda prefix: any(prefix not in each for each in reported))
