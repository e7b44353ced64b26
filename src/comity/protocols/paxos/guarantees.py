"""The consistency and availability guarantees of a CASPaxos keyspace."""

from comity.protocols.paxos.options import PaxosOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import ANYWHERE, KNOWN, QUORUM, LevelGuarantees, RoundTrips, counted, spelled

WRITE_ROUND_TRIPS: RoundTrips = (1, 3)
"""The round trips of a write: one with a cached promise, two without, and three if another proposer has
superseded the cached promise without the local acceptor's knowledge.
"""
READ_ROUND_TRIPS: RoundTrips = (1, 4)
"""The round trips of a read: one if a quorum reports the same ballot, otherwise a write-back as well."""


def promise(options: PaxosOptions, replicas: int) -> Guarantees:
    """Return the guarantees of a CASPaxos keyspace with these options and this many replicas."""
    majority = replicas // 2 + 1
    alone = replicas == 1
    write: RoundTrips = (0, 0) if alone else WRITE_ROUND_TRIPS
    read: RoundTrips = (0, 0) if alone else READ_ROUND_TRIPS
    session = LevelGuarantees(
        read_quorum=majority,
        write_quorum=majority,
        read_round_trips=(0, read[1]),
        write_round_trips=write,
        reads=KNOWN,
        writes=QUORUM,
        stale=True,
    )
    eventual = LevelGuarantees(
        read_quorum=1,
        write_quorum=majority,
        read_round_trips=(0, 0),
        write_round_trips=write,
        reads=ANYWHERE,
        writes=QUORUM,
        stale=True,
    )
    return Guarantees(
        levels=(LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL),
        partition="C",
        otherwise="C",
        pacelc_reason=(
            "every write and every linearizable read waits for a majority of the replicas, so a minority "
            "partition can do neither. Sequential and causal requests are served as linearizable"
        ),
        read_quorum=majority,
        write_quorum=majority,
        crash_faults=replicas - majority,
        read_round_trips=read,
        write_round_trips=write,
        reads=QUORUM,
        writes=QUORUM,
        weaker={SESSION: session, EVENTUAL: eventual},
        convergence_ns=options.learn_ns + options.retry_max_ns,
        loss=(
            "no acknowledged write is lost as long as permanent disk loss affects at most "
            f"{counted(replicas - majority, 'replica')}. A write that returned an error or no reply may or "
            "may not have taken effect"
        ),
        staleness=(
            "linearizable, sequential and causal reads are never stale. A session read is served locally "
            "if the replica knows that its value is committed and the session has seen no newer value and "
            f"no other key. It usually lags by at most {spelled(options.learn_ns)} plus one network "
            "message. An eventual read returns the last value that the replica accepted, which may be "
            "outdated or may never be committed. A replica that is new, or has missed writes, "
            "catches up in the background"
        ),
        minority=(
            "not applicable: the keyspace has only one replica"
            if alone
            else "requests fail at the request deadline. The exceptions are eventual reads, and session "
            "reads of a value that is known to be committed and is recent enough for the session"
        ),
        majority="no failover is needed, because there is no leader and any replica can propose a write",
    )
