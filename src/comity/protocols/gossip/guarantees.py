"""The guarantees and costs of a gossip keyspace."""

from comity.protocols.gossip.options import GossipOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import ANYWHERE, spelled


def promise(options: GossipOptions, replicas: int) -> Guarantees:
    """Return the guarantees of a gossip keyspace with these options on `replicas` nodes."""
    alone = replicas == 1
    answers_alone = "each replica serves requests on its own, even during a partition"
    instead = "Use raft, paxos, chain or primary-backup"
    return Guarantees(
        levels=(CAUSAL, SESSION, EVENTUAL),
        refusals={
            LINEARIZABLE: (
                f"{answers_alone}, which rules out linearizability (CAP theorem). {instead}, or quorum with "
                "R+W > N"
            ),
            SEQUENTIAL: (
                f"{answers_alone}, so clients can see concurrent writes in different orders. {instead}"
            ),
        },
        partition="A",
        otherwise="L",
        pacelc_reason=(
            "a replica serves requests from its own disk and replicates writes asynchronously, even when "
            "it cannot reach the other replicas"
        ),
        read_quorum=1,
        write_quorum=1,
        crash_faults=replicas - 1,
        read_round_trips=(0, 0),
        write_round_trips=(0, 0),
        reads=ANYWHERE,
        writes=ANYWHERE,
        stale=not alone,
        convergence_ns=0 if alone else options.idle_ns + options.round_ns,
        loses=not alone,
        clocks=(
            f"a replica does not adopt timestamps more than {spelled(options.max_drift_ns)} ahead of its "
            "clock. Among concurrent SETs the latest timestamp wins, so clock skew affects which one wins. "
            "Otherwise only TTLs depend on clocks"
        ),
        loss=(
            "acknowledged writes are lost only if the disk is lost"
            if alone
            else "a write is lost if its replica loses its disk before replicating it. A crash loses "
            "nothing. Among concurrent SETs of a key, one wins and overwrites the others. Concurrent "
            "INCRs are all counted"
        ),
        staleness=(
            "reads are never stale with one replica"
            if alone
            else "reads usually lag by one network message. A replica requests a lost message again within "
            f"about {spelled(options.round_ns * 5 // 4)}. During a partition, the lag grows until the "
            "partition heals. Writes become visible in causal order within a shard, and a session never "
            "reads older data than it has already seen"
        ),
        minority=(
            "not applicable: the keyspace has only one replica"
            if alone
            else "even a single replica stays available. A session that has seen newer data on the other "
            "side fails at the request deadline. After a restart, writes above level eventual fail until the "
            "replica has reached another one"
        ),
        majority=(
            "when the partition heals, the replicas merge the writes of both sides. A replica that is more "
            f"than {options.max_log_bytes / (1 << 20):.4g} MiB behind another replica's writes does a full "
            "resync. It keeps serving meanwhile, but above level eventual, commands that list or count keys "
            "wait while it merges what it has fetched. A new replica serves once it has the full state, so "
            "it waits while it is cut off. One that missed several changes of the replica set may have to "
            "hear from another replica first"
        ),
    )
