"""Simulation profiles for keyspaces in an external backend, which use a simulated one."""

from comity.replica.sim_profiles import SimProfile

TRIALS = (
    SimProfile(
        special=True,
        options={"url": "simulated://engine"},
        converges=False,
        kin=("engine", "raft", "engine", "paxos"),
    ),
)
"""The configurations in which the simulator tests this protocol."""
