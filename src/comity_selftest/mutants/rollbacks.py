"""Mutants that confuse the lives of a node whose disk was rolled back."""

from comity.node.control import incarnations
from comity.node.control.incarnations import Incarnations
from comity.protocols.gossip.core import GossipCore
from comity.simulator.mutants.mutation import Mutant, always
from comity.store.machine.state_machine import StateMachine

MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        name="incarnations-count-starts",
        wrong="each start raises the incarnation by one, so a copy of the disk repeats it",
        rule="no client gets a reply that was meant for an earlier life of its node",
        replacements=((incarnations, "STEP_BYTES", 0),),
        workload="rollbacks",
    ),
    Mutant(
        name="keeps-outdated-incarnation",
        wrong="a node that learns of a higher incarnation of itself keeps its own",
        rule="incarnations increase, so that no new write is dropped as an old one",
        replacements=((Incarnations, "_check_own", always(None)),),
        workload="rollbacks",
    ),
    Mutant(
        name="peers-withhold-incarnations",
        wrong="a node ignores what its peers know about its earlier incarnations",
        rule="no proxied command is dropped as an old one",
        replacements=((Incarnations, "on_notice", always(None)),),
        workload="rollbacks",
    ),
    Mutant(
        name="replicas-withhold-incarnations",
        wrong="a node learns of incarnations only from its connections, which a restart forgets",
        rule="no batch or transaction is dropped as an old one",
        replacements=((StateMachine, "watch_incarnations", always(None)),),
        workload="rollbacks",
    ),
    Mutant(
        name="rolled-back-gossip-reuses-dots",
        wrong="a gossip replica keeps its origin although a peer has writes of it that it does not know",
        rule="dots are never reused",
        replacements=((GossipCore, "has_forgotten_writes", always(False)),),
        workload="rollbacks",
    ),
)
