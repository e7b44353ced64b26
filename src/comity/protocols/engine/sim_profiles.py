"""How simulations try a keyspace in another engine: theirs is `simulator.engine`."""

from __future__ import annotations

from comity.replica.sim_profiles import SimProfile

TRIALS = (
    SimProfile(
        special=True,
        options={"url": "simulated://engine"},
        converges=False,
        kin=("engine", "raft", "engine", "paxos"),
    ),
)
