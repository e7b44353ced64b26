"""The consistency and availability guarantees of a Byzantine keyspace."""

import msgspec

from comity.protocols.byzantine.charter import max_faulty_of, quorum_of
from comity.protocols.byzantine.options import ByzantineOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import QUORUM, counted, spelled, weaker_reads

TRIPS = (1.5, 2)
"""The round trips of a request: one message to the proposer, then proposal, prevotes and precommits."""


def promise(options: ByzantineOptions, replicas: int) -> Guarantees:
    """Return the guarantees of a Byzantine keyspace with these options and this many replicas."""
    max_faulty, quorum = max_faulty_of(replicas), quorum_of(replicas)
    weaker = weaker_reads(quorum, TRIPS)
    return Guarantees(
        levels=(LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL),
        partition="C",
        otherwise="C",
        pacelc_reason=(
            f"writes and linearizable reads wait for two rounds of votes from {counted(quorum, 'replica')}"
        ),
        read_quorum=quorum,
        write_quorum=quorum,
        crash_faults=replicas - quorum,
        byzantine_faults=max_faulty,
        read_round_trips=TRIPS,
        write_round_trips=TRIPS,
        reads=QUORUM,
        writes=QUORUM,
        weaker={level: msgspec.structs.replace(each, writes=QUORUM) for level, each in weaker.items()},
        failover_ns=options.propose_ns,
        convergence_ns=options.idle_ns + options.propose_ns,
        clocks=(
            "ordering does not depend on clocks. A Byzantine node can make keys expire up to "
            f"{options.ahead_ms} ms early, or a few blocks late"
        ),
        trust=(
            'a standard Redis client trusts the node that it connects to. comity.Client(trust="quorum") '
            "and a gateway with a charter accept only replies signed by "
            f"{counted(max_faulty + 1, 'replica')}, "
            "and reject scripts and blocking commands. A replica that the charter marks as open can write, "
            "and so can any user who can log in to it"
        ),
        loss=(
            "no acknowledged write is lost as long as Byzantine faults and disk loss together affect at "
            f"most {counted(max_faulty, 'replica')}. A write that returned an error or no reply may or may "
            "not have taken effect"
        ),
        staleness=(
            "linearizable reads are never stale. Weaker reads return what the local replica has applied, "
            "provided that the node is honest"
        ),
        minority=(
            "writes and linearizable reads fail at the request deadline. Weaker reads return the data from "
            "before the partition"
        ),
        majority=(
            f"service continues if this side has {counted(quorum, 'correct replica')}. Each unreachable "
            f"proposer adds a delay of {spelled(options.propose_ns)}"
        ),
    )
