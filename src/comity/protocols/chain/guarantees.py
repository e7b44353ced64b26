"""The consistency and availability guarantees of chain replication."""

from msgspec.structs import replace

from comity.protocols.chain.options import LEASE, ChainOptions
from comity.replica import Guarantees
from comity.replica.guarantees import RoundTrips, of_all_replicas, spelled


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
    wait_ns, drift_ppm = options.lease_wait_ns, options.clock_drift_ppm
    return replace(
        of_all_replicas(replicas, read=read, write=write, lease_wait_ns=wait_ns, drift_ppm=drift_ppm),
        pacelc_reason=(
            "a write is acknowledged once every replica in the chain has it. A replica that was removed "
            "from the chain rejects linearizable reads"
        ),
        convergence_ns=options.lease_wait_ns + options.silent_ns + options.heartbeat_ns,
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
    )
