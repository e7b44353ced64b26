"""Keeps a log-replicated shard near its share of the keyspace's `maxmemory`, by deleting keys.

All replicas must delete the same keys. So only the leader chooses them (see `victims`), and it writes them
to the log as one command, an *eviction*. One eviction is under way at a time, and it passes through the
stages of `Stage`. The leader calls `Eviction.tick` in each *turn* of the event loop, before it proposes its
clients' writes.

Four quantities, all in bytes, decide the size of an eviction:

- The *weight* is the size of the shard's keys and values.
- The *excess* is the weight above the shard's share of the limit. An eviction aims to free it.
- The *confirmed* excess is what was measured while the limit was known to be current. The limit is a setting
  in the metadata group, and a node that is cut off from that group may have missed that it was raised.
  Deleted keys do not come back, so an eviction aims no higher than this, apart from a little headroom.
- The *growth* is the weight that writes have added since the previous eviction. Choosing takes time, so an
  eviction settles for less than the excess once it frees twice the growth. The shard then still shrinks.

Clients could write faster than that, so the leader *holds* their writes, and proposes none, in two cases:

1. It needs further turns to choose enough victims for the growth.
2. It cannot begin to choose, because an eviction is in flight or no excess is confirmed, and writes are
   more than `MAX_LEAD` ahead. If this hold lasts `MAX_HOLD_NS`, the writes continue, and are not held for
   this reason again until the next eviction is submitted or the excess is gone.

`Eviction.check` states the invariants.
"""

from collections.abc import Callable
from enum import Enum, auto
from itertools import chain

from comity.node.clients.command_info import LOG
from comity.node.clients.request import ClientRequest
from comity.node.groups.internal_requests import COMMAND_INFO_BY_NAME, anonymous_session, size_of
from comity.node.groups.local import LogReplicaBase
from comity.node.groups.log.victims import Victims
from comity.node.groups.memory_budget import EMPTY_KEYSPACE_BYTES, MemoryBudget
from comity.replica import NEVER
from comity.store.commands.eviction import NAME
from comity.store.engines.layout import EXPIRES_MS
from comity.store.state.probe_keys import MAX_PROBE_KEYS, count_probe_keys
from comity.units import MILLISECOND_NS

EVICTED_PER_WRITTEN = 2
"""An eviction that cannot free the whole excess at once settles for this many bytes per byte of growth."""
MAX_SPARE_VICTIMS = 16_384
"""An eviction also settles for this many victims, plus `EVICTED_PER_WRITTEN` per new key. Thus a huge value
displaces small ones in several evictions, and does not hold writes until all are chosen.
"""
MAX_LEAD = 1 / 8
"""The part of a shard's limit that both the excess and the growth must exceed before writes wait."""
MAX_HOLD_NS = 500 * MILLISECOND_NS
"""The longest such wait for one eviction, since the metadata group may be unavailable."""
MAX_HEADROOM = 1 / 32
"""The part of a shard's limit that an eviction may leave free, so that the next writes need none."""
HEADROOM_NS = 100 * MILLISECOND_NS
"""The headroom is for the writes of about this long, so a shard that is seldom written gets none."""
OUT_OF_MEMORY = b"-OOM command not allowed when used memory > 'maxmemory'.\r\n"


class Stage(Enum):
    """Where the next eviction is: CHOOSING, sometimes FETCHING, IN_FLIGHT, and then CHOOSING again."""

    CHOOSING = auto()
    """Each turn with a confirmed excess adds victims. A shard within its limit rests here, with none."""
    FETCHING = auto()
    """Candidates are being read from a slow disk. Writes continue, and `tick` does nothing."""
    IN_FLIGHT = auto()
    """The victims are submitted to the log, and the command is not answered yet."""


class Eviction:
    """The evictor that keeps one log-replicated shard near its share of the keyspace's `maxmemory`."""

    def __init__(
        self,
        log: LogReplicaBase,
        submit_first: Callable[[ClientRequest], None],
        expedite: Callable[[ClientRequest], bool],
    ) -> None:
        """`submit_first` queues a request ahead of the clients' writes. `expedite` sends a queued one even
        while those are held, and returns whether it is on its way.
        """
        self._submit_first, self._expedite = submit_first, expedite
        self.replica = log
        self.context = log.context
        self.machine = log.machine
        self.budget: MemoryBudget | None = None
        """The keyspace's memory budget, or None if it has no limit."""
        self.policy = "noeviction"
        self._stage = Stage.CHOOSING
        self._victims = Victims(log)
        """The keys that are chosen and not submitted yet."""
        self._request: ClientRequest | None = None
        """The eviction that is in flight."""
        self._in_flight_bytes = 0
        """The size of its victims. They count in the weight and the excess until it is applied."""
        self._confirmed_bytes = 0
        """The confirmed excess, less `_in_flight_bytes`: what is left for the next eviction. It stays valid
        when the node is no longer sure of the limit, or else a long turn could prevent every eviction.
        """
        self._settled_weight = self._settled_keys = 0
        """What the shard would hold after the previous eviction, if nothing had been written since. Growth
        is measured from these. They are estimates, which only pace the work.
        """
        self.hold_until_ns = NEVER
        """While writes wait for the next eviction to begin, the time at which they continue in any case."""
        self._has_held_too_long = False
        """Whether that time has passed since the previous eviction."""
        self._last_submitted_ns = self._last_freed_bytes = 0
        """The time and size of the previous eviction, which determine the headroom."""
        self._answered_index = 0
        """The applied index when the previous eviction was answered."""

    def configure(self, budget: MemoryBudget | None) -> None:
        """Set the memory budget and its eviction policy. None disables eviction."""
        self.budget = budget
        self.policy = "noeviction" if budget is None else budget.policy
        self.restart()
        self._last_freed_bytes = 0
        if budget is not None:
            self.context.wake(self.replica.key)

    def restart(self) -> None:
        """Forget the chosen victims, and measure the shard's growth from now on. An eviction that is in
        flight, or a read from disk, still completes, so the stage stays.
        """
        context = self.machine.context
        self._victims.clear()
        self._confirmed_bytes = 0
        self.hold_until_ns, self._has_held_too_long = NEVER, False
        self._settled_weight, self._settled_keys = context.weight, context.keys

    @property
    def weight(self) -> int:
        """The approximate size of the keys and values, in bytes."""
        return max(0, self.machine.context.weight)

    @property
    def size(self) -> int:
        """The approximate size of the shard in bytes, including the overhead of an empty one."""
        return EMPTY_KEYSPACE_BYTES + self.weight

    def excess_bytes(self) -> int:
        """Return the number of bytes that this shard must evict; zero or less if it need not or may not
        evict.
        """
        return 0 if self.budget is None or self.policy == "noeviction" else self.budget.excess_bytes(self)

    def rejection(self) -> bytes | None:
        """Return the OOM error if the shard is full and eviction cannot free memory, else None."""
        if self.budget is None:
            return None
        if self.policy == "noeviction":
            return OUT_OF_MEMORY if self.budget.is_full(self) else None
        if self.excess_bytes() <= 0:
            return None
        context = self.machine.context
        evictable = context.expiry.count if self.policy.startswith("volatile") else context.keys
        if 0 < evictable <= MAX_PROBE_KEYS and context.expiry.count:
            evictable -= count_probe_keys(context.walk)
        return None if evictable > 0 else OUT_OF_MEMORY

    def check(self) -> None:
        """Assert the invariants, which hold between turns."""
        stage, victims = self._stage, self._victims
        is_in_flight = stage is Stage.IN_FLIGHT
        # The bytes of a victim count once: as chosen until it is submitted, and then as in flight.
        assert bool(victims) == (victims.size_bytes > 0), (
            f"{len(victims)} victims have {victims.size_bytes} B"
        )
        assert is_in_flight == (self._request is not None) == (self._in_flight_bytes > 0), (
            f"eviction is {stage.name} with {self._in_flight_bytes} bytes in flight"
        )
        assert not (is_in_flight and victims), "victims were chosen while an eviction is in flight"
        # Nothing that was decided under a limit outlasts it.
        assert self.policy != "noeviction" or not (victims or self._confirmed_bytes > 0), (
            "an eviction is prepared although the policy allows none"
        )
        # Only `tick` ends a hold, and it does nothing while fetching.
        assert self.hold_until_ns == NEVER or not (stage is Stage.FETCHING or self._has_held_too_long), (
            "writes are held for an eviction beyond their deadline, or during a read from disk"
        )

    # -- the stages

    def confirm(self) -> None:
        """Confirm the present excess, because the node has just caught up with the metadata group. That
        knowledge may be out of date by the next `tick`, which otherwise confirms by itself.
        """
        self._confirmed_bytes = self.excess_bytes() - self._in_flight_bytes

    def tick(self) -> bool:
        """Choose some victims if the shard is over its budget, and submit them once there are enough. Return
        whether writes must wait. Only the leader calls this.
        """
        if self._stage is Stage.FETCHING:
            return False
        if self.replica.frozen or (excess := self.excess_bytes()) <= 0:
            self.restart()
            return False
        machine = self.machine
        if machine.indexes_lag and (machine.indexes_are_overdue or machine.applied == self._answered_index):
            # The search indexes drop a deleted key only at a later log entry. Until then, the excess may
            # include what evicted keys still have in them, and to act on it would evict too much.
            self.hold_until_ns = NEVER
            return False
        if excess > self._in_flight_bytes and self.budget is not None and self.budget.is_current():
            self._confirmed_bytes = excess - self._in_flight_bytes
        if self._stage is Stage.IN_FLIGHT or self._confirmed_bytes <= 0:
            return self._update_hold(excess - self._in_flight_bytes)
        self.hold_until_ns = NEVER
        return self._choose(min(excess, self._confirmed_bytes))

    def _choose(self, excess: int) -> bool:
        """Take one step towards victims of `excess` bytes. Return whether writes must wait for another."""
        victims = self._victims
        if indexes := self.machine.context.search_indexes:  # An evicted key also frees its share of these.
            excess -= excess * sum([index.weight for index in indexes.values()]) // max(1, self.weight)
        may_find_more = victims.sample(self.policy, excess + self._headroom_bytes())
        if not may_find_more and self.policy.startswith("volatile"):
            self._choose_expiring(excess)  # Too few keys have a TTL for sampling.
        elif not victims and victims.is_among_deleted and self.rejection() is None:
            self.context.wake(self.replica.key)
        if not victims or self._stage is Stage.FETCHING:
            return False
        if may_find_more and victims.size_bytes < excess and self._is_behind_writes():
            self.context.wake(self.replica.key)
            return True
        self._submit()
        return False

    def _choose_expiring(self, excess: int) -> None:
        """Choose the clients' keys that expire first, once they are in memory."""
        if self._victims.size_bytes >= excess:
            return
        state, keys = self.machine.context, self._victims.first_to_expire()
        # This is lazy: on a slow disk it is consumed after the fetch, when a key may have lost its TTL.
        cells = ((key, cell) for key in keys if (cell := state.dirty.get(key) or state.load(key))[EXPIRES_MS])
        if not (self.context.has_slow_disk and (missing := state.missing_records(keys))):
            self._victims.add(cells, excess)
            return

        def on_fetched() -> None:
            self._stage = Stage.CHOOSING
            self.context.wake(self.replica.key)
            if state is self.machine.context and self.replica.is_leader and not self.replica.frozen:
                self._victims.add(cells, min(excess, self.excess_bytes()))
                if self._victims:
                    self._submit()
            fetch.release()

        self._stage = Stage.FETCHING
        fetch = self.context.disk_reads.fetch(state)
        fetch.start(missing, on_fetched)

    def _submit(self) -> None:
        """Write the victims to the log, and measure growth from what will remain."""
        victims, freed_bytes, replica = self._victims.versions, self._victims.size_bytes, self.replica
        context = self.machine.context
        # Writes since the confirmation are left to the next eviction, and so count as its growth.
        unconfirmed_bytes = max(0, self.excess_bytes() - self._confirmed_bytes)
        self.restart()
        self._settled_weight -= freed_bytes + unconfirmed_bytes
        self._settled_keys -= len(victims) + context.keys * unconfirmed_bytes // max(1, context.weight)
        self._in_flight_bytes = self._last_freed_bytes = freed_bytes
        self._last_submitted_ns = self.context.now_ns
        commands = [[NAME, *chain.from_iterable([(key, b"%d" % at) for key, at in victims.items()])]]
        info, now_ns = COMMAND_INFO_BY_NAME[NAME], self.context.now_ns
        request = ClientRequest(anonymous_session(), replica, info, LOG, replica.level, commands, now_ns)
        request.size, request.finish = size_of(commands), self._on_evicted
        self._stage, self._request = Stage.IN_FLIGHT, request
        self._submit_first(request)

    def _on_evicted(self, replies: list[bytes]) -> None:
        """Handle the answer, even an error: the next turn measures the excess again."""
        self._stage, self._request, self._in_flight_bytes = Stage.CHOOSING, None, 0
        self._answered_index = self.machine.applied
        self.context.wake(self.replica.key)  # More may have to be evicted.

    # -- keeping pace with writes

    def _headroom_bytes(self) -> int:
        """Return the bytes to free beyond the excess. If the previous eviction was recent, writes have
        quickly filled what it freed, so as much again is freed for the coming ones.
        """
        if self.context.now_ns - self._last_submitted_ns >= HEADROOM_NS:
            return 0
        return min(self._last_freed_bytes, int(MAX_HEADROOM * max(0, self.weight - self.excess_bytes())))

    def _update_hold(self, excess: int) -> bool:
        """Begin, continue or end the hold on writes while an eviction of `excess` bytes cannot begin, and
        return whether they are held. `excess` omits the bytes in flight.

        An eviction that is still queued would be held with the writes, so they wait only once it is sent.
        """
        now_ns = self.context.now_ns
        self._has_held_too_long |= now_ns >= self.hold_until_ns
        growth = self.weight - self._in_flight_bytes - self._settled_weight
        allowed_weight = self.weight - self._in_flight_bytes - excess
        holds = (
            min(excess, growth) > MAX_LEAD * allowed_weight
            and not self._has_held_too_long
            and (self._request is None or self._expedite(self._request))
        )
        self.hold_until_ns = min(self.hold_until_ns, now_ns + MAX_HOLD_NS) if holds else NEVER
        return holds

    def _is_behind_writes(self) -> bool:
        """Return whether the victims are too few for what was written since the previous eviction."""
        context = self.machine.context
        new_keys = max(0, context.keys - self._settled_keys)
        return (
            self._victims.size_bytes < EVICTED_PER_WRITTEN * (context.weight - self._settled_weight)
            and len(self._victims) < EVICTED_PER_WRITTEN * new_keys + MAX_SPARE_VICTIMS
        )
