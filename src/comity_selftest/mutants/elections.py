"""Mutants that hold needless elections, which only the check of `causes` notices."""

from comity.replica.logged.heartbeats import HeartbeatRounds
from comity.simulator.mutants import plans
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import world


def time_out_despite_replies(self: HeartbeatRounds, now_ns: int, timeout_ns: int) -> bool:
    """Never restart the quorum's timeout."""
    return now_ns >= self.quorum_timeout_start_ns + timeout_ns


MUTANTS = (
    Mutant(
        name="leader-ignores-its-quorum",
        wrong="a leader steps down periodically, although its followers answer",
        rule="a healthy cluster holds no election (Ongaro's thesis 6.2)",
        replacements=((HeartbeatRounds, "quorum_timed_out", time_out_despite_replies),),
        plan=world(plans.quick()),
        nodes=3,
        duration_ms=3_000,
    ),
)
