"""Mutants of the time that stands still for a script. The sweep part of the default seeds finds them."""

from collections.abc import Callable, Collection, Sequence

from comity.node.groups.base import GroupHandle
from comity.node.groups.log import clock_stop
from comity.node.groups.log.clock_stop import ClockStop, Request
from comity.node.groups.log.reads import ReadPipeline
from comity.node.txn.execute import fetched, replica
from comity.node.txn.lua import statuses
from comity.node.txn.lua.statuses import ScriptStatuses
from comity.node.txn.transaction import Transaction
from comity.simulator.mutants.mutation import Mutant, Replacement, always
from comity.units import MILLISECOND_NS

_update = ClockStop.update
_must_wait = ScriptStatuses.must_wait
_is_readable = vars(ReadPipeline)["_is_readable"]


def update_ignoring_leader(self: ClockStop, requests: Collection[Request], is_announced: bool) -> None:
    """Know of a stop only from the script's node."""
    _update(self, requests, False)


def keep_requests(self: ClockStop) -> None:
    """Follow the requests that were made under the previous leader."""
    if self._requests:
        self.update(self._requests, self._is_announced)
        self.announce()


def is_readable_unless_stopped(self: ReadPipeline, index: int, requested_ms: int) -> bool:
    """Let all of a leader's reads wait for the time to advance."""
    return _is_readable(self, index, requested_ms) and not self._clock_stop.is_stopped


def begin_stop_at_once(
    own: ScriptStatuses, txn: Transaction, groups: Sequence[GroupHandle], done: Callable[[bool], None]
) -> None:
    """Run at whatever time the logs have."""
    own.stop_clocks(txn, [group.number for group in groups])
    done(True)


def must_wait_only_for_holds(self: ScriptStatuses, number: int) -> bool:
    """Ignore a stop that this node has asked for."""
    return _must_wait(self, number) and not any(number in each for _, each in self._stops.values())


def _mutant(name: str, wrong: str, rule: str, *replacements: Replacement) -> Mutant:
    return Mutant(name=name, wrong=wrong, rule=rule, replacements=replacements, workload="sweeps")


_FINISHES = "A script finishes although keys expire while it runs"
_EXPIRED = "No client reads a key that has expired while the time stands still for a script"

MUTANTS = (
    _mutant(
        "script-stops-no-time",
        "A script only holds back writes",
        _FINISHES,
        (replica, "needs_stop", always(False)),
    ),
    _mutant(
        "time-stops-in-one-shard-only",
        "A script across shards does not stop their time",
        _FINISHES,
        (fetched, "needs_stop", always(False)),
    ),
    _mutant(
        "commit-advances-stopped-time",
        "The entry of a script's commit has the present time",
        _FINISHES,
        (clock_stop, "has_stopped_time", always(False)),
    ),
    _mutant(
        "stopped-time-backdates-writes",
        "All entries get the stopped time",
        "A TTL counts from the time of its write",
        (clock_stop, "_keeps_time", always(True)),
    ),
    _mutant(
        "stopped-time-shows-expired-keys",
        "Reads ignore that the time is stopped",
        _EXPIRED,
        (ClockStop, "hides_expiry", always(False)),
    ),
    _mutant(
        "follower-misses-stopped-time",
        "A follower ignores that its leader has stopped the time",
        _FINISHES,
        (ClockStop, "update", update_ignoring_leader),
    ),
    _mutant(
        "stopped-time-delays-all-reads",
        "A leader answers no read while the time is stopped",
        "Only the reads of expired data wait for a script",
        (ReadPipeline, "_is_readable", is_readable_unless_stopped),
    ),
    _mutant(
        "stop-outlasts-its-leader",
        "A new leader continues to stop the time",
        "A stop ends when leadership moves",
        (ClockStop, "leader_changed", keep_requests),
    ),
    _mutant(
        "stop-outlasts-its-node",
        "The request of a failed node does not lapse",
        "A stop ends when the script's node fails",
        (statuses, "LEASE_NS", 60_000 * MILLISECOND_NS),
    ),
    _mutant(
        "stop-begins-without-entry",
        "A stop keeps the time of whichever entry was last",
        "A script's time stops at the start of its run",
        (replica, "begin_stop", begin_stop_at_once),
        (fetched, "begin_stop", begin_stop_at_once),
    ),
    _mutant(
        "scripts-ignore-a-stop",
        "A node starts other scripts while the time stands still for one of its own",
        _FINISHES,
        (ScriptStatuses, "must_wait", must_wait_only_for_holds),
    ),
    _mutant(
        "stops-overlap",
        "A script across shards runs again during another's stop",
        _FINISHES,
        (ScriptStatuses, "is_any_clock_stopped", always(False)),
    ),
    _mutant(
        "stopped-vote-is-recovered",
        "A vote at a stopped time counts as abandoned",
        "A transaction is left to its coordinator while that makes progress",
        (ClockStop, "is_requested_by", always(False)),
    ),
)
