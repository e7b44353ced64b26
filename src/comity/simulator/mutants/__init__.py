"""Mutants: named, deliberate bugs, to show that the simulator would notice.

A guarantee counts as proved when thousands of seeds pass *and* every mutant is caught. A mutant is one
declaration: what it does wrong, which methods it replaces for the time of one simulation, and the faults that
show it. Those of a protocol are in the file of its name, those of hosts and stores in `node`, those of keys
that go from one group to another in `moving`, those of transactions over several groups in `transactions`."""

from comity.simulator.mutants import (
    byzantine,
    chain,
    clocks,
    engine,
    gossip,
    lost_disk,
    moving,
    node,
    paxos,
    primary_backup,
    quiet,
    quorum,
    raft,
    transactions,
    values,
    versions,
)
from comity.simulator.mutants.mutation import Mutant, inserted

MUTANTS: tuple[Mutant, ...] = (
    *raft.MUTANTS,
    *quiet.MUTANTS,
    *node.MUTANTS,
    *clocks.MUTANTS,
    *versions.MUTANTS,
    *lost_disk.MUTANTS,
    *values.MUTANTS,
    *moving.MUTANTS,
    *transactions.MUTANTS,
    *paxos.MUTANTS,
    *quorum.MUTANTS,
    *chain.MUTANTS,
    *primary_backup.MUTANTS,
    *gossip.MUTANTS,
    *byzantine.MUTANTS,
    *engine.MUTANTS,
)
INCLUDED: dict[str, Mutant] = {}
"""Those of protocols from outside, see `outside.include`."""


def mutant_named(name: str) -> Mutant:
    """The mutant; raises `KeyError` with the names there are."""
    for mutant in (*MUTANTS, *INCLUDED.values()):
        if mutant.name == name:
            return mutant
    raise KeyError(f"unknown mutant {name!r}; choose from {', '.join(mutant.name for mutant in MUTANTS)}")


__all__ = ["MUTANTS", "Mutant", "inserted", "mutant_named"]
