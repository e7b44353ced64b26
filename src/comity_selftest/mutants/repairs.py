"""Mutants of the repair of a node's data from its peers."""

from collections.abc import Iterable

from comity.node.repair.groups import StoredGroup
from comity.node.repair.restorer import Restorer, Steps
from comity.replica import SeededRng
from comity.simulator.mutants.mutation import Mutant
from comity.simulator.mutants.plans import FaultSeries, world
from comity.simulator.settings import Fault, Settings
from comity.store.engines import Engine, layout

_carry_over = Restorer._carry_over  # noqa: SLF001
"""The original method, which the mutant wraps."""


def carry_over_without_registers(self: Restorer, group: StoredGroup, target: Engine) -> Steps[bool]:
    """Keep only the WAL position of a leaderless group. Without that too, recovery would notice the loss."""
    is_copied = yield from _carry_over(self, group, target)
    if not group.is_restorable:
        data = layout.generation_range(group.number, layout.GENERATION_FIRST, layout.GENERATION_LAST)
        target.write((), [data])
    return is_copied


def _damage_only_witness(stream: SeededRng, nodes: int, at_ms: int) -> Iterable[Fault]:
    """Cut the link between two of three nodes, and damage the third, which is then in every quorum."""
    witness, *apart = stream.shuffled([1, 2, 3])
    return (
        Fault(at_ms=at_ms, kind="freeze-links", nodes=tuple(apart), duration_ms=3_400),
        Fault(at_ms=at_ms + 700, kind="bad-block", nodes=(witness,), duration_ms=30),
    )


MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="repair-forgets-promises",
        wrong="a repair drops the promises and accepted values of Paxos",
        rule="a repair forgets no vote and no acknowledged write",
        replacements=((Restorer, "_carry_over", carry_over_without_registers),),
        plan=world(Settings(repairs=True), FaultSeries(3_500, 4_000, _damage_only_witness)),
        protocol="paxos",
        nodes=3,
        duration_ms=4_000,
    ),
)
