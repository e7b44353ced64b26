"""Mutants that trust a wrong clock."""

from comity.node.control import clock
from comity.simulator.mutants.mutation import Mutant, always
from comity.simulator.mutants.plans import often, quick, world
from comity.system import elapsed

MUTANTS = (
    Mutant(
        name="clock-not-checked",
        wrong="a node uses its system clock without comparing it with its peers'",
        rule="one wrong clock must not advance a log's time",
        replacements=((clock, "majority_clock_offset", lambda own, others, members: own.base_ms),),
        plan=world(quick(), often("wrong-clock", 100, 150)),
        nodes=3,
        duration_ms=3_000,
    ),
    Mutant(
        name="lease-ignores-suspend",
        wrong="leases use a clock that stops while the machine is suspended",
        rule="a lease expires before any other node can start an election (Raft thesis 6.4.1)",
        replacements=((elapsed, "clock_name", always("CLOCK_MONOTONIC")),),
        plan=world(quick(lease=True), often("suspend", 400, 1200)),
        nodes=3,
        per_second=250,
    ),
)
