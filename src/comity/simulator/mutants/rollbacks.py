"""Mutants that confuse the lives of a node whose disk was rolled back."""

from __future__ import annotations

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
        rollbacks=True,
    ),
    Mutant(
        name="keeps-outdated-incarnation",
        wrong="a node that learns of a higher incarnation of itself keeps its own",
        rule="incarnations increase, so that no new write is dropped as an old one",
        replacements=((Incarnations, "_check_own", always(None)),),
        rollbacks=True,
    ),
    Mutant(
        name="peers-withhold-incarnations",
        wrong="a node ignores what its peers know about its earlier incarnations",
        rule="no proxied command is dropped as an old one",
        replacements=((Incarnations, "on_notice", always(None)),),
        rollbacks=True,
    ),
    Mutant(
        name="replicas-withhold-incarnations",
        wrong="a node learns of incarnations only from its connections, which a restart forgets",
        rule="no batch or transaction is dropped as an old one",
        replacements=((StateMachine, "watch_incarnations", always(None)),),
        rollbacks=True,
    ),
    Mutant(
        name="copy-from-before-upgrade-serves",
        wrong="a copy from before the upgrade serves with its count of starts as its incarnation",
        rule="no client gets a reply that was meant for an earlier life of its node",
        replacements=((Incarnations, "_may_repeat_a_life", always(False)),),
        rollbacks=True,
    ),
    Mutant(
        name="writes-before-catching-up",
        wrong="a starting node names batches before it knows whether its incarnation is new",
        rule="no client gets a reply that was meant for an earlier life of its node",
        replacements=((Incarnations, "_hold_first_writes", always(None)),),
        rollbacks=True,
    ),
    Mutant(
        name="rolled-back-gossip-reuses-dots",
        wrong="a gossip replica keeps its origin although a peer has writes of it that it does not know",
        rule="dots are never reused",
        replacements=((GossipCore, "has_forgotten_writes", always(False)),),
        rollbacks=True,
    ),
)
