"""The guarantees of a keyspace in an external backend, which are at most those of the backend."""

from comity.protocols.engine.options import EngineOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Guarantees
from comity.replica.guarantees import ANYWHERE


def promise(options: EngineOptions, replicas: int) -> Guarantees:
    """Return the guarantees of an external keyspace, which any node that reaches the backend can serve."""
    return Guarantees(
        levels=(LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL),
        partition="C",
        otherwise="C",
        pacelc_reason=(
            "every read and write goes to the external backend, at every consistency level. A node that "
            "cannot reach the backend returns an error"
        ),
        read_quorum=1,
        write_quorum=1,
        crash_faults=replicas - 1,
        read_round_trips=(1, 1),
        write_round_trips=(1, 2),
        reads=ANYWHERE,
        writes=ANYWHERE,
        loss=(
            "durability depends on the external backend. Neither the comity nodes nor their backups hold a "
            "copy"
        ),
        staleness="reads are never stale, provided that the backend's own reads are linearizable",
        minority=(
            "a node needs to reach only the external backend, unless the cluster has users or a password: "
            "then it rejects clients once its ACL lease expires"
        ),
        majority="a node needs to reach only the external backend, not the other nodes",
    )
