"""The consistency and availability guarantees of chain replication."""

from __future__ import annotations

from comity.protocols.chain.options import LEASE, ChainOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import RoundTrips, spelled, weaker_reads


def write_round_trips(replicas: int) -> RoundTrips:
    """Return the (minimum, maximum) round trips of a write.

    A write travels to the head and down the chain, and its acknowledgement travels back hop by hop to the
    replica that got the request. It is fastest at the tail, and slowest at the head and its successor.
    """
    if replicas == 1:
        return (0, 0)
    return (replicas / 2, max(replicas / 2, replicas - 1))


def promise(options: ChainOptions, replicas: int) -> Guarantees:
    """Return the guarantees of a chain with these options and this many replicas."""
    alone = replicas == 1
    lease = options.reads == LEASE
    write = write_round_trips(replicas)
    read: RoundTrips = (0, 0) if alone else (0, 1) if lease else (1, 1)
    return Guarantees(
        levels=(LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL),
        partition="C",
        otherwise="C",
        pacelc_reason=(
            "a write is acknowledged once every replica in the chain has it. A replica that was removed "
            "from the chain rejects linearizable reads"
        ),
        read_quorum=1 if lease else replicas,
        write_quorum=replicas,
        crash_faults=replicas - 1,
        read_round_trips=read,
        write_round_trips=write,
        weaker=weaker_reads(replicas, write),
        control_group=True,
        failover_ns=0 if alone else options.lease_wait_ns,
        convergence_ns=options.lease_wait_ns + options.silent_ns + options.heartbeat_ns,
        clocks=(
            f"clock drift must stay within {options.clock_drift_ppm:,} ppm; otherwise a lease read may be "
            "stale"
            if lease and not alone
            else ""
        ),
        loss=(
            "no acknowledged write is lost as long as one active replica keeps its disk. A write that "
            "returned an error or no reply may or may not have taken effect"
        ),
        staleness=(
            "linearizable reads are never stale: a replica checks with the tail if its log has "
            "uncommitted writes. Weaker reads lag by the time that an acknowledgement takes to travel "
            "back up the chain. On a partitioned replica, the lag grows until the partition heals"
        ),
        minority=(
            "not applicable: the keyspace has only one replica"
            if alone
            else "writes fail at the request deadline"
            + (
                f". Linearizable reads start to fail within {spelled(options.lease_ns)} of the partition"
                if lease
                else ", and so do linearizable reads"
            )
            + ". Weaker reads return the data from before the partition"
        ),
        majority=(
            "the side with a majority of the metadata group continues with the active replicas that it can "
            "reach; one is enough. Service resumes once that group has detected the failure and the leases "
            f"have expired ({spelled(options.lease_wait_ns)})"
            if lease
            else "the side with a majority of the metadata group continues with the active replicas that it "
            "can reach; one is enough. Service resumes once that group has detected the failure"
        ),
    )
