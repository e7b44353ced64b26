"""What a keyspace in another engine promises: no more than that engine keeps."""

from __future__ import annotations

from comity.protocols.engine.options import EngineOptions
from comity.replica import CAUSAL, EVENTUAL, LINEARIZABLE, SEQUENTIAL, SESSION, Promise
from comity.replica.promises import ANYWHERE


def promise(options: EngineOptions, replicas: int) -> Promise:
    """Nodes keep nothing: any one of them that reaches the engine serves."""
    return Promise(
        levels=(LINEARIZABLE, SEQUENTIAL, CAUSAL, SESSION, EVENTUAL),
        partition="C",
        otherwise="C",
        pacelc_reason="every read and write asks the engine, at every level; who cannot reach it refuses",
        read_quorum=1,
        write_quorum=1,
        crash_faults=replicas - 1,
        read_round_trips=(1, 1),
        write_round_trips=(1, 2),
        reads=ANYWHERE,
        writes=ANYWHERE,
        loss="whatever the engine loses: neither comity nor its back-up has a copy",
        staleness="nothing, as long as the engine's own reads are linearizable",
        minority="a node needs the engine, and no other node",
        majority="a node needs the engine, and no other node",
    )
