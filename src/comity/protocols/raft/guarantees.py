"""The consistency and availability guarantees of a Raft keyspace."""

from comity.protocols.raft.options import RaftOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import RoundTrips, counted, log_staleness, spelled, weaker_reads


def promise(options: RaftOptions, replicas: int) -> Guarantees:
    """Return the guarantees of a Raft keyspace with these options and this many replicas."""
    majority = replicas // 2 + 1
    alone = replicas == 1
    lease = options.lease_reads
    write: RoundTrips = (0, 0) if alone else (1, 2)
    read: RoundTrips = (0, 0) if alone else (0, 1) if lease else (1, 2)
    election = f"{spelled(options.election_ns)} to {spelled(options.election_max_ns)}"
    return Guarantees(
        levels=(LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL),
        partition="C",
        otherwise="C",
        pacelc_reason=(
            "a write is acknowledged once a majority has it on disk. A linearizable read is served once "
            + ("the leader holds a lease from a majority" if lease else "a majority has confirmed the leader")
            + ". A minority partition can do neither"
        ),
        read_quorum=1 if lease else majority,
        write_quorum=majority,
        crash_faults=replicas - majority,
        read_round_trips=read,
        write_round_trips=write,
        weaker=weaker_reads(majority, write),
        failover_ns=0 if alone else options.election_max_ns,
        convergence_ns=options.election_max_ns + options.heartbeat_ns,
        clocks=(
            f"clock drift must stay within {options.clock_drift:.2%}; otherwise a lease read may be stale"
            if lease
            else ""
        ),
        loss=(
            "no acknowledged write is lost as long as permanent disk loss affects at most "
            f"{counted(replicas - majority, 'replica')}. A write that returned an error or no reply may or "
            "may not have taken effect"
        ),
        staleness=(
            f"{log_staleness(options.eager_commit, options.commit_notify_ns)}. "
            "In a minority partition, the lag grows until the partition heals"
        ),
        minority=(
            "not applicable: the keyspace has only one replica"
            if alone
            else "writes and linearizable reads fail at the request deadline. Weaker reads return the data "
            "from before the partition"
        ),
        majority=(
            "service continues if the leader is on this side. Otherwise the replicas elect a leader in "
            f"about {election}, or sooner if they detect that its process has exited"
        ),
    )
