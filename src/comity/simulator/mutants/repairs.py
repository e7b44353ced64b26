"""Mutants of the repair of a node's data from its peers."""

from __future__ import annotations

from comity.node.repair.groups import StoredGroup
from comity.node.repair.restorer import Restorer, Steps
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import often, world
from comity.simulator.settings import Settings
from comity.store.engines import Engine

_carry_over = Restorer._carry_over  # noqa: SLF001
"""The original method, which the mutant wraps."""


def carry_over_only_logs(self: Restorer, group: StoredGroup, target: Engine) -> Steps[bool]:
    """Leave a leaderless group out of the new storage engine."""
    return not group.is_restorable or (yield from _carry_over(self, group, target))


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="repair-forgets-promises",
        wrong="a repair drops the promises and accepted values of Paxos",
        rule="a repair forgets no vote and no acknowledged write",
        replacements=((Restorer, "_carry_over", carry_over_only_logs),),
        plan=world(Settings(repairs=True), often("bad-block", 200, 30)),
        protocol="paxos",
        nodes=3,
        duration_ms=12_000,
    ),
)
