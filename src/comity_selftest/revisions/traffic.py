"""Starts all clients of one map, and ends them so that the ledger is complete."""

from collections.abc import Callable
from functools import partial

from comity.simulator.errors import ViolationFound
from comity.simulator.mutants.mutation import Replacement
from comity.simulator.runtime.cluster import Cluster
from comity.store.types.revisioned import commands, events, leases, ranges, transactions, versions
from comity.units import MILLISECOND_NS, SECOND_NS
from comity_selftest.harness.operator import Operator
from comity_selftest.revisions.checks import Checks
from comity_selftest.revisions.clients import EVERYTHING, TTLS_S, Clients
from comity_selftest.revisions.connection import Connection, Steps
from comity_selftest.revisions.ledger import OK, Ledger
from comity_selftest.revisions.model import Put, Range, Txn
from comity_selftest.revisions.plan import CLOCK_FAULTS

GRACE_MS, SHORT_GRACE_MS = 10_000, 800
SMALL_LIMITS: tuple[Replacement, ...] = (
    *((module, "STEP_NAMES", 4) for module in (commands, leases, transactions, versions)),
    (commands, "SWEEP_NAMES", 4),
    *((module, "PAGE_ROWS", 5) for module in (events, ranges)),
    (versions, "GRACE_MS", SHORT_GRACE_MS),
    (versions, "SHARED_GRACE_MS", 100),
)
"""With these, a few names make a large deletion, and several pages, and compacted events are soon freed."""
POLL_NS = 50 * MILLISECOND_NS
LEASES_END_NS = (2 * max(TTLS_S) + 3) * SECOND_NS
"""How long a cluster that has recovered may take to end the leases that are no longer renewed."""


class Traffic:
    """The clients of the map `key`, which must be new. With `has_small_limits`, patch in `SMALL_LIMITS`."""

    def __init__(self, cluster: Cluster, key: str, has_small_limits: bool) -> None:
        grace_ms = SHORT_GRACE_MS if has_small_limits else GRACE_MS
        self.ledger = Ledger(0 if cluster.case.settings.earlier else grace_ms * MILLISECOND_NS)
        self.programs = Clients(cluster.case.seed, self.ledger)
        self._cluster, self._key = cluster, key
        self._links: list[Connection] = []
        self._workers: list[Connection] = []

    def start(self, fronts: int, pause_ms: int) -> None:
        """Start writers that pause for about `pause_ms`, holders of leases, watchers and fronts."""
        programs = self.programs
        for number in range(3):
            self._workers.append(self.launch(partial(programs.work, pause_ms=pause_ms), retries=number > 0))
        self._workers += [self.launch(programs.hold, retries=retries) for retries in (False, True)]
        self.launch(programs.audit)
        for watcher_pause_ms in (0, 500):
            self.launch(partial(programs.watch, pause_ms=watcher_pause_ms))
        self.launch(partial(programs.watch, pause_ms=0, leaves=True))
        self.launch(programs.compact)
        for _ in range(fronts):
            self.launch(programs.tick)

    def launch(self, program: Callable[[Connection], Steps[None]], retries: bool = False) -> Connection:
        """Start one more client, at the next node."""
        number = len(self._links)
        once_id = f"front-{number}" if retries else ""
        node = 1 + number % self._cluster.case.nodes
        link = Connection(self._cluster, node, self.ledger, self._key, once_id)
        self._links.append(link)
        link.start(program(link))
        return link

    def finish(self, operator: Operator) -> None:
        """After the faults, end the leases, and let every watcher catch up."""
        programs = self.programs
        programs.is_working = False
        self._workers.append(self.launch(self._write_last))
        operator.wait_while(
            lambda: None if all(each.is_done for each in self._workers) else "a request has no reply"
        )
        last = self.ledger.highest_revision
        operator.wait_while(
            lambda: None if min(programs.watched.values()) >= last else f"a watcher lacks revision {last}"
        )
        programs.is_watching = False
        for link in self._links:
            link.close()

    def _write_last(self, link: Connection) -> Steps[None]:
        """Wait for the end of all leases. Then read everything, in a write that wakes the watchers."""
        while not all(each.is_done for each in self._workers if each is not link):
            yield POLL_NS
        steady_since_ns = link.now_ns
        while (call := (yield from link.call("INFO"))).outcome != OK or call.reply[2]:
            ticks = [each for each in self.ledger.named("TICK") if each.outcome != OK and each.ended_ns]
            steady_since_ns = max([steady_since_ns, *(each.ended_ns for each in ticks)])
            if link.now_ns > steady_since_ns + LEASES_END_NS:
                raise ViolationFound("lease", f"leases without renewals do not end: {call.reply}")
            yield 5 * POLL_NS
        last = Txn((), (Put("last", "value"), Range(EVERYTHING)), ())
        while (call := (yield from self.programs.send(link, last))).outcome != OK:
            yield POLL_NS
        if names := [pair[0] for pair in call.reply[2][1][4] if pair[5]]:
            raise ViolationFound("lease", f"all leases have ended, but their names {names} remain")

    def check(self) -> Checks:
        """After `finish`, judge all calls. Raises `ViolationFound`."""
        has_true_clocks = not any(fault.kind in CLOCK_FAULTS for fault in self._cluster.case.faults)
        checks = Checks(self.ledger, has_true_clocks)
        checks.run()
        checks.counts["resumed watch"] = self.programs.resumptions
        return checks
